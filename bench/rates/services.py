"""Runs the processes of `quiet_service`, and checks their events."""

import json
import os
import select
import sys
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from itertools import count
from subprocess import PIPE, Popen
from typing import NamedTuple

import numpy as np

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.rates import quiet_service
from totalorder.bench.workload import Floats
from totalorder.errors import Error

_TIMEOUT_S, _CHECK_S = 600.0, 0.2
_numbers = count()


class Usage(NamedTuple):
    """A process's CPU time and requests up to the wall-clock time `at_s`."""

    at_s: float
    cpu_s: float
    requests: int


class Service:
    """A process that reads `topics` from their start. It is killed with the stack."""

    def __init__(self, stack: ExitStack, deployment: Deployment, kind: str, topics: Sequence[str]) -> None:
        self.name, self.kind, self._check = f"{kind}-{next(_numbers)}", kind, deployment.processes.check
        self._arrivals: list[list[float]] = []
        where = {"topics": topics, "domain": deployment.domain, "bootstrap_servers": deployment.servers}
        task = {"kind": kind, "id": self.name, "start_timeout_s": _TIMEOUT_S, **where}
        command = [sys.executable, "-P", quiet_service.__file__, json.dumps(task)]
        self._process = stack.enter_context(Popen(command, stdin=PIPE, stdout=PIPE))
        stack.callback(self._process.kill)

    @property
    def arrivals(self) -> Floats:
        """A (sent, received) row for each event up to the last call of `usage`, in the order of delivery."""
        return np.array(self._arrivals).reshape(-1, 2)

    def usage(self) -> Usage:
        """Returns the process's figures. The first call waits until it has started."""
        requests, output = self._process.stdin, self._process.stdout
        assert requests is not None
        assert output is not None
        if self._process.poll() is None:
            os.write(requests.fileno(), b"\n")
        what = f"Waiting for {self.name}"
        wait_until(lambda: select.select([output], [], [], _CHECK_S)[0], what, _TIMEOUT_S, check=self._check, every_s=0)
        if not (line := output.readline()):
            raise Error(f"Worker process failed: {self.name}", remedy="See its output above")

        report = json.loads(line)
        self._arrivals += report.pop("arrivals")
        return Usage(**report)

    def await_events(self, events: int) -> None:
        """Waits until the process has received this many events in all."""
        wait_until(lambda: self.usage() and len(self._arrivals) >= events, f"Delivering to {self.name}", _TIMEOUT_S)


def check_agreement(services: Collection[Service], events: int) -> None:
    """Raises Error unless all have the same `events` events once each and, but for plain consumers, in one order."""
    for service in services:
        service.await_events(events)
    sent = {service: service.arrivals[:, 0] for service in services}
    ordered = next(times for service, times in sent.items() if service.kind != "plain")
    for service, times in sent.items():
        has_order = service.kind == "plain" or np.array_equal(times, ordered)
        if len(times) != events or not np.array_equal(np.sort(times), np.unique(ordered)) or not has_order:
            raise Error(
                f"Services disagree: {service.name} has other events than the first, or another order",
                remedy="Please report this as a bug",
            )

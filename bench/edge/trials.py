"""The trial: a steady load on an edge group that loses a tenth of its datagrams."""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random

import numpy as np

from totalorder.bench.harness.latency import percentiles_ms
from totalorder.bench.harness.usage import CpuMeter
from totalorder.edge.demo.check import check, first_deliveries
from totalorder.edge.demo.cluster import MEMBER_PROGRAM, Cluster
from totalorder.edge.demo.history import Entry, History
from totalorder.local.processes import Process, Processes, StallTimer

VALUE_BYTES = 200
LOSS = 0.1
_STALL_S = 20.0
"""After this long without a delivery anywhere, the remaining events count as missing."""


@dataclass(frozen=True, kw_only=True)
class Steady:
    """The figures of a steady load. Latency is from the call of `publish` to the delivery at each member."""

    members: int
    deliveries: int
    p50_ms: float
    p99_ms: float
    late: int
    missing: int
    bytes_per_delivery: float
    cores: float
    other_cores: float
    load_average: float
    violations: Sequence[str]


class GroupLoad:
    """Publishes evenly spaced events at random members, and follows what the members deliver."""

    def __init__(self, members: Mapping[str, Process], history: Callable[[str], History], rate: float) -> None:
        self.count = 0
        self._members, self._history, self._rate, self._random = members, history, rate, Random(0)
        self._sent = dict.fromkeys(members, 0)

    def run(self, seconds: float) -> None:
        """Publishes for this long."""
        start = time.monotonic()
        for number in range(round(seconds * self._rate)):
            self.publish(self._random.choice(list(self._members)))
            time.sleep(max(0.0, start + (number + 1) / self._rate - time.monotonic()))

    def publish(self, name: str) -> None:
        """Has one member publish the next event."""
        self.count += 1
        self._sent[name] += 1
        self._members[name].send(publish=str(self.count), size=VALUE_BYTES)

    def drain(self) -> None:
        """Waits until every member has delivered every event, or until deliveries have stalled."""
        timer = StallTimer(_STALL_S)
        while True:
            histories = {name: self._history(name) for name in self._members}
            expected = len(self.published())
            published = all(len(history.published) == self._sent[name] for name, history in histories.items())
            if published and all(len(history.delivered) >= expected for history in histories.values()):
                return
            if timer.has_stalled(sum(len(history.delivered) for history in histories.values())):
                return
            time.sleep(0.2)

    def published(self) -> list[Entry]:
        """Returns the events that every member must deliver."""
        return [entry for name in self._members for entry in self._history(name).published]

    def streams(self) -> dict[str, list[Entry]]:
        """Returns the deliveries of each member."""
        return {name: self._history(name).delivered for name in self._members}

    def violations(self) -> list[str]:
        """Returns the violations of an edge group's guarantees."""
        return [text for found in check(self.published(), self.streams()).values() for text in found]


def measure(members: int, rate: float, warm_s: float, seconds: float) -> Steady:
    """Starts a group, and measures it after a warm-up."""
    with Processes(MEMBER_PROGRAM) as processes:
        cluster = Cluster(processes, status_s=1)
        cluster.start(f"m{number:03}" for number in range(members))
        cluster.until_connected()
        cluster.set_faults(loss=LOSS)

        load = GroupLoad(cluster.members, cluster.history, rate)
        load.run(warm_s)
        return _steady(list(cluster.members.values()), load, seconds)


def _bytes_sent(processes: Sequence[Process]) -> int:
    return sum(process.status["datagrams"]["bytes_sent"] for process in processes)


def _steady(processes: Sequence[Process], load: GroupLoad, seconds: float) -> Steady:
    meter = CpuMeter(process.pid for process in processes)
    first = load.count
    bytes_before = _bytes_sent(processes)
    load.run(seconds)
    cores, other_cores = meter.cores()
    sent = _bytes_sent(processes) - bytes_before
    load_average = os.getloadavg()[0]
    load.drain()
    began = {entry.label: entry.time for entry in load.published() if int(entry.label) > first}
    measured = [e for stream in load.streams().values() for e in first_deliveries(stream) if e.label in began]
    p50, p99 = percentiles_ms([entry.time - began[entry.label] for entry in measured] or [np.nan])
    expected = (load.count - first) * len(processes)
    return Steady(
        members=len(processes),
        deliveries=len(measured),
        p50_ms=p50,
        p99_ms=p99,
        late=sum(entry.late for entry in measured),
        missing=expected - len(measured),
        bytes_per_delivery=sent / expected,
        cores=cores,
        other_cores=other_cores,
        load_average=load_average,
        violations=load.violations(),
    )

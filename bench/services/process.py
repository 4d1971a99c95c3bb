"""Runs a task in a new process, and checks that its report has no gap."""

import json
import select
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from subprocess import PIPE, Popen
from typing import Any

import numpy as np

from totalorder.bench.harness.lifecycle import Check, wait_until
from totalorder.bench.services.task import Task
from totalorder.bench.workload import Floats, Ints
from totalorder.errors import Error

_TIMEOUT_S, _CHECK_S, _TURN_S = 600.0, 0.2, 0.1
_MAIN = "from totalorder.bench.services.program import main; main()"


@dataclass(frozen=True, kw_only=True)
class Report:
    """What a process measured. `seconds` and `cpu_s` count from `began_s`, the end of its warm-up."""

    began_s: float
    seconds: float
    cpu_s: float
    peak_mb: float
    rows: Floats
    """The number, send time and arrival time of each call of the handler."""

    def within(self, turns: Sequence[tuple[float, float]]) -> "Report":
        """Returns the report of a process that ran only from the start to the end of each turn."""
        clipped = np.clip(turns, self.began_s, self.began_s + self.seconds)
        return replace(self, seconds=float(np.diff(clipped).sum()))

    @property
    def numbers(self) -> Ints:
        """The events in the order of their first calls. A batch that is rolled back repeats calls."""
        numbers = self.rows[:, 0].astype(np.int64)
        return numbers[np.sort(np.unique(numbers, return_index=True)[1])]

    @property
    def timed(self) -> Floats:
        """The rows after the warm-up."""
        return self.rows[self.rows[:, 2] >= self.began_s]

    def figures(self, applied: Sequence[int] | None = None) -> dict[str, float]:
        """Returns the figures that any trial has. They count the timed events, as far as they were `applied`."""
        timed = self.timed
        events = len(np.unique(timed[:, 0]) if applied is None else np.intersect1d(timed[:, 0], applied))
        return {
            "events": events,
            "events_per_s": events / self.seconds,
            "cpu_us_per_event": self.cpu_s / events * 1e6,
            "cores": self.cpu_s / self.seconds,
            "p50_ms": float(np.median(timed[:, 2] - timed[:, 1])) * 1_000,
            "peak_mb": self.peak_mb,
        }


class ServiceProcess:
    """The process of a trial. It is ready once created, and is killed with the stack."""

    def __init__(self, stack: ExitStack, task: Task, check: Check) -> None:
        self._task, self._check = task, check
        command = [sys.executable, "-P", "-c", _MAIN]
        self._process = stack.enter_context(Popen(command, bufsize=0, stdin=PIPE, stdout=PIPE))
        stack.callback(self._process.kill)

        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(asdict(task)).encode())
        self._process.stdin.close()
        self._receive(is_last=False)

    def report(self) -> Report:
        """Waits until the process has finished its task."""
        fields = self._receive(is_last=True)
        return Report(**fields | {"rows": np.array(fields["rows"]).reshape(-1, 3)})

    def take_turn(self, turns: list[tuple[float, float]]) -> bool:
        """Lets a stopped process run for a moment, and notes when. Returns True once it has finished its task."""
        began_s, output = time.time(), self._process.stdout
        assert output is not None
        self._process.send_signal(signal.SIGCONT)
        is_finished = bool(select.select([output], [], [], _TURN_S)[0])
        if not is_finished:
            self._process.send_signal(signal.SIGSTOP)
        turns.append((began_s, time.time()))
        return is_finished

    def _receive(self, *, is_last: bool) -> Any:
        output, what = self._process.stdout, f"Waiting for {self._task.id}"
        assert output is not None
        wait_until(lambda: select.select([output], [], [], _CHECK_S)[0], what, _TIMEOUT_S, check=self._check, every_s=0)
        if not (line := output.read() if is_last else output.readline()):
            raise Error(f"Worker process failed: {self._task.id}", remedy="See its output above")
        return json.loads(line)


def reports_by_turns(processes: Sequence[ServiceProcess], check: Check) -> list[Report]:
    """Runs one process at a time, in short turns, so that changes in the machine's speed affect all alike."""
    turns: dict[ServiceProcess, list[tuple[float, float]]] = {process: [] for process in processes}
    reports: dict[ServiceProcess, Report] = {}

    def have_finished() -> bool:
        for process in processes:
            if process not in reports and process.take_turn(turns[process]):
                reports[process] = process.report().within(turns[process])
        return len(reports) == len(processes)

    wait_until(have_finished, "Waiting for the trials", _TIMEOUT_S, check=check, every_s=0)
    return [reports[process] for process in processes]


def check_no_gap(name: str, numbers: Ints, partitions: int, first: int) -> None:
    """Raises Error unless these are each partition's events from the number `first` on, in order and once each.

    The producer rotates over the partitions.
    """
    for partition in range(partitions):
        own = numbers[(numbers - first) % partitions == partition]
        if not np.array_equal(own, first + partition + partitions * np.arange(len(own))):
            raise Error(f"Events missing, repeated or out of order: {name}", remedy="Please report this as a bug")

"""CPU time and memory of processes, on Linux."""

import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from statistics import median_high
from typing import Any

_TICKS = os.sysconf("SC_CLK_TCK")


def timed[T](work: Callable[[], T]) -> tuple[T, float]:
    """Calls `work` and returns its result and this thread's CPU seconds, which exclude other load."""
    began = time.thread_time()
    made = work()
    return made, time.thread_time() - began


def median_of[T](trials: int, work: Callable[[], T]) -> tuple[T, float]:
    """Returns the last result and the median time of several calls."""
    times = []
    for _ in range(trials):
        made, seconds = timed(work)
        times.append(seconds)
    return made, median_high(times)


def descendants(pid: int) -> list[Any]:
    """Returns a `psutil.Process` for each running descendant of a process."""
    import psutil  # It would add to the memory of the workers that import this module.

    with suppress(psutil.NoSuchProcess):
        return list(psutil.Process(pid).children(recursive=True))
    return []


def status_bytes(pid: int | str, name: str) -> int:
    """Returns a size from a process's /proc/PID/status."""
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{name}:")[2].split()[0]) * 1_024


def peak_mb(pid: int | str = "self") -> float:
    """Returns the highest resident size that a process has had. `getrusage` would include its parent's."""
    return status_bytes(pid, "VmHWM") / 1e6


def cpu_seconds(process: Any, *, children: bool = False) -> float:
    """Returns the user and system time of a `psutil.Process`. `children` adds the children that it has waited for."""
    return float(sum(process.cpu_times()[: 4 if children else 2]))


class CpuMeter:
    """Measures how many cores some processes use from now on, and how many the rest of the machine uses."""

    def __init__(self, pids: Iterable[int]) -> None:
        self._pids = list(pids)
        self._start = self._sample()

    def cores(self) -> tuple[float, float]:
        """Returns the average cores of these processes, and of everything else."""
        seconds, own, machine = (now - then for now, then in zip(self._sample(), self._start, strict=True))
        return own / seconds, max(0.0, machine - own) / seconds

    def _sample(self) -> tuple[float, float, float]:
        stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in self._pids]
        user, nice, system, _idle, _iowait, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
        own = sum(int(fields[11]) + int(fields[12]) for fields in stats)
        return time.monotonic(), own / _TICKS, (user + nice + system + irq + softirq) / _TICKS

"""CPU time and memory, from Linux's /proc."""

import os
import time
from collections.abc import Iterable
from pathlib import Path

_TICKS = os.sysconf("SC_CLK_TCK")


def resident_mb(pid: int) -> float:
    """Returns the resident memory of a process."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6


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

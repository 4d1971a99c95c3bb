"""The worker process that reads a backlog, checks it and measures the cost."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection

import numpy as np
import numpy.typing as npt

from totalorder.bench.harness.java_producer import VALUE
from totalorder.bench.harness.readers import Reading, import_library, opened
from totalorder.bench.harness.usage import peak_mb

_CHECKED_AT_ONCE = 100_000


class Tally:
    """Checks in constant memory that a producer's events arrive once each, in any order."""

    def __init__(self) -> None:
        self.events = self._checksum = 0

    def add(self, values: Sequence[bytes]) -> None:
        """Counts values."""
        self.events += len(values)
        self._checksum += _checksum(np.frombuffer(b"".join(values), VALUE)["number"])

    def is_exactly(self, events: int) -> bool:
        """Returns whether the values were those of the producer's first `events`."""
        starts = range(0, events, _CHECKED_AT_ONCE)
        expected = sum(_checksum(np.arange(at, min(at + _CHECKED_AT_ONCE, events), dtype=np.uint64)) for at in starts)
        return self.events == events and (self._checksum - expected) % 2**64 == 0


def _checksum(numbers: npt.NDArray[np.uint64]) -> int:
    spread = numbers * np.uint64(0x9E3779B97F4A7C15)
    return int((spread * (spread >> np.uint64(29))).sum())  # It is not linear, so two errors do not cancel out.


@dataclass(frozen=True, kw_only=True)
class Cost:
    """What reading a backlog took. `is_complete` means that each event arrived once."""

    cpu_s: float
    seconds: float
    peak_mb: float
    is_complete: bool
    start_cpu_s: float = 0.0
    """The process's CPU time before `cpu_s`: Python, NumPy and the way's library."""

    @property
    def process_cpu_s(self) -> float:
        """The CPU time of the whole process."""
        return self.start_cpu_s + self.cpu_s


def read_backlog(pipe: Connection, reading: Reading) -> None:
    """Reads a backlog. Sends the number of events so far about every second while it grows, and then the Cost.

    The cost includes opening and closing the reader, and any code that it loads on first use.
    """
    import_library(reading)
    tally, start_cpu_s = Tally(), time.process_time()
    started = reported = time.monotonic()
    with opened(reading) as read:
        while tally.events < reading.backlog:
            if len(values := read()):
                tally.add([value[: VALUE.itemsize] for value in values] if reading.is_large else values)
                if (now := time.monotonic()) > reported + 1:
                    reported = now
                    pipe.send(tally.events)
    cpu_s, seconds = time.process_time() - start_cpu_s, time.monotonic() - started
    peak, is_complete = peak_mb(), tally.is_exactly(reading.backlog)
    pipe.send(Cost(cpu_s=cpu_s, seconds=seconds, peak_mb=peak, is_complete=is_complete, start_cpu_s=start_cpu_s))

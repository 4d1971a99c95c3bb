"""Reads small batches on the driver's machine while Spark logs and plans them.

This avoids the largest cost of a small batch, a separate Python worker for the source, and hides the time of the read
itself. The result depends only on the plan, so if it is lost, a worker reads the same records.
"""

from concurrent.futures import Future, wait
from functools import partial

from totalorder.errors import Error
from totalorder.jobs.reading import task
from totalorder.jobs.reading.chunk import Chunk
from totalorder.jobs.reading.ranges import ReadPlan
from totalorder.jobs.reading.reader import RangeReader
from totalorder.kafka.fetching.background import Background

MAX_EVENTS = 4_000
"""The largest batch to prefetch. Decoding in Python takes about 6 µs per record, and Spark waits 30 ms anyway."""
MAX_CONTROLS = 16
"""The most control records in a prefetched batch. They include their values, of up to a megabyte each."""
_END_S = 5.0


class Prefetcher:
    """Reads one plan at a time in a background thread. Its methods are not thread-safe."""

    def __init__(self) -> None:
        self._reader: RangeReader | None = None
        self._plan: ReadPlan | None = None
        self._read: Future[list[Chunk]] | None = None

    def begin(self, plan: ReadPlan) -> None:
        """Starts reading a plan, unless the plan is too large or an earlier read is still running."""
        if not is_small(plan) or (self._read is not None and not self._read.done()):
            return
        self._plan = plan
        self._read = Background("totalorder-read-ahead", partial(self._run, plan)).future

    def chunks(self, plan: ReadPlan) -> list[Chunk] | None:
        """Waits for the plan's chunks and returns them, or returns None if it is not the plan that was started last.

        Raises any error from `task.read`.
        """
        read = self._read
        if read is None or self._plan != plan:
            return None
        self._read = None
        return read.result()  # The read has its own timeout.

    def close(self) -> None:
        """Closes the connection, after waiting a few seconds at most for a read in progress."""
        if (self._read is None or wait([self._read], _END_S).done) and self._reader is not None:
            self._reader.close()

    def _run(self, plan: ReadPlan) -> list[Chunk]:
        try:
            if self._reader is None:
                self._reader = RangeReader(plan.bootstrap_servers, plan.kafka, timeout_s=plan.silence_s)
            return list(task.read(plan, reader=self._reader))
        except Error:
            raise
        except Exception as error:
            raise Error(f"Reading a small batch failed: {type(error).__name__}: {error}") from None


def is_small(plan: ReadPlan) -> bool:
    """Returns whether the plan is small enough to prefetch."""
    sizes = [(part.topic == plan.control, part.end - part.begin) for part in plan.ranges]
    controls = sum(size for is_control, size in sizes if is_control)
    return sum(size for _, size in sizes) <= MAX_EVENTS and controls <= MAX_CONTROLS

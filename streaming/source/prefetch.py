"""Reads small batches on the driver's machine while Spark logs and plans them.

This avoids the largest cost of a small batch, a separate Python worker for the source, and hides the time of the read
itself. The result depends only on the plan, so if it is lost, a worker reads the same records.
"""

import threading
from dataclasses import dataclass, field

from totalorder.errors import Error
from totalorder.jobs.reading import task
from totalorder.jobs.reading.chunk import Chunk
from totalorder.jobs.reading.ranges import ReadPlan
from totalorder.jobs.reading.reader import RangeReader

MAX_EVENTS = 4_000
"""The largest batch to prefetch. The Python reader takes about 3 µs per record, and Spark needs them after 30 ms."""
MAX_CONTROLS = 16
"""The most control records in a prefetched batch. They include their values, of up to a megabyte each."""
_END_S = 5.0


@dataclass
class _Read:
    """A read in progress. `chunks` or `error` is valid once `done` is set."""

    plan: ReadPlan
    done: threading.Event = field(default_factory=threading.Event)
    chunks: list[Chunk] = field(default_factory=list)
    error: BaseException | None = None


class Prefetcher:
    """Reads one plan at a time in a background thread. Its methods are not thread-safe."""

    def __init__(self) -> None:
        self._reader: RangeReader | None = None
        self._read: _Read | None = None

    def begin(self, plan: ReadPlan) -> None:
        """Starts reading a plan, unless the plan is too large or an earlier read is still running."""
        if not is_small(plan) or (self._read is not None and not self._read.done.is_set()):
            return
        self._read = _Read(plan)
        threading.Thread(target=self._run, args=(self._read,), name="totalorder-read-ahead", daemon=True).start()

    def chunks(self, plan: ReadPlan) -> list[Chunk] | None:
        """Waits for the plan's chunks and returns them, or returns None if it is not the plan that was started last.

        Raises any error from `task.read`.
        """
        read = self._read
        if read is None or read.plan != plan:
            return None
        read.done.wait()  # The read has its own timeout.
        self._read = None
        if read.error is not None:
            raise read.error
        return read.chunks

    def close(self) -> None:
        """Closes the connection, after waiting a few seconds at most for a read in progress."""
        if (self._read is None or self._read.done.wait(_END_S)) and self._reader is not None:
            self._reader.close()

    def _run(self, read: _Read) -> None:
        try:
            plan = read.plan
            if self._reader is None:
                self._reader = RangeReader(plan.bootstrap_servers, plan.kafka, timeout_s=plan.silence_s)
            read.chunks.extend(task.read(plan, reader=self._reader))
        except Error as error:
            read.error = error
        except Exception as error:
            read.error = Error(f"Reading a small batch failed: {type(error).__name__}: {error}")
        finally:
            read.done.set()


def is_small(plan: ReadPlan) -> bool:
    """Returns whether the plan is small enough to prefetch."""
    sizes = [(part.topic == plan.control, part.end - part.begin) for part in plan.ranges]
    controls = sum(size for is_control, size in sizes if is_control)
    return sum(size for _, size in sizes) <= MAX_EVENTS and controls <= MAX_CONTROLS

"""The paper's unreliable service within one domain: the offsets that live delivery has stopped waiting for."""

from collections import deque
from collections.abc import Iterator, Mapping

from totalorder.kafka.block import RecordBlock
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.live.ordering.buffers import Buffers


class LateRanges:
    """The ranges that were left out of their slices. Their events are late, whether a fetch or a stamp brings them."""

    def __init__(self, buffers: Buffers) -> None:
        self._buffers = buffers
        self.unfetched: dict[Source, int] = {}
        """The end of the omitted offsets, for each partition that is still behind. No slice waits for these."""
        self.given_up: set[Source] = set()
        """The partitions that the first slice no longer waits for."""
        self.takeover_offset = -1
        """The control offset of the request with which this process took over, if it started before its grant."""
        self._ranges: dict[Source, deque[tuple[int, int]]] = {}
        self._before_takeover: dict[Source, int] = {}
        """The end of the offsets that were left out of the slices up to that request."""

    def __bool__(self) -> bool:
        """Return whether any event may be late."""
        return bool(self._ranges)

    def add(self, source: Source, begin: int, end: int, *, control_offset: int) -> None:
        """Note that a slice was ordered without this range. The earlier slices end at `control_offset`."""
        self.unfetched[source] = end
        if control_offset <= self.takeover_offset:
            self._before_takeover[source] = end

        ranges = self._ranges.setdefault(source, deque())
        ranges.append((ranges.pop()[0] if ranges and ranges[-1][1] >= begin else begin, end))

    def covers(self, source: Source, offset: int) -> bool:
        """Return whether this offset was left out."""
        return any(begin <= offset < end for begin, end in self._ranges.get(source, ()))

    def may_be_repeat(self, source: Source, offset: int) -> bool:
        """Return whether a previous process may have delivered this late event before it was replaced."""
        return offset < self._before_takeover.get(source, 0)

    def take(self, floors: Mapping[Source, int]) -> Iterator[tuple[Source, list[RecordBlock]]]:
        """Yield the omitted records that have arrived, except those that the stamps have passed (see `forget`)."""
        for source, end in list(self.unfetched.items()):
            self._buffers.trim(source, floors.get(source, 0))
            buffer = self._buffers.get(source)
            if buffer is None or buffer.position >= end:
                del self.unfetched[source]
            if buffer is not None:
                yield source, buffer.records.between(buffer.start, end)
                self._buffers.trim(source, min(buffer.position, end))

    def forget(self, floors: Mapping[Source, int]) -> None:
        """Drop the ranges below each partition's floor, where the stamps have left nothing to deliver."""
        for source, ranges in list(self._ranges.items()):
            while ranges and ranges[0][1] <= floors.get(source, 0):
                ranges.popleft()
            if not ranges:
                del self._ranges[source]

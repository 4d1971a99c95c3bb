"""`LargeSlice`: orders a slice that exceeds the buffers in parts, by merging its partitions (ADR 75).

τ never decreases along a partition, so its last fetched record gives a lower bound on the keys of its unfetched ones.
The least of those bounds is the *limit*. Every record up to it is in its final place, and forms the next part.

This cannot deadlock. The partition that sets the limit has no record left after a part, so it is fetched next. Each
fetch either raises its bound or brings records within the limit.
"""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from totalorder.kafka.block import EMPTY, Ints
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.live.ordering.buffers import Buffers
from totalorder.subscriber.live.ordering.checkpoints import CONTROL
from totalorder.subscriber.live.ordering.keys import UNKNOWN
from totalorder.subscriber.live.ordering.slices import QueuedSlice

Ranges = Mapping[Source, tuple[int, int]]
"""The first offset and the end offset for each of some partitions."""


class Part(NamedTuple):
    """The next records of a large slice.

    Attributes:
        ranges: The offsets of the part. Those of an event partition end at its next record, if that is buffered.
        taus: For each partition, a lower bound on the τ of its records after the part.
        awaited: The partitions that must be fetched for the next part. The last part has none.
    """

    ranges: Ranges
    taus: Mapping[Source, int]
    awaited: list[Source]


class _Fetched(NamedTuple):
    """The buffered records of a range, which has been read up to offset `reached`."""

    offsets: Ints
    taus: Ints
    reached: int


class LargeSlice:
    """The progress within one slice.

    Attributes:
        begins: For each partition that a part has covered, the offset after that part.
        taus: See `Part`. It stays valid when the buffers discard records.
        parts: The number of parts that have changed these.
    """

    def __init__(self, queued: QueuedSlice) -> None:
        self.queued = queued
        self.begins: dict[Source, int] = {}
        self.taus: dict[Source, int] = {}
        self.parts = 0

    def rest_of(self, ranges: Ranges) -> dict[Source, tuple[int, int]]:
        """Return the slice's ranges without the earlier parts."""
        rest = {source: (self.begins.get(source, begin), end) for source, (begin, end) in ranges.items()}
        return {source: (begin, end) for source, (begin, end) in rest.items() if begin < end}

    def next_part(self, rest: Ranges, buffers: Buffers) -> Part:
        """Return the longest start of `rest` whose order is certain.

        No event comes before the whole control range has been read, because that may hold a barrier. A range that
        the buffers no longer have stays whole.
        """
        fetched = {
            source: found
            for source, (begin, end) in rest.items()
            if (found := self._fetched(source, begin, end, buffers)) is not None
        }
        if (control := fetched.pop(CONTROL, None)) is not None and control.reached < rest[CONTROL][1]:
            return Part({CONTROL: (rest[CONTROL][0], control.reached)}, {}, [CONTROL])

        last_taus = {source: self._last_tau(source, found) for source, found in fetched.items()}
        unfinished = [source for source, found in fetched.items() if found.reached < rest[source][1]]
        if not unfinished:
            return Part(rest, {}, [])
        limit_tau, limit_rank = min((last_taus[source], self._rank(source)) for source in unfinished)

        ranges = dict(rest)
        taus = last_taus.copy()
        for source, found in fetched.items():
            count = found.taus.searchsorted(limit_tau, side="right" if self._rank(source) <= limit_rank else "left")
            if count < len(found.taus):
                ranges[source] = (rest[source][0], found.offsets.item(count))
                taus[source] = found.taus.item(count)
            else:
                ranges[source] = rest[source][0], found.reached

        emptied = (source for source in unfinished if ranges[source][1] == fetched[source].reached)
        return Part(ranges, taus, [source for source in emptied if taus[source] <= limit_tau])

    def complete(self, part: Part) -> None:
        """Continue after a part that has been ordered."""
        ends = {source: end for source, (_, end) in part.ranges.items()}
        self.parts += not (ends.items() <= self.begins.items() and part.taus.items() <= self.taus.items())
        self.begins |= ends
        self.taus |= part.taus

    def _fetched(self, source: Source, begin: int, end: int, buffers: Buffers) -> _Fetched | None:
        if (buffer := buffers.get(source)) is None or buffer.start > begin:
            return None
        blocks = buffer.records.between(begin, end) or [EMPTY]
        timestamps = np.concatenate([block.timestamps for block in blocks]).clip(self.taus.get(source, UNKNOWN))
        offsets = np.concatenate([block.offsets for block in blocks])
        return _Fetched(offsets, np.maximum.accumulate(timestamps), min(max(buffer.position, begin), end))

    def _last_tau(self, source: Source, found: _Fetched) -> int:
        return found.taus.item(-1) if len(found.taus) else self.taus.get(source, UNKNOWN)

    def _rank(self, source: Source) -> tuple[int, int]:
        return self.queued.layout.ranks[source.topic_id], source.partition

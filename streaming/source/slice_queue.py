"""Holds the slices of the slice log that no batch has taken yet, in the form that the planner needs. Pure."""

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, takewhile
from typing import NamedTuple

import numpy as np

from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.sequencer.wire.slices.records import Ints, KeyRecord, Layout
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.checkpoint.offset_log import MAX_ADVANCES, MAX_SAMPLES, places_of


@dataclass(frozen=True, kw_only=True)
class PendingSlices:
    """The slices after the end of a batch, in columnar form, oldest first, and clipped to the offsets after that end.

    Attributes:
        topics: The partition count of each topic, by topic number in ascending order. An index refers to the
            resulting list of all partitions.
        begins: The offset at which the next batch starts, by index.
        sizes: The number of advances in each slice, which is at least one.
        indexes: The partition of each advance, ascending within a slice.
        ends: The partition's end offset after each advance.
        counts: The number of offsets that each advance adds.
        times: The time of each slice.
        topic_order: The topic order of all these slices.
        is_backlog: Whether a batch may take a part of the first slice.
    """

    topics: Mapping[int, int]
    begins: Ints
    sizes: Ints
    indexes: Ints
    ends: Ints
    counts: Ints
    times: tuple[int, ...]
    topic_order: tuple[str, ...]
    is_backlog: bool

    @cached_property
    def sources(self) -> list[tuple[int, int]]:
        """(topic number, partition) of each index."""
        return places_of(self.topics)

    def ends_after(self, slices: int) -> Ints:
        """Returns the end offsets, by index, after the given number of slices."""
        advances = int(self.sizes[:slices].sum())
        result = self.begins.copy()
        np.maximum.at(result, self.indexes[:advances], self.ends[:advances])
        return result


class _Slice(NamedTuple):
    """A slice by the job's own indexes. Most have a few advances, so numpy is used only for a whole batch."""

    advances: list[tuple[int, int, int]]
    """The index, first offset and end offset of each partition that advanced, by ascending index."""
    time_ms: int
    topic_order: tuple[str, ...]
    is_backlog: bool


class SliceQueue:
    """Follows the slice log from the end of a batch, for a fixed set of partitions.

    Feed it the log's records from a key record that `precedes` accepts, until it `is_full`. If there is no such key,
    because the log was trimmed, feed it the whole log. The offsets up to its first key record then form one backlog.

    Attributes:
        begins: The offset at which the next batch starts, by index.
        has_gap: Whether some offsets were in no slice that the log still has.
    """

    def __init__(
        self, topics: Mapping[int, int], sources: Sequence[Source], begins: Ints, *, ignored: Collection[int] = ()
    ) -> None:
        """`sources` and `begins` are by the indexes of `topics`. The topics with `ignored` numbers never advance."""
        self._topics, self.begins = topics, begins.copy()
        numbers = (number for number, _ in places_of(topics))
        self._index_of = {
            source: index
            for index, (number, source) in enumerate(zip(numbers, sources, strict=True))
            if number not in ignored
        }
        self._log = SliceLog()
        self._own_index: list[int] = []
        """The job's index for each index of the log's layout, or -1."""
        self._reached: list[int] = begins.tolist()
        self._slices: deque[_Slice] = deque()
        self._advances = 0
        self.has_gap = False

    def __len__(self) -> int:
        return len(self._slices)

    @property
    def is_full(self) -> bool:
        """Whether the queue has as many slices as one batch can take."""
        return len(self._slices) >= MAX_SAMPLES or self._advances >= MAX_ADVANCES

    def precedes(self, key: KeyRecord) -> bool:
        """Returns whether batches have taken everything before a key record."""
        begins = self.begins.tolist()
        ends = zip(self._indexes(key.layout), key.ends.tolist(), strict=True)
        return all(index < 0 or end <= begins[index] for index, end in ends)

    def add(self, offset: int, value: bytes | None) -> None:
        """Adds the next record of the log."""
        log, former = self._log, self._log.layout
        piece = log.add(offset, value)
        if log.layout is not None and log.layout is not former:
            self._own_index = self._indexes(log.layout)
            self.has_gap |= self._keep(enumerate(log.ends.tolist()), log.layout, is_backlog=True)
        elif piece is not None:
            self._keep(piece.table[::2].T.tolist(), piece.layout, is_backlog=piece.is_backlog)

    def _indexes(self, layout: Layout) -> list[int]:
        return [self._index_of.get(source, -1) for source in layout.sources]

    def _keep(self, ends: Iterable[tuple[int, int]], layout: Layout, *, is_backlog: bool) -> bool:
        """Queues the offsets that are neither taken nor queued, and returns whether there were any.

        `ends` has each partition's index in the log, with its end offset.
        """
        reached, own = self._reached, [(self._own_index[index], end) for index, end in ends]
        new = sorted((index, reached[index], end) for index, end in own if index >= 0 and end > reached[index])
        if not new:
            return False
        self._slices.append(_Slice(new, self._log.time_ms, layout.topic_order, is_backlog))
        for index, _, end in new:
            reached[index] = end
        self._advances += len(new)
        return True

    def take(self, ends: Ints) -> None:
        """Drops the offsets before `ends`, at which a batch has ended. No end may be lower than in `begins`."""
        assert (ends >= self.begins).all(), "a batch ends before the previous one"
        self.begins, self._reached, taken = ends.copy(), np.maximum(self._reached, ends).tolist(), ends.tolist()
        rests = (_after(one, taken) for one in self._slices)
        self._slices = deque(rest for rest in rests if rest is not None)
        self._advances = sum(len(one.advances) for one in self._slices)

    def pending(self) -> PendingSlices:
        """Returns the queued slices, up to the first change of the topic order."""
        order = self._slices[0].topic_order if self._slices else ()
        found = list(takewhile(lambda one: one.topic_order == order, self._slices))
        advances = chain.from_iterable(one.advances for one in found)
        indexes, begins, ends = np.fromiter(chain.from_iterable(advances), np.int64).reshape(-1, 3).T
        return PendingSlices(
            topics=self._topics,
            begins=self.begins,
            sizes=np.array([len(one.advances) for one in found], np.int64),
            indexes=indexes,
            ends=ends,
            counts=ends - begins,
            times=tuple(one.time_ms for one in found),
            topic_order=order,
            is_backlog=bool(found) and found[0].is_backlog,
        )


def _after(one: _Slice, taken: Sequence[int]) -> _Slice | None:
    """Returns the part of a slice after the offsets `taken`, or None if nothing is left."""
    left = [(index, max(begin, taken[index]), end) for index, begin, end in one.advances if end > taken[index]]
    return one._replace(advances=left) if left else None

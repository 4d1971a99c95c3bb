"""Holds the slices of the slice log that no batch has taken yet, in the form that the planner needs. Pure."""

from array import array
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, compress, takewhile
from typing import NamedTuple

import numpy as np

from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.sequencer.wire.slices.records import Ints, KeyRecord, Layout
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.checkpoint.offset_log import MAX_ADVANCES, MAX_SAMPLES, places_of

_FEW = 16
"""For up to this many advances, a loop is faster than NumPy."""
_LEAST_HELD = 100_000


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
        self._own_index = np.zeros(0, np.int64)
        """The job's index for each index of the log's layout, or -1."""
        self._reached = begins.copy()
        self._slices: list[_Slice] = []
        self._sizes: list[int] = []
        """The number of advances in each slice."""
        self._advances = array("q")
        """The job's index, first offset and end offset of each advance in turn, by slice and ascending index."""
        self._max_advances = MAX_ADVANCES
        self.has_gap = False

    def __len__(self) -> int:
        return len(self._slices)

    def expect(self, limit: int) -> None:
        """Sets the number of offsets that a batch may take, so that the queue need not hold many more."""
        self._max_advances = min(max(limit, _LEAST_HELD), MAX_ADVANCES)

    @property
    def is_full(self) -> bool:
        """Whether the queue has as many slices as one batch can take."""
        return len(self._slices) >= MAX_SAMPLES or len(self._advances) >= 3 * self._max_advances

    def precedes(self, key: KeyRecord) -> bool:
        """Returns whether batches have taken everything before a key record."""
        indexes = self._indexes(key.layout)
        return bool((key.ends[indexes >= 0] <= self.begins[indexes[indexes >= 0]]).all())

    def add(self, offset: int, value: bytes | None) -> None:
        """Adds the next record of the log."""
        log, former = self._log, self._log.layout
        piece = log.add(offset, value)
        if log.layout is not None and log.layout is not former:
            self._own_index = self._indexes(log.layout)
            self.has_gap |= self._keep(self._raise_many(self._own_index, log.ends), log.layout, is_backlog=True)
        elif piece is not None:
            is_few = piece.table.shape[1] <= _FEW
            size = (
                self._raise_few(piece.table) if is_few else self._raise_many(self._own_index[piece.indexes], piece.ends)
            )
            self._keep(size, piece.layout, is_backlog=piece.is_backlog)

    def _indexes(self, layout: Layout) -> Ints:
        return np.array([self._index_of.get(source, -1) for source in layout.sources], np.int64)

    def _raise_few(self, table: Ints) -> int:
        """Appends the offsets of a slice's table that are neither taken nor queued. Returns the number of advances."""
        reached, own_index, (logged, _, ends) = self._reached.data, self._own_index.data, table.tolist()
        own = zip(map(own_index.__getitem__, logged), ends, strict=True)
        new = sorted((index, reached[index], end) for index, end in own if index >= 0 and end > reached[index])
        for index, _, end in new:
            reached[index] = end
        self._advances.extend(chain.from_iterable(new))
        return len(new)

    def _raise_many(self, indexes: Ints, ends: Ints) -> int:
        """Does the same with arrays, given the job's indexes, which may be -1."""
        if not (is_new := (indexes >= 0) & (ends > self._reached[indexes])).all():
            indexes, ends = indexes[is_new], ends[is_new]
        if (indexes[1:] < indexes[:-1]).any():
            indexes, ends = indexes[order := indexes.argsort(kind="stable")], ends[order]
        if len(indexes):
            self._advances.frombytes(np.array((indexes, self._reached[indexes], ends)).T.copy().data.cast("B"))
        self._reached[indexes] = ends
        return len(indexes)

    def _keep(self, size: int, layout: Layout, *, is_backlog: bool) -> bool:
        """Makes a slice of the last `size` advances, and returns whether there are any."""
        if size:
            self._slices.append(_Slice(self._log.time_ms, layout.topic_order, is_backlog))
            self._sizes.append(size)
        return size > 0

    def _table(self) -> Ints:
        """Returns a view with a row for each advance. No advance can be appended while it exists."""
        return np.frombuffer(self._advances, np.int64).reshape(-1, 3)

    def take(self, ends: Ints) -> None:
        """Drops the offsets before `ends`, at which a batch has ended. No end may be lower than in `begins`."""
        assert (ends >= self.begins).all(), "a batch ends before the previous one"
        self.begins, self._reached = ends.copy(), np.maximum(self._reached, ends)
        if not self._slices:
            return
        table = self._table()
        is_left = table[:, 2] > ends[table[:, 0]]
        sizes = np.add.reduceat(is_left, np.cumsum([0, *self._sizes[:-1]]), dtype=np.int64).tolist()
        table = table.compress(is_left, axis=0)
        table[:, 1] = np.maximum(table[:, 1], ends[table[:, 0]])
        self._advances = array("q", table.tobytes())
        self._slices, self._sizes = list(compress(self._slices, sizes)), list(filter(None, sizes))

    def pending(self) -> PendingSlices:
        """Returns the queued slices, up to the first change of the topic order."""
        order = self._slices[0].topic_order if self._slices else ()
        found = list(takewhile(lambda one: one.topic_order == order, self._slices))
        sizes = self._sizes[: len(found)]
        indexes, begins, ends = self._table()[: sum(sizes)].T
        return PendingSlices(
            topics=self._topics,
            begins=self.begins,
            sizes=np.array(sizes, np.int64),
            indexes=indexes.copy(),
            ends=ends.copy(),
            counts=ends - begins,
            times=tuple(one.time_ms for one in found),
            topic_order=order,
            is_backlog=bool(found) and found[0].is_backlog,
        )

"""Derives slices from the records of the slice log, and orders the events of a slice (see docs/adr/0038).

The log decides. Every reader, the job included, applies these rules to the same records, so all get the same slices,
however many samplers write and whichever of their records are late, repeated or lost:

- A slice covers each partition from its highest end offset so far to the one in the record. A lower one means nothing.
- A slice's time is the record's time, raised to be above that of the previous slice.
- Partitions that are not in the current layout are ignored, and so are invalid records and void key records.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise, repeat
from operator import itemgetter
from typing import NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from totalorder.errors import WireError
from totalorder.sequencer.wire.arrays import differences, sorted_order
from totalorder.sequencer.wire.slices.records import (
    ADVANCE,
    FEW_ADVANCES,
    Ints,
    KeyRecord,
    LatePartition,
    Layout,
    SampleRecord,
    decode_record,
    is_key,
)
from totalorder.sequencer.wire.stamps import Source

KEY_EVERY = 256
"""The usual number of records between key records."""
_NONE = np.zeros(0, np.int64)
_INDEX, _BEGIN, _END = range(3)
"""The rows of `Slice.table`."""
_RUN, _AT_ONCE = 8, 20_000
"""The fewest records, and about the most entries, that are worth handling together."""


class SliceRange(NamedTuple):
    """The offsets of one partition in a slice, from `begin` up to but excluding `end`."""

    source: Source
    begin: int
    end: int


@dataclass(frozen=True, kw_only=True, eq=False)
class Slice:
    """The records that arrived between two offset samples. A slice without any is a heartbeat.

    Attributes:
        offset: The offset of its record in the slice log.
        time_ms: Its time, which is higher than that of every earlier slice in the log.
        layout: The layout in force. It is the same object until the layout changes.
        table: The rows `indexes`, `begins` and `ends`, with a column for each *advance*: a partition that has grown.
        size: The number of offsets.
        is_standby: Whether a standby sampler wrote the record, rather than the job.
    """

    offset: int
    time_ms: int
    layout: Layout
    table: Ints
    size: int
    is_standby: bool = False

    @property
    def indexes(self) -> Ints:
        """The partitions that advanced, as ascending indexes into `layout.sources`."""
        return self.table[_INDEX, :]

    @property
    def begins(self) -> Ints:
        """The first offset in each of those partitions."""
        return self.table[_BEGIN, :]

    @property
    def ends(self) -> Ints:
        """The offset after the last in each of them."""
        return self.table[_END, :]

    @property
    def ranges(self) -> list[SliceRange]:
        """The offsets of each partition that advanced."""
        indexes, begins, ends = self.table.tolist()
        return list(map(SliceRange, map(self.layout.sources.__getitem__, indexes), begins, ends))

    @property
    def is_backlog(self) -> bool:
        """Whether the job may divide the slice among batches. If so, only the stamps give the order within it."""
        return self.size > self.layout.backlog_above


class SliceLog:
    """The state of the slice log after the records that were added. It starts at the first valid key record.

    Attributes:
        layout: The layout in force, or None before the first key record.
        ends: The highest end offset so far for each place of the layout. It is updated in place.
        time_ms: The time of the newest slice.
        next_offset: The offset after the last record that was added.
        key_offset: The offset of the newest valid key record, or -1, and `key_epochs` its leader epochs.
        late: The late partitions that it lists.
        invalid: The number of invalid records, and `last_invalid` the offset and error of the newest one.
    """

    def __init__(self) -> None:
        self.layout: Layout | None = None
        self.ends = _NONE
        self.time_ms = self.next_offset = self.invalid = 0
        self.key_offset = -1
        self.key_epochs: Ints | None = None
        self.late: tuple[LatePartition, ...] = ()
        self.last_invalid: tuple[int, WireError] | None = None

    def add(self, offset: int, value: bytes | None) -> Slice | None:
        """Adds the next record. Returns its slice, or None for a key record or a record that is ignored.

        The caller must not leave out a record. One that was already added is ignored.
        """
        record = self._decoded(offset, value)
        return None if record is None else self._slice(offset, record)

    def add_all(self, records: Iterable[tuple[int, bytes | None]]) -> Iterator[list[Slice]]:
        """Does the same for many records, and faster. Yields their slices in parts, and before and after each key."""
        samples, entries = dict[int, SampleRecord](), 0
        for offset, value in records:
            if (has_key := is_key(value)) or entries > _AT_ONCE:
                yield self._slices(samples)
                samples, entries = {}, 0
            if (record := self._decoded(offset, value)) is not None:
                samples[offset], entries = record, entries + len(record.advances)
            elif has_key:
                yield []
        yield self._slices(samples)

    def _decoded(self, offset: int, value: bytes | None) -> SampleRecord | None:
        """Returns the next record if it is a valid sample, and otherwise handles it."""
        if offset < self.next_offset:
            return None
        self.next_offset = offset + 1
        if self.layout is None and not is_key(value):
            return None
        try:
            record = decode_record(value)
        except WireError as error:
            self.invalid, self.last_invalid = self.invalid + 1, (offset, error)
            return None
        if isinstance(record, SampleRecord):
            return record
        if record.at == offset:
            self._take_key(record)
        return None

    def _take_key(self, key: KeyRecord) -> None:
        """Changes the layout. Only new partitions take their offsets from the key, so that no slice has a gap."""
        self.key_offset, self.key_epochs, self.late = key.at, key.epochs, key.late
        if self.layout is None:
            self.layout, self.ends, self.time_ms = key.layout, key.ends.copy(), key.time_ms
        elif key.layout != self.layout:
            self.layout, self.ends = key.layout, self.ends_in(key.layout, key.ends)

    def ends_in(self, layout: Layout, others: Ints) -> Ints:
        """Returns the end offsets by the places of another layout, with `others` for the partitions that are new."""
        known = {} if self.layout is None else dict(zip(self.layout.sources, self.ends.tolist(), strict=True))
        return np.array(list(map(known.get, layout.sources, others.tolist())), np.int64)

    def _slices(self, samples: Mapping[int, SampleRecord]) -> list[Slice]:
        found = self._advance_all([record.advances for record in samples.values()]) if len(samples) >= _RUN else ()
        return list(map(self._slice, samples, samples.values(), found or repeat(None)))

    def _advance_all(self, records: Sequence[npt.NDArray[np.void]]) -> list[tuple[Ints, int]]:
        """Does `_advance_many` for each record. It does nothing unless all entries are in order and advance."""
        assert self.layout is not None
        entries, counts = np.frombuffer(b"".join(map(np.ndarray.tobytes, records)), ADVANCE), list(map(len, records))
        table = np.array((self.layout.indexes_of(entries), entries["end"], entries["end"]))
        places = np.arange(len(records)).repeat(counts) * len(self.ends) + table[_INDEX]
        order = sorted_order(table[_INDEX], size=len(self.ends))
        indexes, ends = table[_INDEX, order], table[_END, order]
        table[_BEGIN, order] = np.where(differences(indexes, -1), self.ends[indexes], np.roll(ends, 1))
        sizes = table[_END] - table[_BEGIN]
        if not (
            (table[_INDEX] >= 0) & (differences(places, -1) > 0) & (table[_END] > table[_BEGIN]) & (sizes < 1 << 40)
        ).all():
            return []
        np.maximum.at(self.ends, indexes, ends)
        bounds = [0, *accumulate(counts)]
        totals = np.diff(np.append(0, sizes.cumsum())[bounds]).tolist()
        return [(table[:, start:stop], total) for (start, stop), total in zip(pairwise(bounds), totals, strict=True)]

    def _slice(self, offset: int, record: SampleRecord, advanced: tuple[Ints, int] | None = None) -> Slice:
        assert self.layout is not None
        self.time_ms = max(record.time_ms, self.time_ms + 1)
        advance = self._advance_few if len(record.advances) <= FEW_ADVANCES else self._advance_many
        table, size = advanced or advance(self.layout, record)
        return Slice(
            offset=offset,
            time_ms=self.time_ms,
            layout=self.layout,
            table=table,
            size=size,
            is_standby=record.is_standby,
        )

    def _advance_few(self, layout: Layout, record: SampleRecord) -> tuple[Ints, int]:
        """Raises `ends` to those of the record, and returns the table and the size of its slice."""
        known, reached = layout.indexes_by_hash, self.ends.data
        begins: dict[int, int] = {}
        for topic, partition, end in record.advances.tolist():
            partitions = known.get(topic, ())
            if partition < len(partitions) and end > reached[index := partitions[partition]]:
                begins.setdefault(index, reached[index])
                reached[index] = end
        indexes = sorted(begins)
        firsts, ends = [begins[index] for index in indexes], [reached[index] for index in indexes]
        return np.array((indexes, firsts, ends), np.int64), sum(ends) - sum(firsts)

    def _advance_many(self, layout: Layout, record: SampleRecord) -> tuple[Ints, int]:
        """Does the same with arrays."""
        indexes, ends = layout.indexes_of(record.advances), record.advances["end"].copy()
        if not (has_grown := (indexes >= 0) & (ends > self.ends[indexes])).all():
            indexes, ends = indexes[has_grown], ends[has_grown]
        if (indexes[1:] <= indexes[:-1]).any():  # The highest end of a repeated partition counts.
            order = np.lexsort((ends, indexes))
            order = order[np.append(indexes[order][1:] != indexes[order][:-1], True)]
            indexes, ends = indexes[order], ends[order]
        table = np.array((indexes, self.ends[indexes], ends))
        self.ends[indexes] = ends
        sizes = table[_END] - table[_BEGIN]
        return table, int(sizes.sum()) if sizes.max(initial=0) < 1 << 40 else sum(sizes.tolist())


class Timestamped(Protocol):
    """A record with Kafka's timestamp."""

    @property
    def timestamp_ms(self) -> int: ...


def slice_order_with_tau[R: Timestamped](piece: Slice, records: Mapping[Source, Sequence[R]]) -> list[tuple[int, R]]:
    """Returns the events of a slice that is not a backlog in their final order, each with its τ.

    `records` has, for any of the slice's event partitions, all committed records of its range in offset order. The sort
    key is (τ, precedence, topic name, topic id, partition, offset), where τ is the highest timestamp in the range up to
    the record. No sampler's clock affects it.
    """
    listed = piece.layout.topic_order
    keyed = []
    for source in sorted(records, key=lambda at: (listed.index(at.topic) if at.topic in listed else len(listed), at)):
        tau = -(1 << 63)
        for record in records[source]:
            tau = max(tau, record.timestamp_ms)
            keyed.append((tau, record))
    return sorted(keyed, key=itemgetter(0))


ReadRange = Callable[[int, int], Iterable[tuple[int, bytes | None]]]
"""Returns the offsets and values of the log's records from one offset up to but excluding another."""


def find_key(
    read: ReadRange, first: int, end: int, accepts: Callable[[KeyRecord], bool] = lambda _: True
) -> KeyRecord | None:
    """Returns the newest valid key record from `first` up to `end` that `accepts` accepts, or None.

    `accepts` must be true for all keys up to some point and false after it, like "the key's end offsets are not beyond
    mine". The search starts at the end of the log, and needs a number of reads that is logarithmic in the distance.
    """
    found, reach = None, 2 * KEY_EVERY
    while first < end:
        if end - first <= 2 * KEY_EVERY:
            start = first
        else:
            start = max(first, end - reach) if found is None else (first + end) // 2
        reach *= 4
        keys, stop = _next_keys(read, start, end)
        accepted = [key for key in keys if accepts(key)]
        if not accepted:
            end = start
        elif accepted[-1] is not keys[-1]:
            return accepted[-1]
        else:
            found, first = accepted[-1], stop
    return found


def _next_keys(read: ReadRange, start: int, end: int) -> tuple[list[KeyRecord], int]:
    """Reads on from `start` until there is a key record. Returns those found and the offset where it stopped."""
    keys: list[KeyRecord] = []
    while start < end and not keys:
        stop = min(end, start + 2 * KEY_EVERY)
        keys = [key for offset, value in read(start, stop) if (key := _valid_key(offset, value)) is not None]
        start = stop
    return keys, start


def _valid_key(offset: int, value: bytes | None) -> KeyRecord | None:
    try:
        record = decode_record(value) if is_key(value) else None
    except WireError:
        return None
    return record if isinstance(record, KeyRecord) and record.at == offset else None

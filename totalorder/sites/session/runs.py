"""`TimedRun`: consecutive events of one site as columns, with their slice times."""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import repeat
from operator import sub
from typing import Any, NamedTuple

import numpy as np

from totalorder.kafka.block import END_AT, KEY_AT, Ints, RecordBlock
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.sequencer.wire.stamps import Source
from totalorder.sites.core.items import Item
from totalorder.sites.core.position import Within
from totalorder.sites.core.stamps import AwaitedStamps
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.event import Event

LABEL, OFFSET, N, G = range(4)


class Places(NamedTuple):
    """What receipts need of some events, without their bytes. The column `LABEL` has an index into `labels`."""

    labels: Sequence[tuple[str, Source]]
    """Pairs of a topic and a partition."""
    table: Ints
    """A row for each event. Unstamped events have 0 for `N` and `G`."""


@dataclass(frozen=True, kw_only=True, eq=False)
class TimedRun:
    """The payload that the merge's items share. It has either `n` and `g`, or the sort `keys` of unstamped events."""

    columns: EventColumns
    times_ms: list[int]
    make_events: Callable[[], Iterable[Event]]
    n: Ints | None = None
    g: Ints | None = None
    keys: Ints | None = None
    is_live: bool = False
    """Whether the application gets live events, even if the run has their stamps."""

    @cached_property
    def events(self) -> list[Event]:
        """The events, which are built when the first is needed."""
        return list(self.make_events())

    @cached_property
    def places(self) -> Places:
        """The topics, partitions, offsets and stamps of the events."""
        columns, table = self.columns, np.zeros((len(self.columns), G + 1), np.int64)
        pairs, table[:, LABEL] = np.unique(columns.topic << 32 | columns.source, return_inverse=True)
        table[:, OFFSET] = columns.records.offsets
        if self.n is not None and self.g is not None:
            table[:, N], table[:, G] = self.n, self.g
        labels = [(columns.names[pair >> 32], columns.sources[pair & 0xFFFF_FFFF]) for pair in pairs.tolist()]
        return Places(labels, table)

    @cached_property
    def topics(self) -> set[str]:
        """The distinct topics of the events."""
        return {topic for topic, _ in self.places.labels}

    @cached_property
    def bytes_before(self) -> list[int]:
        """The size of the events before each row, and then that of all."""
        return [0, *self.columns.records.sizes.cumsum().tolist()]

    def items(self, stamps: AwaitedStamps) -> list[Item]:
        """Return an item for each slice. Unstamped events have one each, and await their stamps in `stamps`."""
        if self.keys is not None:
            return self._unstamped(self.keys, stamps)

        found, row, times_ms = [], 0, self.times_ms
        while row < len(times_ms):
            end = bisect_right(times_ms, times_ms[row], row)
            found.append(self.item(row, end - row))
            row = end
        return found

    def item(self, row: int, length: int) -> Item:
        """Return the item for stamped events of one slice."""
        labels, table = self.places
        label, offset, _, g = table[row].tolist()
        (topic, source), size = labels[label], self.bytes_before[row + length] - self.bytes_before[row]
        record = (source, offset) if self.is_live else None
        return Item(self.times_ms[row], g, topic, self, record, None, None, row, size, length)

    def singles(self, rows: range) -> list[Item]:
        """Return an item for each of these stamped events."""
        some, (labels, table), absent = slice(rows.start, rows.stop), self.places, repeat(None)
        numbers, offsets, _, gs = table[some].T.tolist()
        topics, sources = zip(*map(labels.__getitem__, numbers), strict=True)
        records = zip(sources, offsets, strict=True) if self.is_live else absent
        sizes = map(sub, self.bytes_before[rows.start + 1 : rows.stop + 1], self.bytes_before[some])
        fields = self.times_ms[some], gs, topics, repeat(self), records, absent, absent, rows, sizes, repeat(1)
        return list(map(tuple.__new__, repeat(Item), zip(*fields, strict=False)))

    def _unstamped(self, keys: Ints, stamps: AwaitedStamps) -> list[Item]:
        columns = self.columns
        sources, offsets, sizes = columns.each_source(), columns.records.offsets.tolist(), columns.records.sizes
        refs = {source: topic_ref(source.topic_id) for source in set(sources)}
        withins = map(tuple.__new__, repeat(Within), zip(*keys.T.tolist(), map(refs.get, sources), strict=True))

        heads = self.times_ms, repeat(None), columns.topics(), repeat(self), zip(sources, offsets, strict=True)
        tails = map(stamps.of, sources, offsets), withins, range(len(sizes)), sizes.tolist(), repeat(1)
        return list(map(tuple.__new__, repeat(Item), zip(*heads, *tails, strict=False)))


def gathered(pieces: Sequence[tuple[TimedRun, Ints | slice]]) -> EventColumns:
    """Return some rows of several runs as one set of columns, in the given order."""
    runs = list(dict.fromkeys(run for run, _ in pieces))
    numbers: dict[TimedRun, Ints] = {}
    tables, source, topic = list[Ints](), list[Ints](), list[Ints]()
    data, sources, names, count, size = list[memoryview](), list[Source](), list[str](), 0, 0
    for run in runs:
        columns = run.columns
        numbers[run] = np.arange(count, count := count + len(columns))
        tables.append(table := columns.records.table.copy())
        begin, end = table[:, KEY_AT].min(), table[:, END_AT].max()  # the buffer may be that of a whole fetch
        data.append(memoryview(columns.records.data)[begin:end])
        table[:, KEY_AT:] += size - begin
        size += len(data[-1])

        source.append(columns.source + len(sources))
        sources += columns.sources
        used, indexes = np.unique(columns.topic, return_inverse=True)
        topic.append(indexes + len(names))
        names += map(columns.names.__getitem__, used.tolist())

    records = RecordBlock(np.concatenate(tables), b"".join(data))
    joined = EventColumns(records, np.concatenate(source), sources, np.concatenate(topic), names)
    return joined[np.concatenate([numbers[run][rows] for run, rows in pieces])]


def payload_of(item: Item) -> Any:
    """Return the Event, Lost or Gap that an item stands for."""
    return item.payload if item.row is None else item.payload.events[item.row]


def timestamp_of(item: Item) -> int:
    """Return the Kafka timestamp of an event, or -1 for a loss."""
    if item.row is not None:
        return int(item.payload.columns.records.timestamps.item(item.row))
    return item.payload.timestamp_ms if isinstance(item.payload, Event) else -1


def record_of(item: Item) -> tuple[Source, int] | None:
    """Return the Kafka partition and offset of an event, or None for a loss."""
    if item.row is not None:
        labels, table = item.payload.places
        return labels[table.item(item.row, LABEL)][1], table.item(item.row, OFFSET)
    if isinstance(event := item.payload, Event):
        return Source(event.kafka_topic, event.topic_id, event.partition), event.offset
    return None

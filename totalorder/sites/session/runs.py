"""`TimedRun`: consecutive events of one site as columns, with their slice times."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import count, repeat
from typing import Any

import numpy as np

from totalorder.kafka.block import END_AT, KEY_AT, Ints, RecordBlock
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.sequencer.wire.stamps import Source
from totalorder.sites.core.merge import Item
from totalorder.sites.core.position import Within
from totalorder.sites.core.stamps import AwaitedStamps
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.event import Event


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
    def lists(self) -> tuple[list[str], list[Source], list[int], list[int], list[int]]:
        """The topics, partitions, offsets, n and g of the events. Unstamped events have 0 for the last two."""
        columns, none = self.columns, [0] * len(self.columns)
        ns, gs = (none if column is None else column.tolist() for column in (self.n, self.g))
        return columns.topics(), columns.each_source(), columns.records.offsets.tolist(), ns, gs

    def items(self, stamps: AwaitedStamps | None) -> list[Item]:
        """Return an item for each event. A live stream passes its `stamps`, which only unstamped events await."""
        absent: Iterable[Any] = repeat(None)
        record_ids = awaited = withins = absent
        topics, sources, offsets, _, gs = self.lists
        if stamps is not None:
            record_ids = zip(sources, offsets, strict=True)
            if self.keys is not None:
                awaited = map(stamps.of, sources, offsets)
                refs = {source: topic_ref(source.topic_id) for source in set(sources)}
                keys = zip(*self.keys.T.tolist(), map(refs.get, sources), strict=True)
                withins = map(tuple.__new__, repeat(Within), keys)
        known_gs, sizes = absent if self.g is None else gs, self.columns.records.sizes.tolist()
        fields = zip(self.times_ms, known_gs, topics, repeat(self), record_ids, awaited, withins, count(), sizes)
        return list(map(tuple.__new__, repeat(Item), fields))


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


def record_of(item: Item) -> tuple[Source, int] | None:
    """Return the Kafka partition and offset of an event, or None for a loss."""
    if item.row is not None:
        _, sources, offsets, _, _ = item.payload.lists
        return sources[item.row], offsets[item.row]
    if isinstance(event := item.payload, Event):
        return Source(event.kafka_topic, event.topic_id, event.partition), event.offset
    return None

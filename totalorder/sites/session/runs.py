"""`TimedRun`: consecutive events of one site as columns, with their slice times."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from itertools import count, repeat
from typing import Any

from totalorder.kafka.block import Ints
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
    def records(self) -> list[tuple[Source, int, int]]:
        """The partition, offset and n of each event. An unstamped event has n = 0."""
        ns = repeat(0) if self.n is None else self.n.tolist()
        return list(zip(self.columns.each_source(), self.columns.records.offsets.tolist(), ns, strict=False))

    def items(self, stamps: AwaitedStamps | None) -> list[Item]:
        """Return an item for each event. A live stream passes its `stamps`, which only unstamped events await."""
        absent: Iterable[Any] = repeat(None)
        record_ids = awaited = withins = absent
        if stamps is not None:
            sources, offsets = self.columns.each_source(), self.columns.records.offsets.tolist()
            record_ids = zip(sources, offsets, strict=True)
            if self.keys is not None:
                awaited = map(stamps.of, sources, offsets)
                refs = {source: topic_ref(source.topic_id) for source in set(sources)}
                keys = zip(*self.keys.T.tolist(), map(refs.get, sources), strict=True)
                withins = map(tuple.__new__, repeat(Within), keys)
        gs = absent if self.g is None else self.g.tolist()
        topics, sizes = self.columns.topics(), self.columns.records.sizes.tolist()
        fields = zip(self.times_ms, gs, topics, repeat(self), record_ids, awaited, withins, count(), sizes)
        return list(map(tuple.__new__, repeat(Item), fields))


def payload_of(item: Item) -> Any:
    """Return the Event, Lost or Gap that an item stands for."""
    return item.payload if item.row is None else item.payload.events[item.row]


def record_of(item: Item) -> tuple[Source, int] | None:
    """Return the Kafka partition and offset of an event, or None for a loss."""
    if item.row is not None:
        source, offset, _ = item.payload.records[item.row]
        return source, offset
    if isinstance(event := item.payload, Event):
        return Source(event.kafka_topic, event.topic_id, event.partition), event.offset
    return None

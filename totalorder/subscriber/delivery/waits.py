"""Describes what delivery is waiting for. This is for diagnostics only and does not affect delivery."""

from dataclasses import dataclass
from typing import Literal

from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.event_partition import EventPartition, record_label
from totalorder.subscriber.delivery.events import SubscriptionBuffers
from totalorder.subscriber.delivery.order import Order
from totalorder.subscriber.delivery.stamps import Stamps
from totalorder.subscriber.delivery.topic_sets import TopicSets

Kind = Literal[
    "grant", "answers", "stamps", "event", "renewal", "broker", "topic", "log", "history", "cuts", "site", "transaction"
]


@dataclass(frozen=True, kw_only=True)
class Wait:
    """Something that a Subscriber or Reader is waiting for. `str` describes it.

    `kind` is one of:

    - "stamps": the stamps of the event at `offset` of `source`, or all stamps up to `g`.
    - "answers": the responses on `<domain>.grants` up to the end of a batch.
    - "event": an event whose stamp has arrived.
    - "grant": the grant for this process's request.
    - "renewal": the response to a lease renewal.
    - "broker": a response from any broker.
    - "log": the end of a domain topic, which shows whether this process still holds the id.
    - "topic" (at start-up): the creation of a domain topic.
    - "history" (at start-up): the records being searched for the start position.
    - "cuts" (at start-up): a record on `<domain>.cuts` that lists all topics, to resolve a pattern.
    - "site": the next slices of a federation's site, which `topic` names.
    - "transaction": the remaining records of a source transaction, whose id is in `topic` (totalorder.cdc).

    Attributes:
        kind: The kind of wait. Fields that do not apply to it are None.
        topic: The event's topic, or the domain topic concerned.
        source: The event's Kafka topic, topic id and partition.
        offset: The event's offset.
        stamps_partition: The partition of `<domain>.stamps` concerned.
        g: The global sequence number concerned.
    """

    kind: Kind
    topic: str | None = None
    source: Source | None = None
    offset: int | None = None
    stamps_partition: int | None = None
    g: int | None = None

    def __str__(self) -> str:
        event = "" if self.source is None or self.offset is None else record_label(self.source, self.offset)
        if self.kind == "event":
            return f"event {event} of topic {self.topic!r}, which is stamped (g {self.g})"
        if self.kind == "stamps":
            if event and self.topic is None:
                return f"the stamps of event {event}"
            of = f"event {event} of topic {self.topic!r}" if event else f"the order through g {self.g}"
            return f"the stamps of {of}, in stamps partition {self.stamps_partition}"
        if self.kind == "answers":
            return f"responses on the grants topic that precede the stamps in partition {self.stamps_partition}"
        return _DESCRIPTIONS[self.kind].format(topic=self.topic)


_DESCRIPTIONS = {
    "grant": "the sequencer's grant",
    "renewal": "the sequencer's response to the lease renewal",
    "broker": "a response from a Kafka broker",
    "topic": "the topic {topic}, which the sequencer creates when it first runs",
    "site": "site {topic}",
    "transaction": "the rest of {topic}",
    "log": "the end of {topic}",
    "history": "the search of {topic} to finish",
    "cuts": "a record on {topic} that lists all topics, which the domain's next batch writes",
}


def waits(
    sets: TopicSets, stamps: Stamps, events: SubscriptionBuffers, order: Order, through: int | None
) -> list[Wait]:
    """Return what delivery is waiting for.

    The first item is the wait of the stamped event with the smallest g, or of the change or loss at g `through`. The
    others are the first buffered event of each partition, if it has no stamp.
    """
    found = []
    first = order.first
    if through is not None and (first is None or int(first.g[0]) > through):
        if stamps.complete_g < through:
            found.append(_stamps(stamps, None, None, None, through))
    elif first is not None:
        row = first.row(0)
        source = events.sources[row.source]
        name = sets.names[row.topic]
        if events.has_come(row.source, row.offset) and events.missing(first) is None:
            found.append(_stamps(stamps, name, source, row.offset, row.g))
        else:
            found.append(Wait(kind="event", topic=name, source=source, offset=row.offset, g=row.g))

    unstamped = (_unstamped(sets, stamps, state) for state in events.read.values() if state.records.count)
    return found + [wait for wait in unstamped if wait is not None]


def _stamps(stamps: Stamps, topic: str | None, source: Source | None, offset: int | None, g: int) -> Wait:
    """Return the wait for the stamps partition that lags the most."""
    part = min(stamps.of_set or stamps.parts.values(), key=lambda part: (part.complete_g, part.partition))
    return Wait(
        kind="answers" if part.held else "stamps",
        topic=topic,
        source=source,
        offset=offset,
        stamps_partition=part.partition,
        g=g,
    )


def _unstamped(sets: TopicSets, stamps: Stamps, state: EventPartition) -> Wait | None:
    offset = state.first_held
    topic = state.first_topic
    if topic not in sets.names or state.pending_offsets.next is not None:
        return None  # a stamped event is already queued in the order
    if stamps_partition(sets.names[topic], sets.stamps_partitions) not in stamps.parts:
        return None  # its set starts after a split that reading has not reached
    part = stamps.holding(topic)
    return Wait(
        kind="answers" if part.held else "stamps",
        topic=sets.names[topic],
        source=state.source,
        offset=offset,
        stamps_partition=part.partition,
    )

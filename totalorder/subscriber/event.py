"""The items that an application receives: Event, TypedEvent and Lost."""

from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, wraps
from itertools import chain, repeat
from typing import Any, NamedTuple, Self, TypeVar

from totalorder.errors import Error, PayloadError
from totalorder.subscriber.delivery.effects import Deliveries, DeliverLost, PassedOver, Tag
from totalorder.subscriber.position import Position
from totalorder.subscriber.redaction import message_of

AT_ONCE = 64
"""The number of Event objects built in one step. It is small because the caller may want only one."""
_MAX_ERROR_CHARS = 1_000
"""Error texts are truncated to this length because they may quote a whole payload."""


class Event(NamedTuple):
    """A Kafka record together with its place in the total order.

    Attributes:
        topic: The pub/sub topic. It equals `kafka_topic` unless the domain takes topics from keys or headers.
        kafka_topic: The Kafka topic that holds the record.
        topic_id: Kafka's id of `kafka_topic`. A recreated topic has a new id, and its offsets restart at 0. It is ""
            in an Event that was constructed by keyword without it.
        partition: The Kafka partition.
        offset: The Kafka offset.
        key: The record key.
        value: The record value.
        headers: The record headers, as pairs of name and value.
        timestamp_ms: The Kafka timestamp, in milliseconds since the Unix epoch.
        n: The topic sequence number: the event's number within `topic`.
        g: The global sequence number: the event's index in the domain's total order.
        entries: The sequence numbers that the event's stamp records for the subscription's other topics.
        tag: "redelivered" if a previous process may have delivered the event without acknowledging it,
            "out_of_order" if `max_wait_ms` or `max_buffered_events` let later events pass it, otherwise None.
        sequence: The delivery number within this process, starting at 1.
        origin: The start of the order that `position` refers to. None with `min_subscriptions = 2`, where `g` is not a
            position.
    """

    topic: str
    kafka_topic: str
    topic_id: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    timestamp_ms: int
    n: int
    g: int
    entries: Mapping[str, int]
    tag: Tag | None
    sequence: int
    origin: Position | None = None

    @property
    def is_stamped(self) -> bool:
        """Whether the event has `g`, `n` and `entries`. A LiveEvent does not."""
        return True

    @property
    def position(self) -> Position:
        """The position just after this event. Store it with your results to resume from there.

        Raises:
            Error: The domain has `min_subscriptions = 2`, so its subscribers share no positions.
        """
        return position_of(self.origin, self.g)

    def _with_payload(self, deserializer: "Callable[[Event], object]") -> "Event":
        """Return a copy whose `payload` comes from `deserializer`. Each subclass returns its own kind."""
        return TypedEvent.of(self, deserializer)

    @classmethod
    def of(cls, effect: Any) -> "Event":
        """Build an event from a Kafka record and its place in the order.

        Args:
            effect: An object with the attributes `topic`, `n`, `g`, `entries`, `tag` and `sequence`, and the Kafka
                record as `handle`.

        Returns:
            The event. It has no `origin`.
        """
        record = effect.handle
        return cls(
            topic=effect.topic,
            kafka_topic=record.topic,
            topic_id=getattr(record, "topic_id", ""),
            partition=record.partition,
            offset=record.offset,
            key=record.key,
            value=record.value,
            headers=record.headers,
            timestamp_ms=record.timestamp_ms,
            n=effect.n,
            g=effect.g,
            entries=effect.entries,
            tag=effect.tag,
            sequence=effect.sequence,
        )


def _with_optional_topic_id(new: Callable[..., Event]) -> Callable[..., Event]:
    """Give `topic_id` a default, which a NamedTuple cannot do for a field that precedes required ones."""
    position = Event._fields.index("topic_id")

    @wraps(new)
    def construct(cls: type[Event], /, *values: object, **fields: object) -> Event:
        if len(values) <= position:
            fields.setdefault("topic_id", "")
        return new(cls, *values, **fields)

    return construct


Event.__new__ = staticmethod(_with_optional_topic_id(Event.__new__))  # type: ignore[method-assign,assignment]


def is_rebuilt(event: object) -> bool:
    """Return whether an application constructed the event without the two fields that identify its order."""
    return isinstance(event, Event) and event.origin is None and not event.topic_id


def position_of(origin: Position | None, g: int) -> Position:
    """Return the position at `g`. Raises Error if the domain has no order that all subscribers follow."""
    if origin is None:
        raise Error(
            "Positions are not available with min_subscriptions = 2: events may be delivered out of global sequence "
            "order",
            remedy="Rely on the progress that ack() saves, or use a domain with min_subscriptions = 1",
        )
    return origin.at(g)


def events_of(block: Deliveries, origin: Position | None) -> Iterator[Event]:
    """Yield the events of a block. Their positions refer to `origin`."""
    starts = range(0, len(block), AT_ONCE)
    parts = (block.part(start, min(start + AT_ONCE, len(block))) for start in starts)
    return chain.from_iterable(_made(part, origin) for part in parts)


def _made(block: Deliveries, origin: Position | None) -> Iterator[Event]:
    """Build events column by column, so that only `entries` runs Python code per event. `Event(...)` is slower."""
    rows = block.rows
    names = block.names
    through = block.delivered_through
    ns = rows.n.tolist()
    gs = rows.g.tolist()
    fields = zip(
        *block.columns.fields(),
        ns,
        gs,
        rows.entries(names),
        ["redelivered" if g <= through else None for g in gs],
        range(block.first, block.first + len(block)),
        repeat(origin, len(block)),
        strict=True,
    )
    return map(tuple.__new__, repeat(Event), fields)


class Lost(NamedTuple):
    """A notice that replaces events which Kafka has deleted. It is delivered only with `on_lost="skip"`.

    Acknowledge it like an event. It has no key, value or headers. There are three kinds of loss:

    - A stamped event was deleted, for example by retention, before this subscriber read it. `topic` and `n` are those
      of the event.
    - Records were deleted before they were stamped. All subscribers see this gap at the same `g`. `n` is None because
      the number of events is unknown (transactions leave offsets without events). `topic` is None if the domain takes
      topics from keys or headers, because the events could belong to any topic.
    - Stamps were deleted. The offsets refer to the domain's stamps topic, `topic` and `n` are None, and `passed_over`
      describes the events that were skipped because their order is unknown.

    Corrupt records, and those that a truncated log has lost, count as deleted. The notice of a truncation covers all
    reused offsets, also those whose former events were delivered.

    Attributes:
        topic: The pub/sub topic, if known.
        kafka_topic: The Kafka topic that held the lost records.
        topic_id: Kafka's id of `kafka_topic`.
        partition: The Kafka partition.
        first_offset: The first lost offset.
        last_offset: The last lost offset, inclusive.
        n: The topic sequence number, if a single stamped event was lost.
        g: The global sequence number at which the loss is reported.
        tag: As in Event.
        sequence: As in Event.
        origin: As in Event.
        passed_over: The skipped topics, partitions and offsets if stamps were lost, otherwise None.
    """

    topic: str | None
    kafka_topic: str
    topic_id: str
    partition: int
    first_offset: int
    last_offset: int
    n: int | None
    g: int
    tag: Tag | None
    sequence: int
    origin: Position | None = None
    passed_over: PassedOver | None = None

    @property
    def position(self) -> Position:
        """The position just after the loss."""
        return position_of(self.origin, self.g)

    @classmethod
    def of(cls, effect: DeliverLost, origin: Position | None) -> "Lost":
        """Create the notice for a DeliverLost effect."""
        return cls(
            topic=effect.topic,
            kafka_topic=effect.source.topic,
            topic_id=effect.source.topic_id,
            partition=effect.source.partition,
            first_offset=effect.begin,
            last_offset=effect.end - 1,
            n=effect.n or None,
            g=effect.g,
            tag=effect.tag,
            sequence=effect.sequence,
            origin=origin,
            passed_over=effect.passed_over,
        )


class TypedEvent[P](Event):
    """An Event with a `payload`, delivered by a Subscriber or Reader that has a deserializer."""

    _deserializer: Callable[[Event], P]

    @classmethod
    def of(cls, event: Event, deserializer: Callable[[Event], P]) -> Self:  # type: ignore[override]
        """Attach a deserializer to an event."""
        made = cls._make(event)
        made._deserializer = deserializer
        return made

    @cached_property
    def payload(self) -> P:
        """The deserialized value, computed on first access and then cached.

        Raises:
            PayloadError: The deserializer failed. The next access calls it again, and `value` still has the bytes.
        """
        try:
            return self._deserializer(self)
        except Exception as error:
            raise PayloadError(
                f"the payload of {event_label(self)} cannot be read: {describe_error(error)}",
                remedy="The raw bytes are in `value`. With run(), use retry= to try again or park= to move such "
                "events to a dead-letter topic",
            ) from error


def with_payload(found: Event | Lost | None, deserializer: Callable[[Event], object]) -> Event | Lost | None:
    """Attach a deserializer to an event of any kind; return anything else unchanged."""
    return found._with_payload(deserializer) if isinstance(found, Event) else found


def describe_error(error: BaseException) -> str:
    """Format an error's type and message for a log line or a record. See `redaction` for what it omits."""
    what = message_of(error)
    if isinstance(error, Error) and error.remedy:
        what = what.removesuffix(f". {error.remedy}")  # the remedy is meant only for the caller
    words = f"{type(error).__name__}: {what}"[:_MAX_ERROR_CHARS]
    return words.encode("utf-8", "replace").decode()  # lone surrogates cannot be written as UTF-8


def event_label(event: Event | Lost) -> str:
    """Describe the location of an event, for messages."""
    if isinstance(event, Lost):
        return f"the loss notice for {event.kafka_topic}[{event.partition}]@{event.first_offset}, g {event.g}"
    if not event.is_stamped:
        return f"{event.topic} ({event.kafka_topic}[{event.partition}]@{event.offset})"
    return f"{event.topic}#{event.n} ({event.kafka_topic}[{event.partition}]@{event.offset}, g {event.g})"


Handed = TypeVar("Handed", bound=Event | Lost, default=Event)
"""The type of item that a Subscriber delivers. It includes Lost only with `on_lost="skip"`."""

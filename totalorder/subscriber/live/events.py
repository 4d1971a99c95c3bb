"""The items that an application receives with `live=True`: LiveEvent, LateLost and LiveBatch."""

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, count, repeat
from typing import Any, NamedTuple, NoReturn

from totalorder.errors import Error
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.subscriber.batch import RowBatch, stamped_texts
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.delivery.effects import Tag
from totalorder.subscriber.event import Event, Handed, Lost, TypedEvent, with_payload as with_payload
from totalorder.subscriber.live.places import LivePositions, PositionParts, StampedPositions, expanded, position_at
from totalorder.subscriber.live_position import LivePosition, event_texts
from totalorder.subscriber.position import Position

_STEP = 512
"""The number of events that a batch builds at a time."""
_STAMP_FIELDS = ("n", "g", "entries")
_RECORD = slice(Event._fields.index("timestamp_ms") + 1)
_LOCATION = slice(Event._fields.index("topic_id"), Event._fields.index("offset") + 1)
_PARTS = Event._fields.index("entries")
"""The field in which a LiveEvent keeps its PositionParts or FlatParts."""


def _no_stamp(name: str) -> Error:
    return Error(
        f"A live event has no {name}: it is delivered before the job stamps it",
        remedy="Use its `position`, or identify it by kafka_topic, partition and offset, or leave out live=True",
    )


def _without_parts(event: tuple[object, ...]) -> tuple[object, ...]:
    """Return the fields to compare. The PositionParts depend on which stamps the reader had, so they are left out."""
    return (*event[:_PARTS], None, *event[_PARTS + 1 :]) if isinstance(event, LiveEvent) else tuple(event)


def parts_of(event: Event) -> PositionParts | None:
    """Return the PositionParts of a LiveEvent, if it has one."""
    parts: Any = event[_PARTS]
    return expanded(parts) if isinstance(parts, tuple) else None


class LiveEvent(Event):
    """An event that is delivered in its final order without waiting for its stamp.

    It has the attributes of an Event, except that `g`, `n` and `entries` raise Error, and `position` is a LivePosition.
    With `live=True` every event is a LiveEvent, even if its stamp happened to arrive first, so that no program depends
    on that race.
    """

    __slots__ = ()

    @classmethod
    def at(
        cls,
        record: Record,
        topic: str,
        tag: Tag | None,
        sequence: int,
        origin: Position | None,
        place: PositionParts | None = None,
    ) -> "LiveEvent":
        """Create the event for a Kafka record."""
        name, partition, offset, key, value, headers, time_ms, topic_id = record
        where = (topic, name, topic_id, partition, offset)
        return tuple.__new__(cls, (*where, key, value, headers, time_ms, None, None, place, tag, sequence, origin))

    @classmethod
    def without_stamp(cls, event: Event, sequence: int, place: PositionParts | None = None) -> "LiveEvent":
        """Create the event for a stamped one, with another delivery number."""
        return tuple.__new__(cls, (*tuple(event)[_RECORD], None, None, place, event.tag, sequence, event.origin))

    @property
    def is_stamped(self) -> bool:
        """False, because the event has no `g`, `n` or `entries`."""
        return False

    @property
    def g(self) -> NoReturn:
        """Raises Error."""
        raise _no_stamp("g")

    @property
    def n(self) -> NoReturn:
        """Raises Error."""
        raise _no_stamp("n")

    @property
    def entries(self) -> NoReturn:
        """Raises Error."""
        raise _no_stamp("entries")

    @property
    def position(self) -> LivePosition:  # type: ignore[override]
        """The position just after this event. Store it with your results to resume from there.

        Raises:
            Error: The reader has `max_wait_ms` or `max_buffered_events`, or the domain's name is too long.
        """
        parts: Any = self[_PARTS]
        if not isinstance(parts, tuple) or self.origin is None:
            raise Error(
                "This live event has no position: with max_wait_ms or max_buffered_events, an earlier event may still "
                "follow, and resuming here would skip it",
                remedy="Leave out both limits, or use the `position` of the Subscriber or Reader",
            )
        return position_at(parts, self.origin)

    def __eq__(self, other: object) -> bool:
        return _without_parts(self) == _without_parts(other) if isinstance(other, tuple) else NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(_without_parts(self))

    def _with_payload(self, deserializer: Callable[[Event], object]) -> Event:
        return TypedLiveEvent.of(self, deserializer)

    def __repr__(self) -> str:
        fields = (f"{name}={value!r}" for name, value in self._asdict().items() if name not in _STAMP_FIELDS)
        return f"{type(self).__name__}({', '.join(fields)})"


class TypedLiveEvent[P](LiveEvent, TypedEvent[P]):  # type: ignore[misc]
    """A LiveEvent with a `payload`, delivered by a Subscriber or Reader that has a deserializer."""


class LateLost(Lost):
    """A loss notice that comes after live events which follow it in the order."""

    place: PositionParts

    @property
    def position(self) -> LivePosition:  # type: ignore[override]
        """The position of the last live event. The notice's own would repeat those events."""
        assert self.origin is not None
        return self.place.position(self.origin)


class LivePart(NamedTuple):
    """Consecutive deliveries as columns. They are numbered from `first`, and those below `redelivered` are tagged."""

    events: EventColumns
    first: int
    redelivered: int
    positions: LivePositions | StampedPositions | None
    origin: Position | None

    def made(self, rows: range) -> Iterator[LiveEvent]:
        """Build some of the events."""
        fields = self.events[some := slice(rows.start, rows.stop)].fields()
        positions = repeat(None) if self.positions is None else self.positions.of(some, fields[_LOCATION])
        tags = chain(repeat("redelivered", self.redelivered - rows.start), repeat(None))
        rest = repeat(None), repeat(None), positions, tags, count(self.first + rows.start), repeat(self.origin)
        return map(tuple.__new__, repeat(LiveEvent), zip(*fields, *rest, strict=False))

    def batch(self, rows: range) -> "LiveBatch[Any]":
        """Return some of the events, at least one, as a batch."""
        return LiveBatch((), LazyEvents([(self, rows)]), self.origin)

    def texts(self, rows: range) -> list[str]:
        """Return `position_text` of some of the events."""
        positions = self.positions
        some = slice(rows.start, rows.stop)
        if positions is None or self.origin is None:
            return list(map(position_text, self.made(rows)))
        if isinstance(positions, StampedPositions):
            return stamped_texts(self.origin, positions.g[some])
        topics = [topic_ref(source.topic_id) for source in self.events[some].each_source()]
        spans = (positions.last_g[some] - positions.g).tolist()
        events = zip(positions.keys[some].tolist(), topics, spans, positions.checksums[some].tolist(), strict=True)
        return event_texts(
            self.origin.at(positions.g), positions.scope, positions.prefix, positions.earlier + rows.start, events
        )


def position_text(event: Event) -> str:
    """Return the text of an event's position. That of a live event whose stamp came first is a Position's."""
    kind = type(event)
    origin = event.origin
    parts = parts_of(event)
    if origin is None or not (kind is Event or (kind is LiveEvent and parts is not None and parts.window is None)):
        return str(event.position)
    return f"{origin.domain}/{origin.log}/{event.g if parts is None else parts.g}"


class LazyEvents(Sequence[Event]):
    """LiveEvents that are built when they are asked for: some rows, at least one, of each of several parts."""

    def __init__(self, parts: list[tuple[LivePart, range]]) -> None:
        self.parts = parts
        self._count = sum(len(rows) for _, rows in parts)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Event]:
        steps = (part.made(rows[at : at + _STEP]) for part, rows in self.parts for at in range(0, len(rows), _STEP))
        return chain.from_iterable(steps)

    def __getitem__(self, at: int | slice) -> Any:
        wanted = range(self._count)[at]
        found = []
        start, stop = (wanted, wanted + 1) if isinstance(wanted, int) else (wanted.start, wanted.stop)
        for part, rows in self.parts:
            if some := rows[max(0, start) : max(0, stop)]:
                found.append((part, some))
            start, stop = start - len(rows), stop - len(rows)
        return next(iter(LazyEvents(found))) if isinstance(wanted, int) else LazyEvents(found)

    def __reduce__(self) -> tuple[object, ...]:
        return list, (list(self),)  # a pickle holds only the events


class LiveBatch(RowBatch[Handed]):
    """An EventBatch of LiveEvents. Its `g` and `n` raise Error, and `to_arrow` leaves them out."""

    _is_stamped = False

    @property
    def _columns(self) -> list[EventColumns]:
        parts = self._events.parts if isinstance(self._events, LazyEvents) else []
        return [
            part.events if len(rows) == len(part.events) else part.events[rows.start : rows.stop]
            for part, rows in parts
        ]

    @property
    def sequence(self) -> int:
        """See EventBatch."""
        if not (isinstance(self._events, LazyEvents) and self._events):
            return super().sequence
        part, rows = self._events.parts[-1]
        return part.first + rows[-1]

    def position_texts(self) -> list[str]:
        """See EventBatch."""
        if not isinstance(self._events, LazyEvents):
            return list(map(position_text, self._events))
        return [text for part, rows in self._events.parts for text in part.texts(rows)]


def live_batch(lost: Sequence[Lost], pieces: Sequence[LivePart | Event], origin: Position | None) -> LiveBatch[Any]:
    """Return a batch of parts and single events. Without the latter, it stays in columns."""
    parts = [(piece, range(len(piece.events))) for piece in pieces if isinstance(piece, LivePart)]
    if len(parts) == len(pieces):
        return LiveBatch(tuple(lost), LazyEvents(parts), origin)
    each = (piece.made(range(len(piece.events))) if isinstance(piece, LivePart) else [piece] for piece in pieces)
    return LiveBatch(tuple(lost), list(chain.from_iterable(each)), origin)

"""The items that an application receives with `live=True`: LiveEvent, LateLost and LiveBatch."""

from collections.abc import Callable
from typing import NoReturn, TypeVar, cast

from totalorder.errors import Error
from totalorder.kafka.transport import Record
from totalorder.subscriber.batch import RowBatch
from totalorder.subscriber.delivery.effects import Tag
from totalorder.subscriber.event import Event, Handed, Lost, TypedEvent, with_payload as with_payload
from totalorder.subscriber.live.places import Place
from totalorder.subscriber.live_position import LivePosition
from totalorder.subscriber.position import Position

P = TypeVar("P")
_STAMP_FIELDS = ("n", "g", "entries")
_PLACE = Event._fields.index("entries")
"""The field in which a LiveEvent keeps its Place."""


def _no_stamp(name: str) -> Error:
    return Error(
        f"A live event has no {name}: it is delivered before the job stamps it",
        remedy="Use its `position`, or identify it by kafka_topic, partition and offset, or leave out live=True",
    )


def _without_place(event: tuple[object, ...]) -> tuple[object, ...]:
    """Return the fields to compare. The Place depends on which stamps the reader had, so it is left out."""
    return (*event[:_PLACE], None, *event[_PLACE + 1 :]) if isinstance(event, LiveEvent) else tuple(event)


def place_in(event: Event) -> Place | None:
    """Return the Place of a LiveEvent, if it has one."""
    place: object = event[_PLACE]
    return place if isinstance(place, Place) else None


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
        place: Place | None = None,
    ) -> "LiveEvent":
        """Create the event for a Kafka record."""
        name, partition, offset, key, value, headers, time_ms, topic_id = record
        where = (topic, name, topic_id, partition, offset)
        return tuple.__new__(cls, (*where, key, value, headers, time_ms, None, None, place, tag, sequence, origin))

    @classmethod
    def without_stamp(cls, event: Event, sequence: int, place: Place | None = None) -> "LiveEvent":
        """Create the event for a stamped one, with another delivery number."""
        return tuple.__new__(cls, (*event[:9], None, None, place, event.tag, sequence, event.origin))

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
        place = cast("Place | None", self[_PLACE])
        if place is None or self.origin is None:
            raise Error(
                "This live event has no position: with max_wait_ms or max_buffered_events, an earlier event may still "
                "follow, and resuming here would skip it",
                remedy="Leave out both limits, or use the `position` of the Subscriber or Reader",
            )
        return place.position(self.origin)

    def __eq__(self, other: object) -> bool:
        return _without_place(self) == _without_place(other) if isinstance(other, tuple) else NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(_without_place(self))

    def _with_payload(self, deserializer: Callable[[Event], object]) -> Event:
        return TypedLiveEvent.of(self, deserializer)

    def __repr__(self) -> str:
        fields = (f"{name}={value!r}" for name, value in self._asdict().items() if name not in _STAMP_FIELDS)
        return f"{type(self).__name__}({', '.join(fields)})"


class TypedLiveEvent(LiveEvent, TypedEvent[P]):  # type: ignore[misc]
    """A LiveEvent with a `payload`, delivered by a Subscriber or Reader that has a deserializer."""


class LateLost(Lost):
    """A loss notice that comes after live events which follow it in the order."""

    place: Place

    @property
    def position(self) -> LivePosition:  # type: ignore[override]
        """The position of the last live event. The notice's own would repeat those events."""
        assert self.origin is not None
        return self.place.position(self.origin)


class LiveBatch(RowBatch[Handed]):
    """An EventBatch of LiveEvents. Its `g` and `n` raise Error, and `to_arrow` leaves them out."""

    _is_stamped = False

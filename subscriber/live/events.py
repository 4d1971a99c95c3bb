"""The items that an application receives with `live=True`: LiveEvent and LiveBatch."""

from collections.abc import Callable
from typing import NoReturn, TypeVar

from totalorder.errors import Error
from totalorder.kafka.transport import Record
from totalorder.subscriber.batch import RowBatch
from totalorder.subscriber.delivery.effects import Tag
from totalorder.subscriber.event import Event, Handed, TypedEvent, with_payload as with_payload
from totalorder.subscriber.position import Position

P = TypeVar("P")
_STAMP_FIELDS = ("n", "g", "entries")


def _no_stamp(name: str) -> Error:
    return Error(
        f"A live event has no {name}: it is delivered before the job stamps it",
        remedy="Identify it by kafka_topic, partition and offset, or leave out live=True. The `position` of the "
        "Subscriber or Reader follows the stamps",
    )


class LiveEvent(Event):
    """An event that is delivered in its final order without waiting for its stamp.

    It has the attributes of an Event, except that `g`, `n`, `entries` and `position` raise Error. With `live=True`
    every event is a LiveEvent, even if its stamp happened to arrive first, so that no program depends on that race.
    """

    __slots__ = ()

    @classmethod
    def at(cls, record: Record, topic: str, tag: Tag | None, sequence: int, origin: Position | None) -> "LiveEvent":
        """Create the event for a Kafka record."""
        name, partition, offset, key, value, headers, time_ms, topic_id = record
        place = (topic, name, topic_id, partition, offset)
        return tuple.__new__(cls, (*place, key, value, headers, time_ms, None, None, None, tag, sequence, origin))

    @classmethod
    def without_stamp(cls, event: Event, sequence: int) -> "LiveEvent":
        """Create the event for a stamped one, with another delivery number."""
        return tuple.__new__(cls, (*event[:9], None, None, None, event.tag, sequence, event.origin))

    @property
    def is_stamped(self) -> bool:
        """False, because the event has no `g`, `n`, `entries` or `position`."""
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
    def position(self) -> NoReturn:
        """Raises Error."""
        raise _no_stamp("position")

    def _with_payload(self, deserializer: Callable[[Event], object]) -> Event:
        return TypedLiveEvent.of(self, deserializer)

    def __repr__(self) -> str:
        fields = (f"{name}={value!r}" for name, value in self._asdict().items() if name not in _STAMP_FIELDS)
        return f"{type(self).__name__}({', '.join(fields)})"


class TypedLiveEvent(LiveEvent, TypedEvent[P]):  # type: ignore[misc]
    """A LiveEvent with a `payload`, delivered by a Subscriber or Reader that has a deserializer."""


class LiveBatch(RowBatch[Handed]):
    """An EventBatch of LiveEvents. Its `g`, `n` and `position` raise Error, and `to_arrow` leaves out `g` and `n`."""

    _is_stamped = False

    def _last_position(self) -> NoReturn:
        raise _no_stamp("position")

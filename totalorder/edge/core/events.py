"""The values that an edge group delivers, and their limits."""

from dataclasses import dataclass
from typing import Literal, NamedTuple

MAX_VALUE_BYTES = 64 * 1024

Vector = dict[int, int]
"""Maps a source to a sequence number. It stands for all events of that source up to that number."""


class Place(NamedTuple):
    """An event's identity and its position in the group's order. Places compare as tuples.

    Attributes:
        time: The publisher's hybrid clock, in microseconds since 1970.
        source: The random 63-bit id of one run of the publishing member.
        sequence: The event's number in its source. A large event uses several numbers and has the last of them.
    """

    time: int
    source: int
    sequence: int

    def __str__(self) -> str:
        """Return a fixed-width text that sorts like the place."""
        return f"{self.time:019d}-{self.source:016x}-{self.sequence:012d}"

    @classmethod
    def parse(cls, text: str) -> "Place":
        """Return the place that `str()` turned into this text.

        Raises:
            ValueError: The text is not a place.
        """
        time, source, sequence = text.split("-")
        return cls(int(time), int(source, 16), int(sequence))


class StoredEvent(NamedTuple):
    """A complete event in the journal. It uses the sequence numbers from `first` to `place.sequence`."""

    place: Place
    topic: str
    value: bytes
    first: int


@dataclass(frozen=True, kw_only=True, slots=True)
class EdgeEvent:
    """An event that an edge group delivers.

    Attributes:
        place: The event's identity and its position in the order.
        topic: The topic that the publisher gave.
        value: The published bytes.
        late: This member had already delivered an event with a greater place.
        redelivered: This member may have delivered the event before it restarted.
        number: The position among this member's deliveries, which `ack` uses. It is 0 in a replay.
    """

    place: Place
    topic: str
    value: bytes
    late: bool = False
    redelivered: bool = False
    number: int = 0

    @property
    def tag(self) -> Literal["late", "redelivered"] | None:
        """A one-word summary of the two flags. It is "redelivered" if both are set."""
        return "redelivered" if self.redelivered else "late" if self.late else None


@dataclass(frozen=True, kw_only=True, slots=True)
class Missed:
    """Reports events that this member will never get, because every reachable journal has deleted them.

    Attributes:
        source: The source of the events.
        first: The first missing sequence number.
        last: The last missing sequence number.
        redelivered: This member may have delivered the report before it restarted.
        number: The position among this member's deliveries, which `ack` uses.
    """

    source: int
    first: int
    last: int
    redelivered: bool = False
    number: int = 0

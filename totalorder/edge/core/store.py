"""What the core keeps across restarts, and the interface of the journal that stores it."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple, Protocol

from totalorder.edge.core.events import Vector
from totalorder.edge.core.messages import Address, Entry, PlaceKey


@dataclass(slots=True)
class SourceState:
    """What a member knows about one source. All fields but the times are sequence numbers.

    Attributes:
        top: The last entry received without a gap, and `time` its time.
        complete: The last entry that ends an event.
        floor: The last deleted entry, and `floor_time` its time.
        delivered: The last entry that was queued for the application, or that precedes the join point.
        acked: The last entry that the application no longer needs.
        uplinked: The last entry that is known to be in Kafka.
    """

    source: int
    top: int = 0
    time: int = 0
    complete: int = 0
    floor: int = 0
    floor_time: int = 0
    delivered: int = 0
    acked: int = 0
    uplinked: int = 0


@dataclass(slots=True)
class MemberState:
    """What a member knows apart from its sources.

    Attributes:
        round: The number of rounds that the member has run, over all restarts.
        clock: The greatest time that it has seen.
        last: The place of the last event that it delivered in order.
        deliveries: The number of its last delivery.
        joined: It has a join point.
        uplink: The group has an uplink, so events must be kept until Kafka has them.
        addresses: Where its peers were.
    """

    round: int = 0
    clock: int = 0
    last: PlaceKey | None = None
    deliveries: int = 0
    joined: bool = False
    uplink: bool = False
    addresses: list[Address] = field(default_factory=list)


class Outcome(IntEnum):
    """How a range of a source was delivered."""

    IN_ORDER = 0
    LATE = 1
    MISSED = 2


class Delivery(NamedTuple):
    """An unacknowledged delivery of the entries from `first` to `last`."""

    number: int
    source: int
    first: int
    last: int
    outcome: int


class Store(Protocol):
    """A transactional store. Reads see earlier writes; a crash loses all writes since the last commit."""

    def load(self) -> tuple[MemberState, list[SourceState]]:
        """Return the state of the last commit."""

    def commit(self, member: MemberState, sources: Iterable[SourceState]) -> None:
        """Make these states and all earlier writes durable."""

    def add_entry(self, entry: Entry, arrived: int) -> None:
        """Store an entry and the round in which it arrived."""

    def entries(self, source: int, after: int, last: int) -> list[tuple[Entry, int]]:
        """Return the entries in this range of sequence numbers, in order, each with its round of arrival."""

    def delete_entries(self, source: int, after: int, last: int) -> None:
        """Delete the entries in this range of sequence numbers."""

    def add_delivery(self, delivery: Delivery) -> None:
        """Store a delivery."""

    def deliveries(self, after: int, limit: int) -> list[Delivery]:
        """Return the first deliveries with a number greater than `after`."""

    def delivered_vector(self, number: int) -> Vector:
        """Return the last sequence number of each source among the deliveries up to this number."""

    def delete_deliveries(self, number: int) -> None:
        """Delete the deliveries up to this number."""

    def used_bytes(self) -> int:
        """Return the size of what is stored."""

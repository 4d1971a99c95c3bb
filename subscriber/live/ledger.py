"""Matches live deliveries with their stamps, and acknowledgements with the stamped session's delivery numbers."""

from collections import deque
from itertools import repeat
from typing import Any, NamedTuple
from zlib import crc32

from totalorder.errors import LimitExceeded
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.delivery.ack_tracker import MAX_UNACKNOWLEDGED
from totalorder.subscriber.event import Event, Lost


class Unconfirmed(NamedTuple):
    """An event that was delivered live. `sequence` is the delivery number that the application saw."""

    sequence: int
    source: Source
    offset: int
    crc: int


class Confirmed(NamedTuple):
    """A delivery whose stamp has arrived. `stamped_sequence` is its number in the stamped session."""

    sequence: int
    stamped_sequence: int
    g: int
    n: int


def place_of(item: Event | Lost) -> tuple[Source, int] | None:
    """Return the partition and offset of a stamped event, even a deleted one. Other losses have none."""
    source = Source(item.kafka_topic, item.topic_id, item.partition)
    if isinstance(item, Event):
        return source, item.offset
    return None if item.n is None else (source, item.first_offset)


class Ledger:
    """Numbers the application's deliveries, and tracks which of them are confirmed and acknowledged.

    The stamped session has its own numbers. The two differ once an event was delivered live but never stamped. Without
    `has_acks`, a delivery is forgotten when it is confirmed.
    """

    def __init__(self, *, has_acks: bool) -> None:
        self.last_delivered = 0
        """The number of the last delivery to the application."""
        self.acknowledged = 0
        self.acknowledged_g = 0
        """The g of the last delivery that `take_acknowledged` has covered."""
        self.unconfirmed: deque[Unconfirmed] = deque()
        """The live deliveries that await their stamps, in the order in which those must come."""
        self.late: dict[tuple[Source, int], int] = {}
        """The same for late events, whose stamps may come anywhere: the delivery number by partition and offset."""
        self._has_acks = has_acks
        self._confirmed: deque[Confirmed] = deque()
        """The confirmed deliveries whose acknowledgements have not been passed on, in the order of their stamps."""

    @property
    def pending(self) -> int:
        """The number of deliveries that await their stamps."""
        return len(self.unconfirmed) + len(self.late)

    @property
    def room(self) -> int:
        """The number of deliveries that may follow without an acknowledgement."""
        return MAX_UNACKNOWLEDGED - (self.last_delivered - self.acknowledged if self._has_acks else 0)

    def deliver_late(self, source: Source, offset: int) -> int:
        """Record a live delivery after its turn, and return its number."""
        self.late[source, offset] = self._next()
        return self.last_delivered

    def deliver_live(self, source: Source, offset: int, value: bytes | None) -> int:
        """Record a live delivery and return its number."""
        self.unconfirmed.append(Unconfirmed(self._next(), source, offset, crc32(value or b"")))
        return self.last_delivered

    def deliver_stamped(self, item: Event | Lost) -> int:
        """Record that an item of the stamped session goes to the application, and return its number."""
        self._keep(self._next(), item)
        return self.last_delivered

    def deliver_block(self, block: EventBatch[Any]) -> range:
        """Do the same for a batch without losses, which has at most `room` events. Return their numbers."""
        numbers = range(self.last_delivered + 1, self.last_delivered + 1 + len(block))
        self.last_delivered += len(block)
        if self._has_acks:
            stamped = range(block.sequence - len(block) + 1, block.sequence + 1)
            rows = zip(numbers, stamped, block.g.tolist(), block.n.tolist(), strict=True)
            self._confirmed.extend(map(tuple.__new__, repeat(Confirmed), rows))
        return numbers

    def is_next(self, item: Event | Lost) -> bool:
        """Return whether a stamped item is the oldest unconfirmed delivery."""
        head = self.unconfirmed[0]
        if isinstance(item, Lost):
            return place_of(item) == (head.source, head.offset)
        is_same = item.offset == head.offset and (item.kafka_topic, item.topic_id, item.partition) == head.source
        return is_same and crc32(item.value or b"") == head.crc

    def confirm(self, item: Event | Lost) -> None:
        """Confirm the oldest unconfirmed delivery with its stamp."""
        self._keep(self.unconfirmed.popleft().sequence, item)

    def confirm_late(self, at: tuple[Source, int], item: Event | Lost) -> None:
        """Confirm a late delivery with its stamp."""
        self._keep(self.late.pop(at), item)

    def acknowledge(self, sequence: int) -> None:
        """Acknowledge everything up to the application's delivery number `sequence`."""
        self.acknowledged = max(self.acknowledged, sequence)

    def take_acknowledged(self) -> int:
        """Return the stamped session's number through which everything is newly acknowledged, or 0."""
        through = 0
        while self._confirmed and self._confirmed[0].sequence <= self.acknowledged:
            _, through, self.acknowledged_g, _ = self._confirmed.popleft()
        return through

    def stamp_of(self, sequence: int) -> Confirmed | None:
        """Return the stamp of an unacknowledged delivery, if it has arrived."""
        return next((stamp for stamp in reversed(self._confirmed) if stamp.sequence == sequence), None)

    def _next(self) -> int:
        if self.room <= 0:
            raise LimitExceeded(
                f"Too many unacknowledged events: {self.last_delivered - self.acknowledged} were delivered and not "
                "acknowledged",
                remedy="Call ack() as you process events",
            )
        self.last_delivered += 1
        return self.last_delivered

    def _keep(self, sequence: int, item: Event | Lost) -> None:
        if self._has_acks:
            self._confirmed.append(Confirmed(sequence, item.sequence, item.g, item.n or 0))

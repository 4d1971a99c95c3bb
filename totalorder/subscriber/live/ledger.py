"""Matches live deliveries with their stamps, and acknowledgements with the stamped session's delivery numbers."""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from totalorder.errors import LimitExceeded
from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.ack_tracker import MAX_UNACKNOWLEDGED
from totalorder.subscriber.delivery.columns import EventPlaces
from totalorder.subscriber.delivery.effects import Deliveries, Tag
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.live.unconfirmed import Rows, Unconfirmed

if TYPE_CHECKING:  # A Reader would load the encoder of receipts.
    from totalorder.subscriber.receipts.log import ReceiptLog

Confirmed = tuple[Sequence[int], int, Sequence[int] | Ints, Sequence[int] | Ints]
"""Deliveries with stamps: their ascending numbers, the first one's number in the stamped session, their g and n."""


class RecordAt(NamedTuple):
    """Where an event's record is."""

    source: Source
    offset: int


def record_of(item: Event | Lost) -> RecordAt | None:
    """Return the partition and offset of a stamped event, even a deleted one. Other losses have none."""
    source = Source(item.kafka_topic, item.topic_id, item.partition)
    if isinstance(item, Event):
        return RecordAt(source, item.offset)
    return None if item.n is None else RecordAt(source, item.first_offset)


class Ledger:
    """Numbers the application's deliveries, and tracks which of them are confirmed and acknowledged.

    The stamped session has its own numbers. The two differ once an event was delivered live but never stamped. Without
    `has_acks`, a delivery is forgotten when it is confirmed. Each stamped item must be recorded here right after the
    stamped session has noted it in `receipts`, which then learn what the application got.
    """

    def __init__(self, *, has_acks: bool, max_unconfirmed: int | None, receipts: "ReceiptLog | None" = None) -> None:
        self._receipts = receipts
        if receipts is not None:
            receipts.live = self

        self.last_delivered = 0
        """The number of the last delivery to the application."""
        self.delivered_live = 0
        """The number of events that were delivered before their stamps."""
        self.acknowledged = 0
        self.acknowledged_g = 0
        """The g of the last delivery that `take_acknowledged` has covered."""

        self.unconfirmed = Unconfirmed(max_unconfirmed)
        self.late: dict[tuple[Source, int], int] = {}
        """The unconfirmed late events, whose stamps may come anywhere: the delivery number by partition and offset."""
        self._has_acks = has_acks
        self._confirmed: deque[Confirmed] = deque()
        """The confirmed deliveries whose acknowledgements have not been passed on, in the order of their stamps."""

    @property
    def pending(self) -> int:
        """The number of deliveries that await their stamps."""
        return self.unconfirmed.count + len(self.late)

    @property
    def room(self) -> int:
        """The number of deliveries that may follow without an acknowledgement."""
        return MAX_UNACKNOWLEDGED - (self.last_delivered - self.acknowledged if self._has_acks else 0)

    @property
    def acknowledged_unconfirmed(self) -> int:
        """The number of acknowledged deliveries that await their stamps, or 0 if other items lie between them."""
        queue = self.unconfirmed
        if not queue or self.last_delivered - queue.head.sequence >= queue.count:
            return 0
        return max(0, queue.count - (self.last_delivered - self.acknowledged))

    def deliver_late(self, source: Source, offset: int) -> int:
        """Record a live delivery after its turn, and return its number."""
        self.late[source, offset] = self._next()
        self.delivered_live += 1
        return self.last_delivered

    def deliver_live(self, source: Source, offset: int, crc: int) -> int:
        """Record a live delivery and return its number."""
        self.unconfirmed.append(self._next(), source, offset, crc)
        self.delivered_live += 1
        return self.last_delivered

    def deliver_run(self, rows: Rows) -> int:
        """Do the same for at most `room` events, and return the first one's number."""
        first = self._next_numbers(len(rows))[0]
        self.delivered_live += len(rows)
        self.unconfirmed.extend(first, rows)
        return first

    def note_tag(self, first: int, tag: Tag | None) -> None:
        """Record the tag of the live deliveries from this one on."""
        if self._receipts is not None:
            self._receipts.journal.note_tag(first, is_redelivered=tag == "redelivered")

    def deliver_stamped(self, item: Event | Lost, *, is_late: bool) -> int:
        """Record that an item of the stamped session goes to the application, and return its number."""
        self._keep(self._next(), item)
        self._restate(self.last_delivered, None, is_late=is_late or (isinstance(item, Lost) and bool(self.unconfirmed)))
        return self.last_delivered

    def deliver_block(self, block: Deliveries) -> int:
        """Do the same for at most `room` events, and return the first one's number."""
        self._keep_block(numbers := self._next_numbers(len(block)), block)
        self._restate(numbers[0], None)
        return numbers[0]

    def confirm(self, item: Event | Lost) -> None:
        """Confirm the oldest unconfirmed delivery with its stamp."""
        self._keep(self._take_unconfirmed(1)[0], item)

    def confirm_block(self, block: Deliveries) -> None:
        """Confirm the oldest unconfirmed deliveries with their stamps."""
        self._keep_block(self._take_unconfirmed(len(block)), block)

    def confirm_late(self, at: tuple[Source, int], item: Event | Lost) -> None:
        """Confirm a late delivery with its stamp."""
        self._keep(sequence := self.late.pop(at), item)
        self._restate(sequence, EventPlaces(np.zeros(1, np.int64), np.array([at[1]]), [at[0]]), is_late=True)

    def _take_unconfirmed(self, count: int) -> range:
        if self._receipts is not None:
            self._restate(self.unconfirmed.head.sequence, self.unconfirmed.places(count))
        return self.unconfirmed.take(count)

    def _restate(self, first: int, delivered_live: EventPlaces | None, *, is_late: bool = False) -> None:
        if self._receipts is not None:
            self._receipts.restate(first, records=delivered_live, is_out_of_order=is_late)

    def acknowledge(self, sequence: int) -> None:
        """Acknowledge everything up to the application's delivery number `sequence`."""
        self.acknowledged = max(self.acknowledged, sequence)

    def take_acknowledged(self) -> int:
        """Return the stamped session's number through which everything is newly acknowledged, or 0."""
        through = 0
        while self._confirmed and (count := bisect_right(self._confirmed[0][0], self.acknowledged)):
            numbers, first, g, n = self._confirmed.popleft()
            through = first + count - 1
            self.acknowledged_g = int(g[count - 1])
            if count < len(numbers):
                self._confirmed.appendleft((numbers[count:], first + count, g[count:], n[count:]))
        return through

    def stamp_of(self, sequence: int) -> tuple[int, int] | None:
        """Return the g and n of an unacknowledged delivery, if they have arrived."""
        for numbers, _, g, n in reversed(self._confirmed):
            if numbers[at := bisect_right(numbers, sequence) - 1] == sequence:
                return int(g[at]), int(n[at])
        return None

    def _next_numbers(self, count: int) -> range:
        assert count <= self.room, "a run exceeds the limit of unacknowledged events"
        self.last_delivered += count
        return range(self.last_delivered - count + 1, self.last_delivered + 1)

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
            self._confirmed.append(((sequence,), item.sequence, (item.g,), (item.n or 0,)))

    def _keep_block(self, numbers: Sequence[int], block: Deliveries) -> None:
        if self._has_acks:
            self._confirmed.append((numbers, block.first, block.rows.g, block.rows.n))

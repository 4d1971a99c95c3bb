"""Matches live deliveries with their stamps, and acknowledgements with the stamped session's delivery numbers."""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from operator import eq
from typing import NamedTuple
from zlib import crc32

import numpy as np

from totalorder.errors import LimitExceeded
from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.ack_tracker import MAX_UNACKNOWLEDGED
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.delivery.effects import Deliveries
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.live_position import fold, fold_all


class Head(NamedTuple):
    """The oldest unconfirmed delivery. `sequence` is the delivery number that the application saw."""

    sequence: int
    source: Source
    offset: int
    crc: int


class Unconfirmed:
    """The live deliveries that await their stamps, in the order in which those must come. Each list is a column."""

    def __init__(self) -> None:
        self.sequences: list[int] = []
        self._sources: list[Source] = []
        self._offsets: list[int] = []
        self._crcs: list[int] = []
        self.checksums = [0]
        """The `fold` of all live deliveries before the first of these, and then that through each of these."""

    def __len__(self) -> int:
        return len(self.sequences)

    @property
    def head(self) -> Head:
        """The oldest delivery."""
        return Head(self.sequences[0], self._sources[0], self._offsets[0], self._crcs[0])

    def append(self, sequence: int, source: Source, offset: int, crc: int) -> None:
        """Add one delivery."""
        self.sequences.append(sequence)
        self._sources.append(source)
        self._offsets.append(offset)
        self._crcs.append(crc)
        self.checksums.append(fold(self.checksums[-1], topic_ref(source.topic_id), source.partition, offset, crc))

    def extend(self, sequences: range, events: EventColumns) -> None:
        """Add a run."""
        offsets, crcs = events.records.offsets, events.records.crcs
        self.sequences += sequences
        self._sources += events.each_source()
        self._offsets += offsets.tolist()
        self._crcs += crcs.tolist()
        terms = [fold(0, topic_ref(source.topic_id), source.partition, 0, 0) for source in events.sources]
        self.checksums += fold_all(self.checksums[-1], np.array(terms)[events.source], offsets, crcs)

    def count_equal(self, events: EventColumns) -> int:
        """Return how many of the first events are the oldest deliveries. They must not be more than those."""
        if events.records.first_offset != self._offsets[0]:
            return 0
        theirs = [events.each_source(), events.records.offsets.tolist(), events.records.crcs.tolist()]
        ours = [column[: len(events)] for column in (self._sources, self._offsets, self._crcs)]
        if ours == theirs:
            return len(events)
        return list(map(eq, zip(*ours, strict=True), zip(*theirs, strict=True))).index(False)

    def take(self, count: int) -> list[int]:
        """Remove the oldest deliveries, and return their numbers."""
        taken = self.sequences[:count]
        for column in (self.sequences, self._sources, self._offsets, self._crcs, self.checksums):
            del column[:count]
        return taken


Confirmed = tuple[Sequence[int], int, Sequence[int] | Ints, Sequence[int] | Ints]
"""Deliveries with stamps: their ascending numbers, the first one's number in the stamped session, their g and n."""


def record_of(item: Event | Lost) -> tuple[Source, int] | None:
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
        self.unconfirmed = Unconfirmed()
        self.late: dict[tuple[Source, int], int] = {}
        """The unconfirmed late events, whose stamps may come anywhere: the delivery number by partition and offset."""
        self._has_acks = has_acks
        self._confirmed: deque[Confirmed] = deque()
        """The confirmed deliveries whose acknowledgements have not been passed on, in the order of their stamps."""

    @property
    def pending(self) -> int:
        """The number of deliveries that await their stamps."""
        return len(self.unconfirmed.sequences) + len(self.late)

    @property
    def room(self) -> int:
        """The number of deliveries that may follow without an acknowledgement."""
        return MAX_UNACKNOWLEDGED - (self.last_delivered - self.acknowledged if self._has_acks else 0)

    def deliver_late(self, source: Source, offset: int) -> int:
        """Record a live delivery after its turn, and return its number."""
        self.late[source, offset] = self._next()
        return self.last_delivered

    def deliver_live(self, source: Source, offset: int, crc: int) -> int:
        """Record a live delivery and return its number."""
        self.unconfirmed.append(self._next(), source, offset, crc)
        return self.last_delivered

    def deliver_run(self, events: EventColumns) -> int:
        """Do the same for at most `room` events, and return the first one's number."""
        self.unconfirmed.extend(numbers := self._next_numbers(len(events)), events)
        return numbers[0]

    def deliver_stamped(self, item: Event | Lost) -> int:
        """Record that an item of the stamped session goes to the application, and return its number."""
        self._keep(self._next(), item)
        return self.last_delivered

    def deliver_block(self, block: Deliveries) -> int:
        """Do the same for at most `room` events, and return the first one's number."""
        self._keep_block(numbers := self._next_numbers(len(block)), block)
        return numbers[0]

    def is_next(self, item: Event | Lost) -> bool:
        """Return whether a stamped item is the oldest unconfirmed delivery."""
        head = self.unconfirmed.head
        if isinstance(item, Lost):
            return record_of(item) == (head.source, head.offset)
        is_same = item.offset == head.offset and (item.kafka_topic, item.topic_id, item.partition) == head.source
        return is_same and crc32(item.value or b"") == head.crc

    def confirm(self, item: Event | Lost) -> None:
        """Confirm the oldest unconfirmed delivery with its stamp."""
        self._keep(self.unconfirmed.take(1)[0], item)

    def confirm_block(self, block: Deliveries) -> None:
        """Confirm the oldest unconfirmed deliveries with their stamps."""
        self._keep_block(self.unconfirmed.take(len(block)), block)

    def confirm_late(self, at: tuple[Source, int], item: Event | Lost) -> None:
        """Confirm a late delivery with its stamp."""
        self._keep(self.late.pop(at), item)

    def acknowledge(self, sequence: int) -> None:
        """Acknowledge everything up to the application's delivery number `sequence`."""
        self.acknowledged = max(self.acknowledged, sequence)

    def take_acknowledged(self) -> int:
        """Return the stamped session's number through which everything is newly acknowledged, or 0."""
        through = 0
        while self._confirmed and (count := bisect_right(self._confirmed[0][0], self.acknowledged)):
            numbers, first, g, n = self._confirmed.popleft()
            through, self.acknowledged_g = first + count - 1, int(g[count - 1])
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

"""`PreparedEvents`: lets the application take a stamped block in small steps, and keeps the books only once."""

from collections.abc import Iterator
from typing import Any

from totalorder.kafka.block import Ints
from totalorder.subscriber.event import Event
from totalorder.subscriber.live.events import LazyEvents, LiveBatch, LivePart
from totalorder.subscriber.live.output.deliverer import Deliverer


class PreparedEvents:
    """Builds events that are still in the stamped session's ready queue, and records the taken ones as a block.

    The session reaches the deliverer, and with it the stamped session, only through `deliverer`, which first records
    them. So receipts and positions cover exactly what the application has received. The other properties count the
    taken events without recording them, because metrics may be read in another thread.
    """

    __slots__ = ("_allowed", "_deliverer", "_events", "_g", "_numbers", "_part", "_shift", "_stamps", "taken")

    _part: LivePart
    _stamps: Ints
    """The prepared events, and the g of each."""

    def __init__(self, deliverer: Deliverer) -> None:
        self._deliverer = deliverer
        self._events: Iterator[tuple[Event, int]] | None = None
        """Each remaining event with its g, once `take` has needed them."""
        self._numbers, self._shift = range(0), 0
        """The delivery numbers of those that are not recorded, and by how much the stamped session's are higher."""
        self._g = 0
        self._allowed = self.taken = 0

    @property
    def deliverer(self) -> Deliverer:
        """The deliverer, with every taken event recorded. No more can be taken before the next `prepare`."""
        if self._allowed:
            taken = self.taken
            self._allowed = self.taken = 0
            self._numbers = self._numbers[taken:]
            if taken:
                self._deliverer.record_taken(taken)
        return self._deliverer

    @property
    def available(self) -> int:
        """See Deliverer."""
        return self._deliverer.available - self.taken

    @property
    def delivered_g(self) -> int:
        """The greatest g that is known to be delivered."""
        return max(self._deliverer.stamped.delivered_g, self._g)

    def prepare(self) -> None:
        """Allow `take` and `take_batch` for the next stamped events that need no checks."""
        deliverer = self.deliverer
        if (block := deliverer.next_plain_block()) is None:
            return
        first = deliverer.ledger.last_delivered + 1
        if not (self._numbers and first == self._numbers.start == block.first - self._shift):
            if deliverer.is_overtaken(block):
                return
            block = deliverer.with_keys(block)
            self._part, self._stamps, self._events = deliverer.part_of(block, first), block.rows.g, None
            self._numbers, self._shift = range(first, first + len(block)), block.first - first
        self._allowed = min(deliverer.count_free(block), len(self._numbers))

    def take(self) -> Event | None:
        """Return the next event, if it is allowed."""
        if self.taken >= self._allowed:
            return None
        if self._events is None:
            rows = self._rows_left()
            self._events = zip(LazyEvents([(self._part, rows)]), self._stamps[rows.start :].tolist(), strict=True)
        event, self._g = next(self._events)
        self.taken += 1
        return event

    def take_batch(self, count: int) -> LiveBatch[Any] | None:
        """Return exactly `count` events, if so many are allowed."""
        if self.taken + count > self._allowed:
            return None
        rows = self._rows_left()[:count]
        self._events, self._g = None, self._stamps.item(rows[-1])
        self.taken += count
        return LiveBatch((), LazyEvents([(self._part, rows)]), self._part.origin)

    def _rows_left(self) -> range:
        return range(self._numbers.start + self.taken - self._part.first, len(self._stamps))

    def discard(self) -> None:
        """Build the remaining events again at the next `prepare`."""
        self._numbers = range(0)

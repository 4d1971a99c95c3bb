"""`PreparedEvents`: the next stamped events as LiveEvents, for an application that takes one at a time."""

from collections.abc import Iterator

from totalorder.subscriber.event import Event
from totalorder.subscriber.live.events import LazyEvents
from totalorder.subscriber.live.output.deliverer import Deliverer


class PreparedEvents:
    """Builds events that are still in the stamped session's ready queue, and records the taken ones as a block.

    The session reaches the deliverer, and with it the stamped session, only through `deliverer`, which first records
    them. So receipts and positions cover exactly what the application has received. The other properties count the
    taken events without recording them, because metrics may be read in another thread.
    """

    __slots__ = ("_allowed", "_deliverer", "_events", "_g", "_numbers", "_shift", "taken")

    def __init__(self, deliverer: Deliverer) -> None:
        self._deliverer = deliverer
        self._events: Iterator[tuple[Event, int]] = iter(())
        """Each event with its g."""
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
        """Allow `take` for the next stamped events that need no checks."""
        deliverer = self.deliverer
        if (block := deliverer.next_plain_block()) is None:
            return
        first = deliverer.ledger.last_delivered + 1
        if not (self._numbers and first == self._numbers.start == block.first - self._shift):
            if deliverer.is_overtaken(block):
                return
            block = deliverer.with_keys(block)
            events = LazyEvents([(deliverer.part_of(block, first), range(len(block)))])
            self._events = zip(events, block.rows.g.tolist(), strict=True)
            self._numbers, self._shift = range(first, first + len(block)), block.first - first
        self._allowed = min(deliverer.count_free(block), len(self._numbers))

    def take(self) -> Event | None:
        """Return the next event, if it is allowed."""
        if self.taken >= self._allowed:
            return None
        event, self._g = next(self._events)
        self.taken += 1
        return event

    def discard(self) -> None:
        """Build the remaining events again at the next `prepare`."""
        self._numbers = range(0)

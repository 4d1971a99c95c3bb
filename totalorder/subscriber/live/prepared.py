"""`PreparedEvents`: the next stamped events as LiveEvents, for an application that takes one at a time."""

from collections.abc import Iterator

from totalorder.subscriber.delivery.effects import Deliveries
from totalorder.subscriber.event import Event
from totalorder.subscriber.live.events import LazyEvents, LivePart


class PreparedEvents:
    """Events that are still in the stamped session's ready queue. Building them delivers nothing.

    The session takes up to `allowed` of them from `events`, and counts them in `taken`. It records those as one block
    before it does anything else, so receipts and positions cover exactly what the application has received.
    """

    __slots__ = ("_end", "_next", "_shift", "allowed", "events", "g", "taken")

    def __init__(self) -> None:
        self.events: Iterator[tuple[Event, int]] = iter(())
        """Each event with its g."""
        self.g = 0
        """The g of the last event that was taken."""
        self.allowed = self.taken = self._next = self._end = self._shift = 0

    def fill(self, block: Deliveries, part: LivePart) -> None:
        """Replace the events with those of a block, which `part` holds in their live form."""
        self.events = zip(LazyEvents([(part, range(len(block)))]), block.rows.g.tolist(), strict=True)
        self._next, self._end, self._shift = part.first, part.first + len(block), block.first - part.first

    def count_from(self, block: Deliveries, sequence: int) -> int:
        """Return the number of events that are left, or 0 unless the next starts this block and has this number."""
        return self._end - sequence if sequence == self._next == block.first - self._shift else 0

    def stop(self) -> int:
        """Allow no more, and return how many were taken."""
        taken, self.taken, self.allowed = self.taken, 0, 0
        self._next += taken
        return taken

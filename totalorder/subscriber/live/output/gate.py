"""`Gate`: whether the live machine's events may go to the application, how far, and with which tag."""

from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.subscriber.delivery.effects import Tag
from totalorder.subscriber.delivery.event_partition import MissingEvent
from totalorder.subscriber.live.feed import LiveFeed
from totalorder.subscriber.live.ledger import Ledger
from totalorder.subscriber.live.ordering.machine import LiveMachine
from totalorder.subscriber.live.ordering.obstacles import Obstacle


class Gate:
    """The conditions that apply to every reader. With `has_end`, it is always closed.

    Attributes:
        from_g: Live delivery needs landmarks from this position or a later one.
        unnamed: The next stamped event, if it lies in a Kafka topic that `kafka_topics` leaves out.
    """

    def __init__(self, machine: LiveMachine, feed: LiveFeed, ledger: Ledger, *, has_end: bool = False) -> None:
        self._queue = machine.queue
        self._feed = feed
        self._ledger = ledger
        self._has_end = has_end
        self.from_g = 0
        self.unnamed: MissingEvent | None = None
        self._restarts = 0
        """The feed's restarts when all deliveries were last confirmed. A restarted machine would repeat the others."""

    def obstacle(self) -> Obstacle | None:
        """Return what rules out live delivery for now, if anything."""
        if self._has_end:
            return Obstacle.END
        if self.unnamed is not None:
            return Obstacle.UNNAMED_TOPIC
        if not (unconfirmed := self._ledger.pending):
            self._restarts = self._feed.restarts
        if self._restarts != self._feed.restarts or self._queue.landmarks_g < self.from_g:
            return Obstacle.LOST_PLACE
        if unconfirmed >= self._ledger.unconfirmed.limit:
            return Obstacle.UNCONFIRMED
        return Obstacle.SUBSCRIPTION if self._is_suspended() else None

    def _is_suspended(self) -> bool:
        """Return whether the subscription's state rules out live delivery."""
        return False

    def reserve(self) -> bool:
        """Return whether the machine's next events are reserved, after writing a reservation if necessary."""
        return True

    def is_next_free(self) -> bool:
        """Return whether the next item of either side can be delivered without a request or a callback."""
        return True

    def g_limit(self) -> int:
        """Return the g up to which events may be delivered without another reservation."""
        return MAX_COUNT

    def stamped_g_limit(self) -> int:
        """Return the g up to which stamped events need neither a reservation nor a callback."""
        return MAX_COUNT

    def tag(self) -> Tag | None:
        """Return the tag of the next live event."""
        return None

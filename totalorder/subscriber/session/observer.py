"""The interface through which live delivery follows a stamped session."""

from totalorder.sequencer.wire.control import Answer
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.subscriber.delivery.effects import DeliverCompacted


class Observer:
    """Sees a session's responses and stamps before its machine does. This base class ignores them."""

    def take_answer(self, answer: Answer, /) -> None:
        """Note a record of the grants topic."""

    def take_stamps(self, batch: StampedBatch, /) -> None:
        """Note a batch of any stamps partition."""

    def take_compacted(self, skipped: DeliverCompacted, /) -> None:
        """Note stamped events that a subscription skips because compaction has removed them."""

    def started(self) -> None:
        """Note that the session knows where it starts. An error fails the start."""

    def may_request(self) -> bool:
        """Return whether a pattern may request other topics now."""
        return True

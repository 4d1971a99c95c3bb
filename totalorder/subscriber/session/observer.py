"""The interface through which live delivery follows a stamped session."""

from collections.abc import Mapping

from totalorder.sequencer.wire.control import Answer, Grant
from totalorder.sequencer.wire.position import Ahead
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.subscriber.delivery.effects import Deliveries
from totalorder.subscriber.delivery.waits import Wait


class Observer:
    """Sees a session's responses and stamps before its machine does. This base class ignores them."""

    def take_answer(self, answer: Answer, /) -> None:
        """Note a record of the grants topic."""

    def take_stamps(self, batch: StampedBatch, /) -> None:
        """Note a batch of any stamps partition."""

    def newly_delivered(self) -> Mapping[Source, int]:
        """Return the offset after the last live delivery in each partition that has had one since the last call."""
        return {}

    def is_paused(self) -> bool:
        """Return whether the session should stop reading events."""
        return False

    def waits(self) -> list[Wait]:
        """Return the wait for the stamp of the oldest live delivery, if it has none."""
        return []

    def started(self) -> None:
        """Note that the session knows where it starts. An error fails the start."""

    def predicted(self, base: Grant, /) -> None:
        """Note that the session starts before its grant, with the topics of this one."""

    def take_done(self, block: Deliveries, /) -> None:
        """Note stamped events that the session has dropped, because a previous process has finished them."""

    def replay(self, done: Ahead, /) -> None:
        """Pass the unstamped events that a previous process has finished. An error fails the start."""

    def acknowledged_ahead(self) -> Ahead | None:
        """Return the acknowledged progress beyond the stamps, if it is to be saved."""
        return None

    def finished_offsets(self) -> Mapping[Source, int] | None:
        """Return offsets below which the application has finished its events, or None unless delivery is live."""
        return None

    def may_request(self) -> bool:
        """Return whether a pattern may request other topics now."""
        return True

"""The point of the order that delivery has reached."""

from totalorder.sequencer.wire.position import AcknowledgedProgress
from totalorder.subscriber.delivery.order import Line, Order, Pool
from totalorder.subscriber.delivery.topic_set_change import TopicSetChange


class OrderCursor:
    """The g and the clock after the last delivery, loss or set change, and the pending rows after that point."""

    def __init__(self) -> None:
        self.g = 0
        self.clock: dict[int, int] = {}
        self.order: Order = Line({})

    def begin(self, position: AcknowledgedProgress) -> None:
        """Start at a position, with no pending rows."""
        self.g = position.g
        self.clock = dict(position.clock)
        self.order = Line(self.clock) if position.min_subscriptions == 1 else Pool(self.clock)

    def admit(self, topic: int, clock: int) -> None:
        """Add a topic that matches the pattern of the active set."""
        assert isinstance(self.order, Line), "a pattern adds topics before their grant only with m = 1"
        self.clock[topic] = clock
        self.order.admit(topic, clock)

    def switch(self, switch: TopicSetChange) -> None:
        """Move past a set change."""
        self.g = max(self.g, switch.g)
        self.clock = {topic: switch.clock[topic] for topic in switch.topics}
        self.order.switch(self.clock)

    def drop(self) -> None:
        """Discard the pending rows."""
        self.order = Line({})

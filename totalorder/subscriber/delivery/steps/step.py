"""The base class of the steps, and the state that they share."""

from collections.abc import Callable
from typing import NamedTuple

from totalorder.errors import Contradiction
from totalorder.subscriber.delivery.ack_tracker import AckTracker
from totalorder.subscriber.delivery.effects import Effect
from totalorder.subscriber.delivery.events import SubscriptionBuffers
from totalorder.subscriber.delivery.stamps import Stamps
from totalorder.subscriber.delivery.steps.cursor import OrderCursor
from totalorder.subscriber.delivery.steps.lifecycle import Lifecycle
from totalorder.subscriber.delivery.topic_sets import TopicSets


class Components(NamedTuple):
    """The parts of one machine. None of them is replaced during its life."""

    sets: TopicSets
    stamps: Stamps
    events: SubscriptionBuffers
    acked: AckTracker
    cursor: OrderCursor
    life: Lifecycle
    effects: list[Effect]
    contradicts: Callable[[str], Contradiction]


class Step:
    """Works on the components of one machine."""

    def __init__(self, components: Components) -> None:
        self._sets = components.sets
        self._stamps = components.stamps
        self._events = components.events
        self._acked = components.acked
        self._cursor = components.cursor
        self._life = components.life
        self._effects = components.effects
        self._contradicts = components.contradicts

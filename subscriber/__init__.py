"""The subscriber library: events of any topics, handed out in the one order that all subscribers share.

    with Subscriber(["orders", "payments"], id="billing", domain="shop") as subscriber:
        for event in subscriber:
            handle(event)
            subscriber.ack(event)

`Subscriber` is the application's side, `session` the work behind it, `transport` the seam to Kafka; the order itself is
decided in totalorder.subscriber.delivery. Everything runs in the caller's thread; `AsyncSubscriber` is the same for
asyncio, with a thread of its own as the caller.
"""

from totalorder.subscriber import payloads
from totalorder.subscriber.api.async_subscriber import AsyncSubscriber
from totalorder.subscriber.api.failure_policy import Retry
from totalorder.subscriber.api.reader import Reader
from totalorder.subscriber.api.subscriber import Subscriber
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.delivery.effects import PassedOver
from totalorder.subscriber.event import Event, Lost, TypedEvent
from totalorder.subscriber.monitoring.metrics import Metrics
from totalorder.subscriber.monitoring.monitor import Changed, Granted, Hold, Stalled, Wait
from totalorder.subscriber.position import Position
from totalorder.subscriber.positions.sqlite import SqlitePositions
from totalorder.subscriber.positions.store import PositionStore

__all__ = [
    "AsyncSubscriber",
    "Changed",
    "Event",
    "EventBatch",
    "Granted",
    "Hold",
    "Lost",
    "Metrics",
    "PassedOver",
    "Position",
    "PositionStore",
    "Reader",
    "Retry",
    "SqlitePositions",
    "Stalled",
    "Subscriber",
    "TypedEvent",
    "Wait",
    "payloads",
]

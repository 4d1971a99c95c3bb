"""The subscriber library: delivers the events of any set of topics in the order that all subscribers share.

    with Subscriber(["orders", "payments"], id="billing", domain="shop", live=True, initial="earliest") as subscriber:
        subscriber.run(handle)

`api` has the classes that applications call. Each polls a source. That of a domain drives a `session`, which uses
`fetch` to read stamps and events from Kafka and passes them to a pure state machine: `delivery` for a Subscriber,
`reading` for a Reader. The machine decides which event comes next. `live` delivers events before their stamps,
`handlers` implements `run`, `positions` saves progress, and `monitoring` produces logs, callbacks and metrics.

One *polling thread* drives the session. It is the caller's thread, or a dedicated one for `AsyncSubscriber` and
`AsyncReader`. Handlers run in the caller's thread or event loop, or with `concurrency` in workers. Background threads
watch the handlers, fetch end offsets for `sync`, write the heartbeats for `standby`, and commit to a consumer `group`.
docs/internals/architecture.md shows the threads, and follows an event through them.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from totalorder.subscriber import payloads
    from totalorder.subscriber.api.async_reader import AsyncReader
    from totalorder.subscriber.api.async_subscriber import AsyncSubscriber
    from totalorder.subscriber.api.reader import Reader
    from totalorder.subscriber.api.subscriber import Subscriber
    from totalorder.subscriber.batch import EventBatch
    from totalorder.subscriber.delivery.effects import PassedOver
    from totalorder.subscriber.event import Event, Lost, TypedEvent
    from totalorder.subscriber.handlers.policy import Retry
    from totalorder.subscriber.live.events import LiveEvent, TypedLiveEvent
    from totalorder.subscriber.live_position import LivePosition, parse_position
    from totalorder.subscriber.monitoring.metrics import Metrics
    from totalorder.subscriber.monitoring.monitor import Changed, Granted, Hold, Stalled, Wait
    from totalorder.subscriber.position import Position
    from totalorder.subscriber.positions.sqlite import SqlitePositions
    from totalorder.subscriber.positions.store import PositionStore
    from totalorder.subscriber.start import Published

__all__ = [
    "AsyncReader",
    "AsyncSubscriber",
    "Changed",
    "Event",
    "EventBatch",
    "Granted",
    "Hold",
    "LiveEvent",
    "LivePosition",
    "Lost",
    "Metrics",
    "PassedOver",
    "Position",
    "PositionStore",
    "Published",
    "Reader",
    "Retry",
    "SqlitePositions",
    "Stalled",
    "Subscriber",
    "TypedEvent",
    "TypedLiveEvent",
    "Wait",
    "parse_position",
    "payloads",
]

_NAMES = {
    "api.async_reader": ("AsyncReader",),
    "api.async_subscriber": ("AsyncSubscriber",),
    "api.reader": ("Reader",),
    "api.subscriber": ("Subscriber",),
    "batch": ("EventBatch",),
    "delivery.effects": ("PassedOver",),
    "event": ("Event", "Lost", "TypedEvent"),
    "handlers.policy": ("Retry",),
    "live.events": ("LiveEvent", "TypedLiveEvent"),
    "live_position": ("LivePosition", "parse_position"),
    "monitoring.metrics": ("Metrics",),
    "monitoring.monitor": ("Changed", "Granted", "Hold", "Stalled", "Wait"),
    "position": ("Position",),
    "positions.sqlite": ("SqlitePositions",),
    "positions.store": ("PositionStore",),
    "start": ("Published",),
}
"""The public names of each module. They load on first use, so a program pays only for the classes that it uses."""
_HOMES = {name: module for module, names in _NAMES.items() for name in names}


def __getattr__(name: str) -> object:
    if name == "payloads":
        return import_module(f"{__name__}.{name}")
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = globals()[name] = getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})

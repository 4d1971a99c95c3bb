"""A Prometheus collector for the subscribers and readers of an application."""

import threading
import time
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, get_args

from prometheus_client.core import Metric

from totalorder.errors import SettingsError
from totalorder.monitoring.families import Families
from totalorder.sequencer.wire.condition import ServiceCondition, ServiceState

if TYPE_CHECKING:
    from totalorder.subscriber.monitoring.metrics import Metrics

_COUNTERS = {
    "delivered": "Events that were returned to the application.",
    "redelivered": "Events that a previous process may have delivered too.",
    "losses": "Notices of lost events that were skipped.",
    "live": "Events that were delivered before their stamps.",
    "filtered": "Events that the content filter dropped.",
    "compacted": "Stamped events that log compaction had removed.",
}
_GAUGES = {
    "lag_events": ("lag_events", "A lower bound on the number of undelivered events."),
    "lag_seconds": ("lag_s", "The age of the oldest fetched event that is not delivered."),
    "unacknowledged_events": ("unacknowledged", "Delivered events that are not acknowledged."),
    "unconfirmed_events": ("unconfirmed", "Live deliveries whose stamps have not arrived."),
    "live_ratio": ("live_share", "The share of recent events that were delivered before their stamps."),
    "running_handlers": ("running", "Concurrent handlers that are running."),
    "window_events": ("window", "Events from the oldest unfinished one on, with concurrent handlers."),
    "stalled": ("stalled", "1 while delivery is stalled."),
    "broker_silence_seconds": ("silent_s", "For how long no broker has responded."),
    "position": ("g", "The global sequence number that delivery has reached."),
}


@dataclass(frozen=True)
class _Snapshot:
    metrics: "Metrics"
    taken_at: float
    subscriber: "weakref.ref[Any]"


class SubscriberCollector:
    """Reports the metrics of subscribers through the application's own Prometheus registry.

        collector = SubscriberCollector()
        prometheus_client.REGISTRY.register(collector)
        with Subscriber(["orders"], id="billing", domain="shop", live=True, initial="earliest") as subscriber:
            collector.add(subscriber)
            subscriber.run(handle)

    The polling thread takes a snapshot about once a second, and a scrape returns the newest one. A scrape therefore
    never waits for a handler. Use one collector per registry, for any number of subscribers.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._snapshots: dict[tuple[str, str], _Snapshot] = {}

    def add(self, subscriber: Any, *, id: str | None = None) -> None:  # noqa: A002
        """Start to report a subscriber or reader. It replaces an earlier one with the same domain and id.

        Call this from the thread or task that uses the subscriber, while no other call to it is in progress.

        Args:
            subscriber: A Subscriber or Reader, or an AsyncSubscriber or AsyncReader that has started. For a federation,
                the label `domain` is the federation's name.
            id: The value of the label `id`. It is required for a reader, and replaces a subscriber's own id.

        Raises:
            SettingsError: The argument is something else, or is a reader without `id`.
        """
        inner = getattr(subscriber, "_started", subscriber)
        if not (hasattr(inner, "metrics") and hasattr(inner, "_source")):
            raise SettingsError(f"Not a subscriber or reader: {subscriber!r}", remedy="Pass a Subscriber or a Reader")
        key, reference = (inner._source.name, id or inner._source.options.id), weakref.ref(inner)
        if not key[1]:
            raise SettingsError("Missing argument: a reader has no id", remedy='Name it: add(reader, id="replay")')

        def take() -> None:
            if (alive := reference()) is not None:
                snapshot = _Snapshot(alive.metrics(), time.monotonic(), reference)
                with self._lock:
                    self._snapshots[key] = snapshot

        take()
        inner._source.on_tick.append(take)

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics. The registry calls this."""
        with self._lock:
            snapshots = dict(self._snapshots)
        families, labels, now = Families(), ("domain", "id"), time.monotonic()
        active = {key: each for key, each in snapshots.items() if _is_active(each.subscriber())}
        states = {key: key in active for key in snapshots}
        yield families.gauge("subscriber_active", "1 until the subscriber is closed or fails.", states, *labels)
        for name, text in _COUNTERS.items():
            counts = {key: getattr(each.metrics, name) for key, each in snapshots.items()}
            yield families.counter(f"subscriber_{name}", text, counts, *labels)
        for name, (field, text) in _GAUGES.items():
            values = {key: getattr(each.metrics, field) for key, each in active.items()}
            yield families.gauge(f"subscriber_{name}", text, values, *labels)
        waits = {(*key, hold.wait.kind): hold.for_s for key, each in active.items() if (hold := each.metrics.hold)}
        text = "The longest current wait, by what the subscriber waits for."
        yield families.gauge("subscriber_wait_seconds", text, waits, *labels, "waits_for")
        blocked = {(*key, event): 1 for key, each in active.items() if (event := each.metrics.blocked_by)}
        text = "1 for the event that keeps the window of concurrent handlers full."
        yield families.gauge("subscriber_window_blocked", text, blocked, *labels, "event")
        unfinished = {key: _unfinished_s(each.subscriber()) for key, each in active.items()}
        text = "For how long one event has been the oldest that run() has not finished. It is measured at the scrape."
        yield families.gauge("subscriber_oldest_unfinished_seconds", text, unfinished, *labels)
        yield from _service_metrics(families, active)
        ages = {key: now - each.taken_at for key, each in active.items()}
        text = "The age of the other values. It rises while the application does not poll."
        yield families.gauge("subscriber_poll_age_seconds", text, ages, *labels)


def _service_metrics(families: Families, active: dict[tuple[str, str], _Snapshot]) -> Iterator[Metric]:
    found = {key: condition for key, each in active.items() if (condition := _condition(each.subscriber()))}

    states = {(*key, state): state == each.state for key, each in found.items() for state in get_args(ServiceState)}
    text = "1 for the state of a service's replica."
    yield families.gauge("subscriber_service_state", text, states, "domain", "id", "state")

    kept = {key: each.kept for key, each in found.items()}
    text = "Dropped events that the replica keeps for an operator."
    yield families.gauge("subscriber_kept_events", text, kept, "domain", "id")


def _condition(subscriber: Any) -> ServiceCondition | None:
    """Return None unless the subscriber belongs to a service."""
    hook = None if subscriber is None else getattr(subscriber._source, "condition", None)
    return None if hook is None else hook()


def _unfinished_s(subscriber: Any) -> float | None:
    """Return None for a reader, which has no handlers."""
    age_s = None if subscriber is None else getattr(subscriber._source, "unfinished_s", None)
    return None if age_s is None else age_s()


def _is_active(subscriber: Any) -> bool:
    return subscriber is not None and not subscriber._closed and subscriber._guard.failure is None

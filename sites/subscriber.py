"""`FederationSubscriber`: what `Subscriber(federation=...)` returns."""

import secrets
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Literal, NoReturn

from totalorder.errors import Defect, Error, Fenced, HandlerFailed, SettingsError, StateError, SubscriptionEnded
from totalorder.sites.consumer import FederationConsumer
from totalorder.sites.core.merge import Delivery, Lane
from totalorder.sites.core.position import FederationPosition
from totalorder.sites.core.schedule import Topics
from totalorder.sites.events import SiteBatch, SiteEvent, SiteItem, SiteLost
from totalorder.sites.session.receipts import SiteReceipts
from totalorder.sites.session.store import StoredPosition
from totalorder.sites.session.stream import FederationStart
from totalorder.sites.session.subscription import Subscription, SubscriptionSettings
from totalorder.subscriber.api.call_guard import Interrupted
from totalorder.subscriber.api.failure_policy import FailurePolicy, Retry
from totalorder.subscriber.api.handler_loop import run
from totalorder.subscriber.event import Event, Lost, place
from totalorder.subscriber.positions.store import PositionStore
from totalorder.subscriber.validation import check_name, check_positions, check_seconds, checked_topics

_LIVE_SAVE_S = 0.2
"""With `live`, an acknowledgement returns at once, and is saved in the background within this time."""
_MOST_ID_CHARS = 80
"""This leaves room for the name that receipts give the id."""


class FederationSubscriber(FederationConsumer):
    """Delivers the events of several sites in the federation's order, at least once.

    Create it with `Subscriber(topics, id=..., federation=...)`. Its methods work as those of a Subscriber, and
    docs/guides/sites.md lists the differences.
    """

    _kind = "Subscriber"

    def __init__(
        self,
        topics: Iterable[str] | None = None,
        *,
        id: str,  # noqa: A002
        start: FederationStart | Literal["saved", "new"] = "saved",
        home: str | None = None,
        save_interval_s: float = 0.0,
        positions: PositionStore | None = None,
        receipts: bool = True,
        nonce: str | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(**settings)
        name, chosen, start = self._federation.name, self._topics_of(topics), "now" if start == "new" else start
        check_name(id, name)
        if len(id) > _MOST_ID_CHARS:
            raise SettingsError(f"Subscriber id too long: the limit is {_MOST_ID_CHARS} characters with federation=")
        self._check_place("start", start, "saved", "now", "earliest")
        check_seconds("save_interval_s", save_interval_s, zero=True)
        check_positions(positions)
        if positions is not None and (self._is_live or self._stream.settings.tolerance):
            raise SettingsError(
                "Not available with positions=: live=True, max_wait_ms and max_buffered_events",
                remedy="A store needs one exact position for each event. Leave out one of them",
            )
        save_interval_s = save_interval_s or (_LIVE_SAVE_S if self._is_live else 0.0)
        self._id, self._source = id, nonce or secrets.token_hex(12)
        home = None if home is None else self._federation.site(home).name
        own = SubscriptionSettings(id=id, nonce=self._source, start=start, home=home, save_interval_s=save_interval_s)
        stored = None if positions is None else StoredPosition(positions, name, id)
        self._subscription = Subscription(self._stream, own, stored)
        self._is_paused = self._drains = False
        self._drain_ms: int | None = None
        try:
            with self._guard.reporting_defects():
                self._subscription.start(chosen)
                self._acknowledged = self._subscription.position
        except BaseException:
            self._stream.close()
            raise
        process = self._subscription.ownership.process, self._subscription.restart
        self._receipts = SiteReceipts(self._federation, self._links, id, *process) if receipts else None
        self._begun = True

    # --- events -------------------------------------------------------------------------------------------------------

    def _peek(self) -> Lane | None:
        if self._receipts is not None:
            self._receipts.send()
        lane, merge = self._subscription.peek(), self._stream.merge
        if self._drains and not self._stopped:
            if self._drain_ms is None:
                self._drain_ms = max(self._stream.newest(merge.lanes).values(), default=0)
                return None
            if self._drain_ms <= merge.complete_ms or (lane is not None and lane.next_ms > self._drain_ms):
                self._stopped = True
        return None if self._is_paused or (self._drains and self._stopped) else lane

    def _take(self, lane: Lane) -> tuple[Delivery, bool]:
        return self._subscription.take(lane)

    def _delivered(self, delivery: Delivery, *, is_redelivered: bool) -> None:
        self._subscription.handed = self._handed
        if self._receipts is not None:
            flags = {"is_late": delivery.is_late, "is_redelivered": is_redelivered}
            self._receipts.note(delivery.site, delivery.item, self._handed, **flags)

    def ack(self, event: Event | Lost | SiteBatch[Any], *, within: Any = None) -> None:
        """Acknowledge an event or batch, and everything delivered before it. See `Subscriber.ack`."""
        self._check()
        if not isinstance(event, Event | Lost) and isinstance(event, Iterable) and hasattr(event, "lost"):
            if not event:
                return
            *_, event = event
        if not isinstance(event, SiteEvent | SiteLost) or event._source != self._source:
            raise Error(
                f"ack() needs an event or batch that this Subscriber returned, not {event!r:.200}",
                remedy="poll() returns None on timeout; there is nothing to acknowledge in that case",
            )
        if (within is None) != (self._subscription.stored is None):
            raise SettingsError(
                "within= and positions= must be used together",
                remedy="With a position store, call ack(event, within=connection) in the event's transaction",
            )
        if within is None:
            with self._guard:
                self._subscription.acknowledge(event.sequence, event._delivery)
            self._acknowledged = max(self._acknowledged, event._delivery.position)
            return
        try:
            with self._guard.reporting_defects():
                self._subscription.acknowledge(event.sequence, event._delivery, within)
        except (Fenced, StateError, Defect) as error:
            self._guard.failure = error
            raise

    def run(
        self,
        handler: Callable[[Any], object],
        *,
        retry: Retry | None = None,
        park: str | None = None,
        signals: bool = True,
    ) -> None:
        """Call `handler` for each event and acknowledge it. See `Subscriber.run`; `park` is not available."""
        run(self, handler, FailurePolicy(retry=retry, park=park), signals=signals)

    def _begin_run(self, plan: FailurePolicy) -> None:
        self._check()
        if plan.park is not None:
            raise SettingsError("Not available with federation=: park", remedy="Catch the failure in your handler")
        if self._subscription.stored is not None:
            raise SettingsError(
                "run() cannot be used with positions=: it acknowledges events outside your transactions",
                remedy="Write the loop yourself, and call ack(event, within=connection) in each transaction",
            )

    def _park(self, event: Event | Lost, error: Exception, attempts: int) -> str:  # noqa: ARG002
        raise AssertionError("_begin_run refuses a dead-letter topic")

    def _rest(self, timeout_s: float) -> None:
        self._check()
        deadline = self._links.now() + timeout_s
        with self._guard:
            while not self._stopped and (left_s := deadline - self._links.now()) > 0:
                self._subscription.peek()
                self._stream.wait(left_s)

    def _leave(self, event: Event | Lost) -> None:
        if self._guard.failure is None:
            self._guard.failure = HandlerFailed(
                f"run() ended without acknowledging {place(event)}",
                remedy="Create a new Subscriber with this id; it starts with that event",
            )

    # --- what AsyncSubscriber and SubscriberCollector use -------------------------------------------------------------

    @property
    def _domain(self) -> NoReturn:
        raise SettingsError("Not available with federation=: SubscriberCollector", remedy="Export metrics() yourself")

    def _poll_at_once(self) -> SiteItem | None:
        return None

    def _read_acknowledged_g(self) -> int:
        self._acknowledged = self._subscription.position
        return 0

    def _position_at(self, _: int) -> FederationPosition:
        return self._acknowledged

    # --- the subscription ---------------------------------------------------------------------------------------------

    def subscribe(self, topics: Iterable[str] | None = None, *, pattern: str | None = None) -> None:
        """Replace the topics at one time for all sites. Events of the old set before that time are delivered first."""
        if pattern is not None:
            raise SettingsError("Not available with federation=: pattern", remedy="List the topics")
        self._change(self._topics_of(topics))

    def unsubscribe(self, topics: Iterable[str] | None = None, *, drain: bool = True) -> None:
        """End the subscription, or remove some of its topics. See `Subscriber.unsubscribe`."""
        if topics is None:
            if not drain:
                self._check()
                with self._guard:
                    self._subscription.abandon()
            elif self._subscription.topics:
                self._change({})
            return
        topics = checked_topics(topics)
        removed, held = self._topics_of(topics), self._subscription.topics
        rest = {site: left for site, names in held.items() if (left := names - removed.get(site, frozenset()))}
        absent = [name for name in topics if not self._holds(self._federation.topics_by_site([name]))]
        if absent:
            raise SettingsError(f"Not subscribed to: {', '.join(absent)}", remedy="Check the subscriber's `topics`")
        if not drain or not rest:
            raise SettingsError(
                "Cannot remove these topics: drain=False is not allowed here, and at least one topic must remain",
                remedy="Call unsubscribe() without topics to end the subscription",
            )
        self._change(rest)

    def _holds(self, topics: Topics) -> bool:
        return any(names & self._subscription.topics.get(site, frozenset()) for site, names in topics.items())

    def _change(self, topics: Topics) -> None:
        self._check()
        if not self._subscription.topics:
            raise SubscriptionEnded("Subscription ended: this process unsubscribed", remedy="Create a new Subscriber")
        with self._guard:
            self._stream.directory.refresh(self._stream.merge.lanes, self._stream.settings.start_timeout_s)
            with self._guard.sparing():
                self._subscription.check_change(topics)
            self._subscription.change(topics)

    def pause(self) -> None:
        """Suspend delivery until `resume`."""
        self._is_paused = True

    def resume(self) -> None:
        """Resume delivery after `pause`."""
        self._is_paused = False

    def save(self) -> None:
        """Write the acknowledged position to the home site now."""
        self._check()
        with self._guard:
            self._subscription.save()

    @property
    def position(self) -> FederationPosition:
        """The acknowledged position. With `live=True` it is at the end of the last slice that is fully acknowledged."""
        with self._guard:
            return self._subscription.position

    # --- shutdown -----------------------------------------------------------------------------------------------------

    def stop(self, *, drain: bool = False) -> None:
        """End iteration after the current event. Safe to call from a signal handler or another thread.

        Args:
            drain: First deliver every event that is in a slice by now. This waits for all sites of the subscription.
        """
        if drain:
            self._drains = True
        else:
            self._stopped = True

    def close(self) -> None:
        """Send receipts, save the acknowledged position and disconnect. The next process resumes from there."""
        if self._closed or self._guard.is_forked:
            return
        with self._guard:
            self._closed = True
            if self._receipts is not None:
                with suppress(Error):
                    self._receipts.finish(waits=self._guard.failure is None)
            self._subscription.close(saves=not isinstance(self._guard.failure, Fenced | Interrupted | Defect))

    def _closed_error(self) -> Error:
        return SubscriptionEnded("This Subscriber is closed", remedy="Create a new one; it resumes after the last ack")

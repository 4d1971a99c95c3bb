"""A Subscriber's `sync`, `catch_up` and `caught_up`."""

import time
from collections.abc import Callable

from totalorder.errors import SettingsError
from totalorder.sequencer.wire.control import Answer, Grant
from totalorder.subscriber.live.subscribing import LiveSubscription
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.session import Session
from totalorder.subscriber.sync.tracker import EndTracker, Request, Scope
from totalorder.subscriber.sync.waiting import SubscriberTracker

_WATCH_S = 2.0


class SubscriptionTracker(EndTracker, SubscriberTracker[Request]):
    """Tracks how far a subscription is delivered and acknowledged. Create it before the session is started.

    `live` is the session's live delivery. `returned` gives the number of the last delivery that passed the filter.
    """

    def __init__(
        self, session: Session, live: LiveSubscription | None, options: Options, returned: Callable[[], int]
    ) -> None:
        super().__init__(options, self._current_scope)
        self._session = session
        self._live = live
        self._returned = returned
        session.watcher = self
        self._finished = 0
        self._watched_until = 0.0
        self._grant: Grant | None = None

    def take_answer(self, answer: Answer, /) -> None:
        """See Observer."""
        super().take_answer(answer)
        if isinstance(answer, Grant) and answer is self._session.subscription.grant:
            early = self._session.early
            if early is None or answer.generation != early.prediction.generation:  # that grant changes nothing
                self._start_at(answer)

    def predicted(self, base: Grant, /) -> None:
        """See Observer."""
        self._start_at(base)

    def _start_at(self, grant: Grant) -> None:
        with self.lock:
            self.horizon.started(grant.g, grant.next_offsets)
            self._grant = grant

    def _current_scope(self) -> Scope:
        """Events of earlier sets of topics precede the latest grant, so reaching it covers them."""
        grant = self._grant
        assert grant is not None
        return Scope(frozenset(grant.topics), self._session.subscription.selector.pattern, grant.topic_by, grant.g)

    def open(self, wake: Callable[[], object], *, needs_acks: bool) -> Request:
        """See EndTracker."""
        if not self._session.machine.follows_order:
            raise SettingsError(
                "sync(), catch_up() and caught_up need min_subscriptions = 1: with 2, events do not follow one order",
                remedy="Use stop(drain=True) to receive what is stamped",
            )
        self._watched_until = time.monotonic() + _WATCH_S
        return super().open(wake, needs_acks=needs_acks)

    @property
    def is_watched(self) -> bool:
        """Whether a call is waiting, or is likely to come soon. Ending a rest from the slice log would delay it."""
        return self.horizon.is_used and (bool(self.requests) or time.monotonic() < self._watched_until)

    def observe(self, *, reads_store: bool, is_idle: bool = True) -> None:
        """Pass the session's progress to the horizon. Hold the call guard, and call it only between deliveries."""
        session = self._session
        live = self._live
        horizon = self.horizon
        if session.subscription.is_over:
            return  # pending events may have been discarded

        with self.lock:
            horizon.deliver(session.frontier_g, self._returned(), {} if live is None else live.passed)
            horizon.acknowledge(self._finished)
            reads_store &= session.stored is not None and horizon.has_unacknowledged
            if reads_store and not is_idle:  # otherwise a backlog would cost one query per event
                reads_store = self.awaits_acks

        if reads_store:
            session.committed_sequence()
        with self.lock:
            acknowledged = session.machine.acknowledged_sequence if live is None else live.ledger.acknowledged
            horizon.acknowledge(acknowledged)
            self.settle()

    def polls(self, *, is_idle: bool) -> None:
        """Observe in the polling thread."""
        self.polled_at = time.monotonic()
        self.observe(reads_store=True, is_idle=is_idle)

    def before_rest(self) -> None:
        """Observe for the first call, which would otherwise have to wait until the polling thread wakes up."""
        if not self.horizon.is_used:
            self.observe(reads_store=False)

    def note_finished(self, sequence: int) -> None:
        """See SubscriptionSource."""
        if sequence > self._finished:  # This runs for each event, and `max` would cost more than all the rest.
            self._finished = sequence
        if self.horizon.is_used:
            with self.lock:
                if self.horizon.acknowledge(sequence):
                    self.settle()

    @property
    def awaits_acks(self) -> bool:
        """See SubscriberTracker."""
        with self.lock:
            return any(one.rest and not self.horizon.rest(one.rest, self.horizon.delivered) for one in self.requests)

    def check_subscription(self) -> None:
        """Raise SubscriptionEnded if later events will not be delivered."""
        if self._session.subscription.is_over:
            raise self._session.subscription.ended()

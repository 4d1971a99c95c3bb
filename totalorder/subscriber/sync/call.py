"""One call of `sync` or `catch_up`, for both Subscriber and AsyncSubscriber."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Protocol

from totalorder.errors import Error, SubscriptionEnded
from totalorder.subscriber.event import Event, Lost, event_label
from totalorder.subscriber.sync.tracker import CHECK_S
from totalorder.subscriber.sync.waiting import Reason, SubscriberTracker
from totalorder.subscriber.validation import check_seconds

_IDLE_S = 1.0
_NOT_POLLED = (
    "Nothing has polled this subscriber lately: a handler is slow, or no other thread or task receives its events. "
    "With one thread, use catch_up()"
)
_STUCK = "That handler is slow, blocked or being retried. Check the log for its errors, and the database for locks"


class _Source(Protocol):
    """The part of a SubscriptionSource that a call uses."""

    is_paused: bool
    names_events: bool
    oldest_unfinished: Callable[[], Event | Lost | None]

    @property
    def tracker(self) -> SubscriberTracker[Any]: ...
    def record_taken(self) -> None: ...


class _Guard(Protocol):
    """The part of a CallGuard that a call uses."""

    failure: Error | None

    @property
    def is_handling(self) -> bool: ...
    @property
    def is_last_thread(self) -> bool: ...
    def check_process(self) -> None: ...
    def borrow(self, step: Callable[[], None]) -> None: ...


class SyncCall:
    """Waits until events are acknowledged or, without `needs_acks`, delivered. Call `close` at the end.

    `check` raises the error that has ended the subscriber. `wake` is called in any thread when `is_done` may change.
    """

    def __init__(
        self,
        source: _Source,
        guard: _Guard,
        check: Callable[[], None],
        timeout_s: float,
        wake: Callable[[], object],
        *,
        needs_acks: bool,
    ) -> None:
        check_seconds("timeout_s", timeout_s)
        self._name = "sync()" if needs_acks else "catch_up()"
        if guard.is_handling:
            raise Error(
                f"{self._name} was called from a handler or callback, so it would wait for itself",
                remedy="Call it from another thread or task. A handler already sees all earlier events of its keys",
            )
        guard.check_process()
        check()

        self._source = source
        self._guard = guard
        self._check = check
        self._timeout_s = timeout_s

        self._tracker = source.tracker
        self._began_at = self._checked_at = self._unfinished_since = time.monotonic()
        self._unfinished: Event | Lost | None = None
        self._request = self._tracker.open(wake, needs_acks=needs_acks)

    def close(self) -> None:
        """Stop waiting."""
        self._tracker.drop(self._request)

    def await_target(self) -> None:
        """Block until Kafka has returned the end offsets. If that fails, the call is closed."""
        with ExitStack() as failing:
            failing.callback(self.close)
            while not self._request.has_target and not self.is_done():
                time.sleep(self.pause_s() / 50)
            failing.pop_all()

    def is_done(self, *, is_stopped: bool = False, may_block: bool = False) -> bool:
        """Return whether the wait is over. Raises if the subscriber will not get there."""
        request = self._request
        self._check()
        self._tracker.check_subscription()

        if request.error is not None:
            raise request.error
        if is_stopped:
            raise SubscriptionEnded(f"{self._name} cannot finish: the subscriber was stopped")
        if self._source.is_paused:
            raise Error(f"{self._name} cannot finish: the subscriber is paused", remedy="Call resume() first")

        if not request.is_done:
            self._note_unfinished()
            # The application may not poll again soon. Only its own thread may use its store.
            reads_store = may_block and self._guard.is_last_thread
            if reads_store or self._tracker.observed_at <= self._checked_at:  # one observation serves all calls
                self._guard.borrow(lambda: self._observe(reads_store=reads_store and self._guard.is_last_thread))
            self._checked_at = time.monotonic()

        if request.is_done:
            self._tracker.note_caught_up()
        return bool(request.is_done)

    def _observe(self, *, reads_store: bool) -> None:
        if self._guard.failure is None:
            self._source.record_taken()
            self._tracker.observed_at = time.monotonic()
            self._tracker.observe(reads_store=reads_store)

    def _note_unfinished(self) -> None:
        if (event := self._source.oldest_unfinished()) is not self._unfinished:
            self._unfinished = event
            self._unfinished_since = time.monotonic()

    def reason(self) -> Reason:
        """Return what the call waits for. It names a handler only if that has held up delivery for a while."""
        now = time.monotonic()
        waited_s = now - self._began_at
        is_stuck = now - self._unfinished_since >= min(_IDLE_S, waited_s / 2)
        if self._unfinished is not None and is_stuck and self._request.has_target:
            label = event_label(self._unfinished) if self._source.names_events else "an earlier event"
            return Reason(f"the handler of {label}", _STUCK)

        is_idle = now - self._tracker.polled_at > min(_IDLE_S, self._timeout_s)
        return self._tracker.reason(self._request, _NOT_POLLED if is_idle else "")

    def pause_s(self) -> float:
        """Return how long to wait for `wake` before the next `is_done`. Raises SyncTimeout."""
        if (left_s := self._began_at + self._timeout_s - time.monotonic()) <= 0:
            raise self.reason().timed_out(self._name, self._timeout_s)
        return min(left_s, CHECK_S)

    def polled(self, since: float) -> None:
        """Note a poll that began at this time. Raises SyncTimeout if polls have brought the end no closer for long."""
        if self._tracker.stalled_s(self._request, time.monotonic() - since) > self._timeout_s:
            raise self._tracker.reason(self._request).timed_out(self._name, self._timeout_s)

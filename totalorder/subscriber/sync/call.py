"""One call of `sync` or `catch_up`, for both Subscriber and AsyncSubscriber."""

import time
from collections.abc import Callable
from contextlib import ExitStack

from totalorder.errors import Error, SubscriptionEnded
from totalorder.subscriber.api.call_guard import CallGuard, Misused
from totalorder.subscriber.api.source import SubscriptionSource
from totalorder.subscriber.sync.tracker import CHECK_S
from totalorder.subscriber.validation import check_seconds

_IDLE_S = 1.0
_NOT_POLLED = (
    "Nothing has polled this subscriber lately: a handler is slow, or no other thread or task receives its events. "
    "With one thread, use catch_up()"
)


class SyncCall:
    """Waits until events are acknowledged or, without `needs_acks`, delivered. Call `close` at the end.

    `check` raises the error that has ended the subscriber. `wake` is called in any thread when `is_done` may change.
    """

    def __init__(
        self,
        source: SubscriptionSource,
        guard: CallGuard,
        check: Callable[[], None],
        timeout_s: float,
        wake: Callable[[], object],
        *,
        needs_acks: bool,
    ) -> None:
        check_seconds("timeout_s", timeout_s)
        self._name = "sync()" if needs_acks else "catch_up()"
        if guard.is_handling:
            raise Misused(
                f"{self._name} was called from a handler or callback, so it would wait for itself",
                remedy="Call it from another thread or task. A handler already sees all earlier events of its keys",
            )
        guard.check_process()
        check()
        self._source, self._guard, self._check, self._timeout_s = source, guard, check, timeout_s
        self._tracker, self._deadline = source.tracker, time.monotonic() + timeout_s
        self._request = self._tracker.open(wake, needs_acks=needs_acks)

    def close(self) -> None:
        """Stop waiting."""
        self._tracker.drop(self._request)

    def await_target(self) -> None:
        """Block until Kafka has returned the end offsets. If that fails, the call is closed."""
        with ExitStack() as failing:
            failing.callback(self.close)
            while self._request.rest is None and not self.is_done():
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
            # The application may not poll again soon. Only its own thread may use its store.
            self._guard.borrow(lambda: self._tracker.observe(reads_store=may_block and self._guard.is_last_thread))
        if request.is_done:
            self._tracker.note_caught_up()
        return request.is_done

    def pause_s(self) -> float:
        """Return how long to wait for `wake` before the next `is_done`. Raises SyncTimeout."""
        if (left_s := self._deadline - (now := time.monotonic())) <= 0:
            is_idle = now - self._tracker.polled_at > min(_IDLE_S, self._timeout_s)
            raise self._tracker.timed_out(self._request, self._name, self._timeout_s, _NOT_POLLED if is_idle else "")
        return min(left_s, CHECK_S)

    def polled(self, since: float) -> None:
        """Note a poll that began at this time. Raises SyncTimeout if polls have brought the end no closer for long."""
        if self._tracker.stalled_s(self._request, time.monotonic() - since) > self._timeout_s:
            raise self._tracker.timed_out(self._request, self._name, self._timeout_s)

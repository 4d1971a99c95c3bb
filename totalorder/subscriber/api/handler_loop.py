"""The loop that implements `run`. `failure_policy` decides how failures are handled.

It is written once, as a coroutine. With a Subscriber nothing in it suspends, so it runs without an event loop.
"""

import asyncio
import inspect
import logging
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

from totalorder.errors import AlreadyDone, Error, SettingsError, StoreUnavailable
from totalorder.subscriber.api.failure_policy import FailurePolicy
from totalorder.subscriber.event import Event, Lost, describe_error, event_label
from totalorder.subscriber.monitoring.tracing import handler_span
from totalorder.subscriber.positions.store import PositionStore

_LOG = logging.getLogger("totalorder.subscriber")
_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_WAKE_S = 0.2


def run(subscriber: Any, handler: Callable[..., object], plan: FailurePolicy, *, signals: bool) -> None:
    """See Subscriber.run."""
    with suppress(StopIteration):
        HandlerLoop(subscriber, handler, plan, is_async=False).run(signals=signals).send(None)
        raise AssertionError("the loop of a Subscriber was suspended")


class HandlerLoop:
    """One call of `run`, on a Subscriber or an AsyncSubscriber."""

    def __init__(self, subscriber: Any, handler: Callable[..., object], plan: FailurePolicy, *, is_async: bool) -> None:
        self._subscriber, self._handler, self._plan, self._is_async = subscriber, handler, plan, is_async
        self._owned = subscriber._started if is_async else subscriber
        """The Subscriber itself, or the one in an AsyncSubscriber's thread."""
        self._store: PositionStore | None = self._owned._store
        self._uncertain: Event | Lost | None = None
        """The last event whose commit was tried. The database may have committed it although the call failed."""
        self._resumed: set[str | None] = set()
        """The sites from which an event has been committed. A single domain counts as the site None."""

    async def run(self, *, signals: bool) -> None:
        """Handle events until the subscriber stops. Ending with an unacknowledged event makes it unusable."""
        subscriber, current = self._subscriber, list[Event | Lost]()
        await self._do(partial(self._owned._prepare_run, self._plan))
        if self._store is not None:
            _require_connection_argument(self._handler)
        waking = _waking() if signals and self._is_async else nullcontext()
        with _ended_by_signals(subscriber.stop if signals else None, current), waking:
            try:
                while event := await anext(subscriber, None) if self._is_async else next(subscriber, None):
                    current.append(event)
                    if not await self._handle(event):
                        return
                    current.clear()
                    self._resumed.add(getattr(event, "site", None))
            finally:
                for event in current:
                    self._owned._leave(event)

    async def _do(self, work: Callable[[], object]) -> object:
        return await self._subscriber._do(work) if self._is_async else work()

    async def _result(self, given: Any) -> Any:
        return await given if self._is_async and inspect.isawaitable(given) else given

    async def _handle(self, event: Event | Lost) -> bool:
        """Handle or park one event, and acknowledge it. Returns False if the subscriber was stopped before that."""
        attempts, retry = 0, self._plan.retry
        while True:
            attempts += 1
            try:
                if (failure := await self._attempt(event, attempts)) is None:
                    return True
            except StoreUnavailable as error:  # the event is not at fault, so it is never parked
                if retry is None or retry.wait_s(attempts) is None:
                    raise
                failure = error
            if (wait_s := _after(event, failure, attempts, self._plan)) is None:
                await self._attempt(event, attempts, parks=failure)
                return True
            await self._result(self._subscriber._rest(wait_s))
            if self._subscriber.stopped:
                return False

    async def _attempt(self, event: Event | Lost, attempt: int, parks: Exception | None = None) -> Exception | None:
        """Call the handler, or park the event with the error `parks`. Return the handler's error, or acknowledge."""
        if self._store is not None:
            return await self._attempt_in_transaction(self._store, event, attempt, parks)
        if parks is not None:
            await self._park(event, parks, attempt)
        elif (failure := await self._call(attempt, event)) is not None:
            return failure
        await self._result(self._subscriber.ack(event))
        return None

    async def _park(self, event: Event | Lost, failure: Exception, attempts: int) -> None:
        where = await self._do(partial(self._owned._park, event, failure, attempts))
        _LOG.warning(
            "parked %s as %s after attempt %d: %s", event_label(event), where, attempts, describe_error(failure)
        )

    def _may_be_parked(self, event: Event | Lost) -> bool:
        """Return whether a previous process may have parked the event and then failed to commit its position."""
        is_first = getattr(event, "site", None) not in self._resumed
        return is_first and self._plan.park is not None and isinstance(event, Event) and event.tag is not None

    async def _attempt_in_transaction(
        self, store: PositionStore, event: Event | Lost, attempt: int, parks: Exception | None
    ) -> Exception | None:
        with store._wrapping_errors("start a transaction"):
            connection, is_open = await self._result(store._transaction(is_async=self._is_async))
        try:
            if parks is None and (failure := await self._call(attempt, event, connection)) is not None:
                return failure
            if not is_open():
                raise SettingsError(
                    f"The handler ended the transaction of {event_label(event)}, so its position was not saved with it",
                    remedy="Do not commit, roll back or close the connection: run() does that. To roll back, raise. "
                    "The event will be redelivered, so undo what the handler has committed",
                )
            await self._result(self._subscriber.ack(event, within=connection))
            if parks is not None or self._may_be_parked(event):
                # The write shows that the store works, this process holds the id, and the event has not taken effect.
                await self._do(store._flush)
                if parks is not None:
                    await self._park(event, parks, attempt)
                else:
                    await self._do(partial(self._owned._unpark, event))
            self._uncertain = event
            with store._wrapping_errors("commit"):
                await self._result(connection.commit())
        except AlreadyDone:
            if self._uncertain is not event:
                raise
        finally:
            # sqlite3 keeps a closed connection's lock while a traceback still refers to one of its cursors.
            try:
                with suppress(*store._failures):
                    await self._result(connection.rollback())
            finally:
                with suppress(*store._failures):
                    await self._result(connection.close())
        return None

    async def _call(self, attempt: int, event: Event | Lost, *connection: object) -> Exception | None:
        try:
            with handler_span(event, id=self._owned._id, attempt=attempt):
                given = self._handler(event, *connection)
                if self._is_async and inspect.isawaitable(given):
                    await given
        except Exception as error:
            return error
        if self._is_async:
            _require_awaitable(given)
        else:
            _refuse_awaitable(given)
        return None


def _require_connection_argument(handler: Callable[..., object]) -> None:
    """Reject a handler with one parameter, because its TypeError would count as a failure of every event."""
    try:
        with suppress(ValueError):  # some built-in functions have no signature
            inspect.signature(handler).bind(None, None)
    except TypeError:
        raise SettingsError(
            "With positions=, the handler needs two parameters: the event, and the connection of its transaction",
            remedy="Define handler(event, connection), and write the event's effects through that connection",
        ) from None


def _after(event: Event | Lost, error: Exception, attempts: int, plan: FailurePolicy) -> float | None:
    """Apply FailurePolicy.after, and log a warning if the event will be retried."""
    wait_s = plan.after(event, error, attempts)
    if wait_s is not None:
        _LOG.warning(
            "the handler failed on %s at attempt %d: %s; retrying in %g s",
            event_label(event),
            attempts,
            describe_error(error),
            wait_s,
        )
    return wait_s


def _refuse_awaitable(given: object) -> None:
    """Reject an awaitable result: its work has not run yet, so the event must not be acknowledged."""
    if given is not None and inspect.isawaitable(given):
        if inspect.iscoroutine(given):
            given.close()
        raise Error(
            "the handler returned an awaitable, but Subscriber.run() does not await it",
            remedy="Use AsyncSubscriber for an `async def` handler",
        )


def _require_awaitable(given: object) -> None:
    if not inspect.isawaitable(given):
        raise Error(
            "the handler did not return an awaitable, so it blocks the event loop",
            remedy="Define it with `async def`. For a blocking handler, use Subscriber or asyncio.to_thread",
        )


@contextmanager
def _waking() -> Iterator[None]:
    """Wake the event loop periodically so that signal handlers run.

    Python runs them only while the main thread is running. A signal that goes to another thread, or arrives just before
    the loop sleeps, does not wake it. The process's only wake-up descriptor is left to the application.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def again() -> None:
        nonlocal timer
        timer = loop.call_later(_WAKE_S, again)

    timer = loop.call_later(_WAKE_S, again)
    try:
        yield
    finally:
        timer.cancel()


@contextmanager
def _ended_by_signals(stop: Callable[[], None] | None, current: list[Event | Lost]) -> Iterator[None]:
    """On the first SIGTERM or SIGINT, call `stop`, log the current event and restore the previous handlers.

    Python allows handlers only in the main thread. Ignored signals stay ignored.
    """
    former: dict[signal.Signals, Any] = {}

    def restore() -> None:
        while former:
            signal.signal(*former.popitem())

    def on_signal(number: int, _: object) -> None:
        restore()
        if stop is not None:
            stop()
        for event in current:
            _LOG.warning(
                "%s: run() will return after %s is handled and acknowledged; a second signal ends it immediately",
                signal.Signals(number).name,
                event_label(event),
            )

    if stop is not None and threading.current_thread() is threading.main_thread():
        for number in _SIGNALS:
            handler = signal.getsignal(number)
            if handler is not None and handler is not signal.SIG_IGN:
                former[number] = handler
                signal.signal(number, on_signal)
    try:
        yield
    finally:
        restore()

"""One attempt at an event: the handler's call, its transaction, and parking. `failure_policy` decides what follows.

It is written once, as coroutines. With a Subscriber nothing in them suspends, so they run without an event loop.
"""

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from totalorder.errors import AlreadyDone, Error, SettingsError, StoreUnavailable
from totalorder.subscriber.api.failure_policy import FailurePolicy
from totalorder.subscriber.event import Event, Lost, describe_error, event_label
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.monitoring.tracing import handler_span
from totalorder.subscriber.positions.store import PositionStore


def run_blocking(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends."""
    with suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("the loop of a Subscriber was suspended")


class Attempts(ABC):
    """The base class of one call of `run`, on a Subscriber or an AsyncSubscriber."""

    def __init__(self, subscriber: Any, handler: Callable[..., object], plan: FailurePolicy, *, is_async: bool) -> None:
        self._subscriber, self._handler, self._plan, self._is_async = subscriber, handler, plan, is_async
        self._owned = subscriber._started if is_async else subscriber
        """The Subscriber itself, or the one in an AsyncSubscriber's thread."""
        self._store: PositionStore | None = self._owned._store
        self._uncertain: set[int] = set()
        """The delivery numbers of events whose commit call failed. The database may have committed them anyway."""
        self._first: dict[str | None, int] = {}
        """The lowest delivery number that was seen from each site. A single domain counts as the site None."""

    @abstractmethod
    async def _record(self, event: Event | Lost, connection: Any, worker: int) -> None:
        """Record in the handler's transaction that the event has taken effect. Raises Fenced and AlreadyDone."""

    async def _prepare(self) -> None:
        await self._do(partial(self._owned._prepare_run, self._plan))
        if self._store is not None:
            _require_connection_argument(self._handler)

    async def _do(self, work: Callable[[], Any]) -> Any:
        """Call a function in the polling thread."""
        return await self._subscriber._do(work) if self._is_async else work()

    async def _result(self, given: Any) -> Any:
        return await given if self._is_async and inspect.isawaitable(given) else given

    async def _attempt(self, event: Event | Lost, attempt: int, worker: int = 0) -> float | None:
        """Make attempt number `attempt`. Returns the delay before the next, or None if it is handled or parked."""
        if (store := self._store) is None:
            failure = await self._call(attempt, event)
        else:
            try:
                failure = await self._attempt_in_transaction(store, event, attempt, worker, None)
            except StoreUnavailable as error:  # the event is not at fault, so it is never parked
                if (retry := self._plan.retry) is None or retry.wait_s(attempt) is None:
                    raise
                failure = error
        if failure is None:
            return None
        if (wait_s := _after(event, failure, attempt, self._plan)) is None:
            await self._before_parking(event)
            if store is None:
                await self._park(event, failure, attempt)
            else:
                await self._attempt_in_transaction(store, event, attempt, worker, failure)
        return wait_s

    async def _before_parking(self, event: Event | Lost) -> None:  # noqa: B027
        """Let a later process know that the event may have a dead-letter record."""

    async def _park(self, event: Event | Lost, failure: Exception, attempts: int) -> None:
        where = await self._do(partial(self._owned._park, event, failure, attempts))
        LOG.warning(
            "parked %s as %s after attempt %d: %s", event_label(event), where, attempts, describe_error(failure)
        )

    def _may_be_parked(self, event: Event | Lost) -> bool:
        """Return whether a previous process may have parked the event and then failed to commit that."""
        if self._plan.park is None:
            return False
        site = getattr(event, "site", None)
        first = self._first[site] = min(self._first.get(site, event.sequence), event.sequence)
        if isinstance(event, Lost) or event.tag is None:
            return False
        return first == event.sequence or self._owned._source.marks.was_parking(event)

    async def _attempt_in_transaction(
        self, store: PositionStore, event: Event | Lost, attempt: int, worker: int, parks: Exception | None
    ) -> Exception | None:
        """Call the handler, or park the event with the error `parks`. Return the handler's error, or commit."""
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
            await self._record(event, connection, worker)
            if self._may_be_parked(event) or parks is not None:
                # The write shows that the store works, this process holds the id, and the event has not taken effect.
                await self._do(store._flush)
                if parks is not None:
                    await self._park(event, parks, attempt)
                else:
                    await self._do(partial(self._owned._unpark, event))
            self._uncertain.add(event.sequence)
            with store._wrapping_errors("commit"):
                await self._result(connection.commit())
        except AlreadyDone:
            if event.sequence not in self._uncertain:
                raise
        finally:
            # sqlite3 keeps a closed connection's lock while a traceback still refers to one of its cursors.
            try:
                with suppress(*store._failures):
                    await self._result(connection.rollback())
            finally:
                with suppress(*store._failures):
                    await self._result(connection.close())
        self._uncertain.discard(event.sequence)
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
        LOG.warning(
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

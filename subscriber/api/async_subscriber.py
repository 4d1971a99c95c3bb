"""`AsyncSubscriber`: a Subscriber for asyncio."""

import asyncio
import inspect
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from totalorder.errors import Error, SettingsError, SubscriptionEnded
from totalorder.subscriber.api.failure_policy import FailurePolicy, Retry
from totalorder.subscriber.api.handler_loop import run_async
from totalorder.subscriber.api.subscriber import Subscriber
from totalorder.subscriber.api.worker_thread import WorkerThread
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Handed, Lost, position_of
from totalorder.subscriber.monitoring.metrics import Metrics
from totalorder.subscriber.position import Position
from totalorder.subscriber.standby.turn import cancelled_when
from totalorder.subscriber.validation import check_count, check_timeout

P = ParamSpec("P")
T = TypeVar("T")
_SLICE_S = 0.1
"""The longest that the worker thread waits for events at a time, and so the longest that it delays other calls."""


def _with_arguments_of(
    _: Callable[P, Subscriber[Any]],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    """Give the decorated method the signature of Subscriber, for documentation, editors and type checkers."""

    def decorate(init: Any) -> Any:
        init.__signature__ = inspect.signature(Subscriber.__init__)
        return init

    return decorate


class AsyncSubscriber(Generic[Handed]):
    """A Subscriber for asyncio, with the same arguments, order, guarantees and errors.

        async with AsyncSubscriber(["orders", "payments"], id="billing", domain="shop") as subscriber:
            async for event in subscriber:
                await handle(event)
                await subscriber.ack(event)

    It does not contact Kafka before `async with` or `await start()`, and it never blocks the event loop. A dedicated
    thread owns the Subscriber and runs one call at a time. That thread ends with the subscriber and does not keep the
    process alive.

    Only one task may wait for events at a time, because their order across tasks would be undefined; a second task gets
    an Error. Any task of the loop may make other calls, even during that wait. They run in order of arrival, and a
    waiting poll delays them by at most 0.1 s. Buffered events bypass the thread for up to a millisecond at a time. With
    `save_interval_s`, so do their acknowledgements.

    The callbacks `on_granted`, `on_change` and `on_stalled` run in the dedicated thread while the polling task waits.
    Use `loop.call_soon_threadsafe` to pass work to the loop. A callback must never wait for a call on this subscriber:
    that would deadlock.

    Cancellation loses nothing. If a poll is cancelled, the next poll returns its events, in order. Any other cancelled
    call still completes. A task that is cancelled inside `async with` leaves the block when `close` finishes:
    immediately, or within `outage_timeout_s` if no broker responds.

    Args:
        *arguments: As for Subscriber.
        **settings: As for Subscriber, except that `positions` is not supported.

    Raises:
        SettingsError: `positions` was given. `start` validates the other arguments.
    """

    @_with_arguments_of(Subscriber)
    def __init__(self, *arguments: Any, **settings: Any) -> None:
        inspect.signature(Subscriber).bind(*arguments, **settings)
        if settings.get("positions") is not None:
            raise SettingsError(
                "AsyncSubscriber does not support positions=: the transaction would belong to another thread",
                remedy="Run a Subscriber in a thread (asyncio.to_thread)",
            )
        self._make = partial(Subscriber[Handed], *arguments, **settings)
        self._clock: Callable[[], float] = settings.get("clock", time.monotonic)
        self._saves_each = not settings.get("save_interval_s")
        self._id: str = settings["id"]
        self._name = f"totalorder-{self._id}"
        self._owner: WorkerThread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._subscriber: Subscriber[Handed] | None = None
        self._closed = self._stopped = self._held = self._taking = False
        self._slice: asyncio.Future[EventBatch[Handed]] | None = None
        """The poll that the thread is running, or has finished for a cancelled call."""
        self._kept: deque[EventBatch[Handed]] = deque()
        """Events taken from the Subscriber and not yet returned to the application."""
        self._position: Position | None = None
        """Cached after each call in the thread. Reading it from the machine mutates it, so no other thread may."""
        self._acknowledged: Event | None = None
        """The last event that was acknowledged since then, without the thread."""

    def __repr__(self) -> str:
        subscriber: Subscriber[Handed] | None = getattr(self, "_subscriber", None)
        if subscriber is None:
            return "<AsyncSubscriber: not started>"
        return subscriber._format_repr("AsyncSubscriber", stopped=self.stopped)

    # --- start and shutdown -------------------------------------------------------------------------------------------

    async def start(self) -> Self:
        """Subscribe. `async with` calls this for you.

        Returns:
            This subscriber.

        Raises:
            Error: It was already started, or the Subscriber constructor failed. In the second case the instance cannot
                be reused.
        """
        if self._owner is not None:
            raise Error("this AsyncSubscriber was already started", remedy="Create a new one")
        self._owner, self._loop = WorkerThread(self._name), asyncio.get_running_loop()
        try:
            await asyncio.shield(self._owner.submit(partial(self._noting, self._begin)))
        except BaseException:
            # The thread may still be subscribing. It must not keep the id for a subscription that nobody uses.
            self._closed = True
            self._owner.submit(self._end)
            self._owner.finish()
            raise
        return self

    def _begin(self) -> None:
        with cancelled_when(lambda: self._closed or self._stopped):
            self._subscriber = self._make()

    def _end(self) -> None:
        if self._subscriber is not None:
            self._subscriber.close()

    async def close(self) -> None:
        """Send receipts, save the acknowledged position and disconnect from Kafka.

        The subscription stays active. Calling it again has no effect.
        """
        if self._closed or self._owner is None:
            return
        self._closed = True
        closing = self._owner.submit(self._end)
        self._owner.finish()
        await asyncio.shield(closing)

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await self.close()
        except Error:
            if error is None:
                raise

    def stop(self, *, drain: bool = False) -> None:
        """End `async for` after the current event. Safe to call from a signal handler or another thread.

        Args:
            drain: As in `Subscriber.stop`.
        """
        if drain:
            self._started.stop(drain=True)
        else:
            self._stopped = True

    @property
    def _started(self) -> Subscriber[Handed]:
        if self._subscriber is None:
            raise Error("this AsyncSubscriber is not started", remedy="Use `async with`, or await start()")
        return self._subscriber

    def _submit(self, work: Callable[[], T]) -> "asyncio.Future[T]":
        return self._open_owner().submit(partial(self._noting, work))

    def _open_owner(self) -> WorkerThread:
        """Return the worker thread. Raises unless the subscriber was started in this loop and is still open."""
        owner = self._owner if self._started else None
        if owner is None or self._closed:
            raise SubscriptionEnded(
                "this AsyncSubscriber is closed", remedy="Create a new one; it resumes after the last ack"
            )
        if self._loop is not asyncio.get_running_loop():  # another loop would lose the calls in progress
            raise Error(
                "this AsyncSubscriber was started in another event loop",
                remedy="Call close() and create a new one in this loop; it resumes after the last ack",
            )
        return owner

    def _noting(self, work: Callable[[], T]) -> T:
        done = work()
        with self._started._guard:
            self._position, self._acknowledged = self._started._source.position, None
        return done

    async def _do(self, work: Callable[[], T]) -> T:
        return await asyncio.shield(self._submit(work))

    # --- events -------------------------------------------------------------------------------------------------------

    async def poll(self, timeout_s: float = 0.0) -> Handed | None:
        """Return the next event, or None on timeout. See `Subscriber.poll`."""
        check_timeout(timeout_s)
        return self._at_once() or next(iter(await self._take(1, timeout_s)), None)

    async def poll_batch(self, max_events: int = 1_000, timeout_s: float = 0.0) -> EventBatch[Handed]:
        """Return the next events as a batch. See `Subscriber.poll_batch`."""
        check_count("max_events", max_events)
        check_timeout(timeout_s)
        return await self._take(max_events, timeout_s)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Handed:
        """Wait for the next event without a timeout. Iteration ends after `stop`, `close` or `unsubscribe`."""
        if not self._closed and not self.stopped:
            event = await self.poll(math.inf)
            if event is not None:
                return event
        raise StopAsyncIteration

    @property
    def _is_free(self) -> bool:
        """Whether a non-blocking call may bypass the thread. A round trip to it costs as much as 20 events."""
        is_open = self._owner is not None and not self._closed and self._owner.is_idle
        return is_open and self._loop is asyncio.get_running_loop()

    def _at_once(self) -> Handed | None:
        """Return a buffered event directly, for up to 1 ms after the thread's last one. Then other tasks get to run."""
        if self._taking or self._kept or self._slice is not None or not self._is_free:
            return None
        item: Handed | None = self._started._poll(None)
        return item

    async def _take(self, most: int, timeout_s: float) -> EventBatch[Handed]:
        if self._taking:
            raise Error(
                "Concurrent polls: two tasks are waiting for events from one AsyncSubscriber",
                remedy="Poll from one task only, so that the order is defined. Any task may make the other calls",
            )
        self._taking = True
        try:
            return await self._taken(most, self._clock() + timeout_s)
        finally:
            self._taking = False

    async def _taken(self, most: int, deadline: float) -> EventBatch[Handed]:
        """Return the next batch, starting with any events that a cancelled call left in `_slice` or `_kept`."""
        subscriber = self._started
        self._open_owner()
        while not self._closed:
            if self._kept and not self._held:
                subscriber._check()
                batch, rest = self._kept.popleft().split(most)
                if rest:
                    self._kept.appendleft(rest)
                return batch
            remaining = deadline - self._clock()
            if taken := await self._next_slice(most, max(0.0, min(remaining, _SLICE_S))):
                self._kept.append(taken)
                continue
            if self._kept and self._held and (subscriber.finished or subscriber.stopped):
                await asyncio.sleep(min(remaining, _SLICE_S))  # the thread no longer blocks, so avoid a busy loop
            if remaining <= 0 or self.finished or self.stopped:
                break
        return subscriber._source.empty_batch()

    async def _next_slice(self, most: int, timeout_s: float) -> EventBatch[Handed]:
        """Poll once in the thread. If cancelled, leave the result (events or an error) for the next call."""
        if self._slice is None:
            self._slice = self._submit(partial(self._started.poll_batch, most, timeout_s))
        if not self._slice.done():
            await asyncio.wait([self._slice])
        done, self._slice = self._slice, None
        return done.result()

    async def ack(self, event: Event | Lost | EventBatch[Handed]) -> None:
        """Acknowledge an event or batch and everything delivered before it. See `Subscriber.ack`."""
        if isinstance(event, Event) and not (self._saves_each and event.is_stamped) and self._is_free:
            self._started.ack(event)
            if self._acknowledged is None or event.sequence > self._acknowledged.sequence:
                self._acknowledged = event
        else:
            await self._do(lambda: self._started.ack(event))

    async def run(
        self,
        handler: Callable[[Handed], Awaitable[object]],
        *,
        retry: Retry | None = None,
        park: str | None = None,
        signals: bool = True,
    ) -> None:
        """Await `handler` for each event and acknowledge the event afterwards. See `Subscriber.run`.

        If the call is cancelled, the current event stays unacknowledged.

        Args:
            handler: An `async def` function that takes an event.
            retry: How to retry an event whose handler fails. None disables retries.
            park: The dead-letter topic for events that still fail.
            signals: Whether SIGTERM and SIGINT stop the loop gracefully.
        """
        await run_async(self, handler, FailurePolicy(retry=retry, park=park), signals=signals)

    async def _rest(self, timeout_s: float) -> None:
        """As Subscriber._rest."""
        deadline = self._clock() + timeout_s
        while not self._stopped and (remaining := deadline - self._clock()) > 0:
            await self._do(partial(self._started._rest, min(remaining, _SLICE_S)))

    async def _begin_run(self, plan: FailurePolicy) -> None:
        await self._do(lambda: self._started._begin_run(plan))

    async def _park(self, event: Event | Lost, error: Exception, attempts: int) -> str:
        return await self._do(lambda: self._started._park(event, error, attempts))

    def _leave(self, event: Event | Lost) -> None:
        self._started._leave(event)

    # --- the subscription ---------------------------------------------------------------------------------------------

    async def subscribe(self, topics: Iterable[str] | None = None, *, pattern: str | None = None) -> None:
        """Replace the subscribed topics. See `Subscriber.subscribe`."""
        await self._do(lambda: self._started.subscribe(topics, pattern=pattern))

    async def unsubscribe(self, topics: Iterable[str] | None = None, *, drain: bool = True) -> None:
        """End the subscription, or remove some topics from it. See `Subscriber.unsubscribe`."""
        ending = self._submit(lambda: self._started.unsubscribe(topics, drain=drain))
        if not drain:
            ending.add_done_callback(self._give_up_kept)  # runs even if this call is cancelled
        await asyncio.shield(ending)

    def _give_up_kept(self, ending: "asyncio.Future[None]") -> None:
        if not ending.cancelled() and ending.exception() is None:
            self._kept.clear()
            if not self._taking:
                self._slice = None

    def pause(self) -> None:
        """Suspend delivery until `resume`. Keep polling, because polls renew the lease."""
        self._started.pause()
        self._held = True

    def resume(self) -> None:
        """Resume delivery after `pause`."""
        self._started.resume()
        self._held = False

    async def save(self) -> None:
        """Write the acknowledged position to Kafka now."""
        await self._do(lambda: self._started.save())

    async def metrics(self) -> Metrics:
        """Return a snapshot of the subscriber's metrics."""
        return await self._do(lambda: self._started.metrics())

    @property
    def topics(self) -> tuple[str, ...]:
        """The subscribed topics at the point in the order that delivery has reached."""
        return self._started.topics

    @property
    def position(self) -> Position:
        """The acknowledged position. See `Subscriber.position`."""
        source, event = self._started._source, self._acknowledged
        known = (self._position, None if event is None else source.position_after(event))
        return position_of(None, 0) if self._position is None else max(each for each in known if each is not None)

    @property
    def granted_g(self) -> int:
        """The global sequence number of this process's latest grant, from which its set of topics applies."""
        return self._started.granted_g

    @property
    def finished(self) -> bool:
        """Whether the subscription has ended and all its events have been delivered."""
        return self._started.finished and not self._kept and self._slice is None

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called and any requested drain is complete."""
        return self._stopped or (self._subscriber is not None and self._subscriber.stopped and not self._kept)

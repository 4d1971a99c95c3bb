"""What AsyncSubscriber and AsyncReader share: a thread that owns the synchronous object, and polling through it."""

import asyncio
import inspect
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import TracebackType
from typing import Any, Concatenate, Self

from totalorder.errors import Error
from totalorder.subscriber.api.reader import Reader
from totalorder.subscriber.api.subscriber import Subscriber
from totalorder.subscriber.api.worker_thread import WorkerThread
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.cancellation import cancelled_when
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.monitoring.metrics import Metrics
from totalorder.subscriber.validation import check_count, check_timeout

SLICE_S = 0.1
"""The longest that the worker thread waits for events at a time, and so the longest that it delays other calls."""
_TURN_S = 0.002
"""How long a task may take ready events before the other tasks get a turn."""


def with_arguments_of[**P](
    kind: Callable[P, object],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    """Give the decorated method the signature of a constructor, for documentation, editors and type checkers."""

    def decorate(init: Any) -> Any:
        init.__signature__ = inspect.signature(kind.__init__)
        return init

    return decorate


class AsyncStream[S: Subscriber[Any] | Reader[Any], Handed: Event | Lost]:
    """The base class of AsyncSubscriber and AsyncReader. `kind` is the synchronous class."""

    _kind: str

    def __init__(self, kind: Callable[..., S], arguments: tuple[Any, ...], settings: dict[str, Any]) -> None:
        inspect.signature(kind).bind(*arguments, **settings)
        self._make = partial(kind, *arguments, **settings)
        self._clock: Callable[[], float] = settings.get("clock", time.monotonic)
        self._name = f"totalorder-{settings.get('id', 'reader')}"

        self._owner: WorkerThread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread = 0
        """The id of that loop's thread."""

        self._stream: S | None = None
        self._closed = self._stopped = self._held = self._taking = False

        self._slice: asyncio.Future[EventBatch[Handed]] | None = None
        """The poll that the thread is running, or has finished for a cancelled call."""
        self._polled = asyncio.Event()
        """Set when that poll has finished."""
        self._yield_at = -math.inf
        self._kept: deque[EventBatch[Handed]] = deque()
        """Events that the thread has taken and the application has not received yet."""

    def __repr__(self) -> str:
        if getattr(self, "_stream", None) is None:
            return f"<{self._kind}: not started>"
        return self._started._format_repr(self._kind, stopped=self.stopped)

    # --- start and shutdown -------------------------------------------------------------------------------------------

    async def start(self) -> Self:
        """Connect and start. `async with` calls this for you.

        Returns:
            This object.

        Raises:
            Error: It was already started, or the constructor of the synchronous class failed. In the second case the
                instance cannot be reused.
        """
        if self._owner is not None:
            raise Error(f"this {self._kind} was already started", remedy="Create a new one")
        self._owner, self._loop = WorkerThread(self._name), asyncio.get_running_loop()
        self._thread = threading.get_ident()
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
            self._stream = self._make()

    def _end(self) -> None:
        if self._stream is not None:
            self._stream.close()

    async def close(self) -> None:
        """Close like the synchronous class, and end the thread. Calling it again has no effect."""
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

    @property
    def _started(self) -> S:
        if self._stream is None:
            raise Error(f"this {self._kind} is not started", remedy="Use `async with`, or await start()")
        return self._stream

    def _submit[T](self, work: Callable[[], T]) -> "asyncio.Future[T]":
        return self._open_owner().submit(partial(self._noting, work))

    def _open_owner(self) -> WorkerThread:
        """Return the worker thread. Raises unless this object was started in this loop and is still open."""
        owner = self._owner if self._started else None
        if owner is None or self._closed:
            raise self._started._after_close(self._kind)
        if self._loop is not asyncio.get_running_loop():  # another loop would lose the calls in progress
            raise Error(
                f"this {self._kind} was started in another event loop",
                remedy="Call close() and create a new one in this loop",
            )
        return owner

    def _noting[T](self, work: Callable[[], T]) -> T:
        done = work()
        self._after_call()
        return done

    def _after_call(self) -> None:
        """Cache, in the thread, what the loop may not read itself."""

    def _before_slice(self) -> None:
        """Cache, in the loop, what the thread is about to change."""

    def _note_split(self, returned: EventBatch[Handed]) -> None:
        """Record that the application receives the first part of the kept events."""

    async def _do[T](self, work: Callable[[], T]) -> T:
        return await asyncio.shield(self._submit(work))

    # --- events -------------------------------------------------------------------------------------------------------

    async def poll(self, timeout_s: float = 0.0) -> Handed | None:
        """Return the next event, or None on timeout."""
        check_timeout(timeout_s)
        if self._clock() >= self._yield_at:
            await asyncio.sleep(0)
            self._yield_at = self._clock() + _TURN_S
        return (self._at_once() if self._is_free else None) or next(iter(await self._take(1, timeout_s)), None)

    async def poll_batch(self, max_events: int = 1_000, timeout_s: float = 0.0) -> EventBatch[Handed]:
        """Return the next events as soon as there is one, or an empty batch on timeout."""
        check_count("max_events", max_events)
        check_timeout(timeout_s)
        return await self._take(max_events, timeout_s)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Handed:
        """Wait for the next event without a timeout. Iteration ends after `stop` or `close`, or when `finished`."""
        if not self._closed and not self.stopped:
            event = await self.poll(math.inf)
            if event is not None:
                return event
        raise StopAsyncIteration

    @property
    def _is_free(self) -> bool:
        """Whether a non-blocking call may bypass the thread. A round trip to it costs as much as 20 events."""
        if self._owner is None or self._loop is None or self._closed or self._owner.busy:
            return False
        return self._thread == threading.get_ident() and self._loop.is_running()  # get_running_loop() is a system call

    def _at_once(self) -> Handed | None:
        """In the loop, return the cursor's next event, unless the thread is busy or has left events."""
        if self._owner is None or self._owner.busy or self._taking or self._kept or self._slice is not None:
            return None
        return self._stream._poll_at_once() if self._stream is not None and self._clock() < self._yield_at else None

    async def _take(
        self, max_events: int, timeout_s: float, has_moved: Callable[[], bool] | None = None
    ) -> EventBatch[Handed]:
        """Return the next batch, starting with any events that a cancelled call left in `_slice` or `_kept`."""
        with self._polling():
            deadline = self._clock() + timeout_s
            stream = self._started
            self._open_owner()

            while not self._closed:
                if self._kept and not self._held:
                    stream._check()
                    batch, rest = self._kept.popleft().split(max_events)
                    if rest:
                        self._kept.appendleft(rest)
                        self._note_split(batch)
                    return batch

                remaining = deadline - self._clock()
                if taken := await self._next_slice(
                    max_events, max(0.0, min(remaining, SLICE_S)), progress=has_moved is not None
                ):
                    self._kept.append(taken)
                    continue
                if self._kept and self._held and (stream.finished or stream.stopped):
                    await asyncio.sleep(min(remaining, SLICE_S))  # the thread no longer blocks, so avoid a busy loop
                if remaining <= 0 or self.finished or self.stopped or (has_moved is not None and has_moved()):
                    break
            return stream._source.empty_batch()

    @contextmanager
    def _polling(self) -> Iterator[None]:
        if self._taking:
            raise Error(
                f"Concurrent polls: two tasks are waiting for events from one {self._kind}",
                remedy="Poll from one task only, so that the order is defined. Any task may make the other calls",
            )
        self._taking = True
        try:
            yield
        finally:
            self._taking = False

    async def _next_slice(self, max_events: int, timeout_s: float, *, progress: bool) -> EventBatch[Handed]:
        """Poll once in the thread. If cancelled, leave the result (events or an error) for the next call."""
        if self._slice is None:
            self._before_slice()
            poll = partial(self._started._poll_batch, max_events, timeout_s, progress=progress)
            self._polled.clear()
            self._slice = self._open_owner().submit(partial(self._noting, poll), self._polled.set)
        await self._polled.wait()
        done, self._slice, self._yield_at = self._slice, None, self._clock() + _TURN_S
        return done.result()

    async def metrics(self) -> Metrics:
        """Return a snapshot of the metrics."""
        return await self._do(lambda: self._started.metrics())

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics at the point in the order that delivery has reached."""
        return self._started.topics

    @property
    def finished(self) -> bool:
        """Whether every event has been delivered and no more will follow."""
        return self._started.finished and not self._kept and self._slice is None

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called and any requested drain is complete."""
        return self._stopped or (self._stream is not None and self._stream.stopped and not self._kept)

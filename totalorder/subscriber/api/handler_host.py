"""Presents a Subscriber or an AsyncSubscriber to the package `handlers`. See `handlers.host.Host` for the methods."""

import math
import threading
from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Protocol, TypeVar

from totalorder.errors import Error, HandlerFailed
from totalorder.subscriber.api.event_stream import ITERATE_S, EventStream
from totalorder.subscriber.api.source import SubscriptionSource
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Handed, event_label, with_payload
from totalorder.subscriber.handlers.host import Host, Item, Window
from totalorder.subscriber.monitoring.monitor import Changed, News
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.positions.store import PositionStore, StoreConnections

T = TypeVar("T")


class _Outer(Protocol):
    """What both subscriber classes supply. They import this module, so it cannot name them."""

    _kind: str
    _stopped: bool
    _closed: bool

    @property
    def stopped(self) -> bool: ...
    def stop(self) -> None: ...
    def ack(self, event: Item, *, within: object = None) -> object: ...


class Hostable(EventStream[Handed]):
    """What a host uses of a Subscriber beyond EventStream."""

    _source: SubscriptionSource
    _id: str
    _store: PositionStore | None
    _stopped: bool
    _window: Window | None

    @abstractmethod
    def stop(self) -> None: ...
    @abstractmethod
    def ack(self, event: Item, *, within: object = None) -> None: ...
    @abstractmethod
    def _rest(self, timeout_s: float) -> None: ...


class _AsyncOuter(_Outer, Protocol):
    """What a host uses of an AsyncSubscriber."""

    _held: bool

    @property
    def _started(self) -> Hostable[Any]: ...
    def _polling(self) -> AbstractContextManager[None]: ...
    def _at_once(self) -> Item | None: ...
    def _acknowledge_at_once(self, event: object) -> bool: ...
    async def _do(self, work: Callable[[], T]) -> T: ...
    async def _rest(self, timeout_s: float) -> None: ...
    async def _leftover(self) -> list[Item]: ...
    async def __anext__(self) -> Item: ...
    async def poll_batch(self, max_events: int, timeout_s: float) -> EventBatch[Any]: ...


class BlockingHost(Host):
    """A Subscriber, whose polling thread is the one that calls `run`."""

    is_async = False

    def __init__(self, subscriber: Hostable[Any]) -> None:
        self._inner = subscriber
        self._outer: _Outer = subscriber
        """The object that the application holds."""
        self.id, self.source, self.guard = subscriber._id, subscriber._source, subscriber._guard
        self.store = None if subscriber._store is None else StoreConnections(subscriber._store)
        self._keep_acknowledgement = self.source.acknowledge_at_once

    @contextmanager
    def running(self) -> Iterator[None]:
        """Enclose `run`, and log whatever ends it, because a background task's exception is often never read."""
        guard = self._inner._guard
        try:
            with guard.handling():
                yield
        except BaseException as error:
            # Without logging handlers, Python would print the line next to the main thread's traceback.
            is_background = self.is_async or threading.current_thread() is not threading.main_thread()
            if error is not guard.logged and (is_background or LOG.hasHandlers()):
                self._log_end(error)
            raise

    def _log_end(self, error: BaseException) -> None:
        name = type(error).__name__
        if not isinstance(error, Exception):
            LOG.warning("run() of subscriber %r has ended: %s", self.id, name)
            return
        shows_trace = isinstance(error, HandlerFailed) or not isinstance(error, Error)
        LOG.error("run() of subscriber %r has ended: %s: %s", self.id, name, error, exc_info=shows_trace)

    @property
    def is_stopped(self) -> bool:
        return self._outer._stopped

    def closed_error(self) -> Error | None:
        return self._inner._after_close(self._outer._kind) if self._outer._closed else None

    def stop(self) -> None:
        self._outer.stop()

    def leave(self, event: Item) -> None:
        if self.guard.failure is None:
            self.guard.failure = HandlerFailed(
                f"run() ended without acknowledging {event_label(event)}",
                remedy="Create a new Subscriber with this id; it starts with that event",
            )

    @contextmanager
    def showing(self, window: Window) -> Iterator[None]:
        with self._only_caller():
            self._inner._window = window
            try:
                yield
            finally:
                self._inner._window = None

    def _only_caller(self) -> AbstractContextManager[None]:
        return self._inner._guard.owned()

    async def call(self, work: Callable[[], T]) -> T:
        return work()

    def take_at_once(self) -> Item | None:
        return None if self.source.is_stopped else self._inner._poll_at_once()

    def advancer(self) -> Callable[[], Item | None]:
        advance, deserializer = self.source.advance, self._inner._deserializer
        if advance is None or self._keep_acknowledgement is None:
            return lambda: None
        return advance if deserializer is None else lambda: with_payload(advance(), deserializer)

    def next_event(self) -> Any:
        return next(self._inner, None)

    def acknowledge_at_once(self, event: Item) -> bool:
        if self._keep_acknowledgement is None or self._inner._closed or not self._keep_acknowledgement(event):
            self._inner.ack(event)
        return True

    async def next_events(self, max_events: int) -> list[Item] | None:
        inner = self._inner
        if inner.stopped or inner._closed:
            return None
        events: list[Item] = list(inner._poll_batch(max_events, ITERATE_S))
        return None if not events and inner.finished else events

    async def keep_alive(self, timeout_s: float) -> None:
        def rest() -> None:
            self._inner._check()
            with self.guard:
                self._inner._source.rest(timeout_s)

        await self.call(rest)

    def acknowledge(self, event: Item, within: Any = None) -> Any:
        return self._outer.ack(event) if within is None else self._outer.ack(event, within=within)

    async def rest(self, timeout_s: float) -> bool:
        self._inner._rest(timeout_s)
        return not self._inner.stopped

    async def leftover(self) -> list[Item]:
        return []

    def prepare(self, park: str | None) -> None:
        self._inner._check()
        if park is not None:
            with self.guard, self._inner._guard.sparing():
                self._inner._source.open_dead_letters(park)

    def runs_alone(self, news: News) -> bool:
        return isinstance(news, Changed) or self._inner._callbacks[type(news)] is not None

    def poll(
        self,
        take: Callable[[], EventBatch[Any] | None],
        timeout_s: float,
        progress: Callable[[], object],
        *,
        callbacks: bool,
    ) -> list[Item]:
        events: list[Any] = list(self._inner._await(take, timeout_s, progress, callbacks=callbacks) or ())
        if (deserializer := self._inner._deserializer) is not None:
            events = [with_payload(event, deserializer) for event in events]
        return events

    def write_position(self, connection: Any, event: Item) -> None:
        self._inner.ack(event, within=connection)

    def park(self, event: Event, error: Exception, attempts: int) -> str:
        self._inner._check()
        with self.guard:
            return self._inner._source.park(event, error, attempts)

    def unpark(self, event: Event) -> None:
        self._inner._check()
        with self.guard:
            self._inner._source.unpark(event)


class AsyncHost(BlockingHost):
    """An AsyncSubscriber, whose dedicated thread polls."""

    is_async = True
    _outer: _AsyncOuter

    def __init__(self, subscriber: _AsyncOuter) -> None:
        super().__init__(subscriber._started)
        self._outer = subscriber
        if not self.source.options.live:  # the acknowledgement would move `position`, which the subscriber caches
            self._keep_acknowledgement = None

    def _only_caller(self) -> AbstractContextManager[None]:
        return self._outer._polling()

    async def call(self, work: Callable[[], T]) -> T:
        return await self._outer._do(work)

    def take_at_once(self) -> Item | None:
        return None if self._outer._stopped or self.source.is_stopped else self._outer._at_once()

    def advancer(self) -> Callable[[], Item | None]:
        advance, outer = super().advancer(), self._outer
        return lambda: None if outer._stopped or outer._closed or outer._held else advance()

    def next_event(self) -> Any:
        return anext(self._outer, None)

    def acknowledge_at_once(self, event: Item) -> bool:
        if self._keep_acknowledgement is not None and not self._outer._closed and self._keep_acknowledgement(event):
            return True
        return self._outer._acknowledge_at_once(event)

    async def next_events(self, max_events: int) -> list[Item] | None:
        if self._outer.stopped or self._outer._closed:
            return None
        return list(await self._outer.poll_batch(max_events, math.inf)) or None

    async def rest(self, timeout_s: float) -> bool:
        await self._outer._rest(timeout_s)
        return not self._outer.stopped

    async def leftover(self) -> list[Item]:
        return await self._outer._leftover()

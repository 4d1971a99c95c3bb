"""Presents a Subscriber or an AsyncSubscriber to the package `handlers`. See `handlers.host.Host` for the methods."""

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from totalorder.errors import Error, HandlerFailed
from totalorder.subscriber.api.event_stream import ITERATE_S
from totalorder.subscriber.api.internals import AsyncHostable, AsyncSubscriberInternals, Hostable, SubscriberInternals
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, event_label, with_payload
from totalorder.subscriber.handlers.host import Host, Item, Window
from totalorder.subscriber.monitoring.monitor import Changed, News
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.positions.store import StoreConnections
from totalorder.subscriber.redaction import message_of, redacted


class BlockingHost(Host):
    """A Subscriber, whose polling thread is the one that calls `run`."""

    is_async = False

    def __init__(self, subscriber: Hostable[Any], owner: AsyncHostable | None = None) -> None:
        self._subscriber = subscriber
        self._outer: Hostable[Any] | AsyncHostable = subscriber if owner is None else owner
        self._internals = internals = SubscriberInternals(subscriber, self._outer)

        self.id = internals.id
        self.source = internals.source
        self.guard = internals.guard
        self.store = None if internals.store is None else StoreConnections(internals.store)
        self._keep_acknowledgement = self.source.acknowledge_at_once

    @contextmanager
    def running(self) -> Iterator[None]:
        """Enclose `run`, and log whatever ends it, because a background task's exception is often never read."""
        guard = self._internals.guard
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
        trace = redacted(error) if shows_trace else None
        LOG.error("run() of subscriber %r has ended: %s: %s", self.id, name, message_of(error), exc_info=trace)

    @property
    def is_stopped(self) -> bool:
        return self._internals.is_stopped

    def closed_error(self) -> Error | None:
        return self._internals.error_if_closed()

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
            self._internals.show(window)
            try:
                yield
            finally:
                self._internals.show(None)

    def _only_caller(self) -> AbstractContextManager[None]:
        return self._internals.guard.owned()

    async def call[T](self, work: Callable[[], T]) -> T:
        return work()

    def take_at_once(self) -> Item | None:
        return None if self.source.is_stopped else self._internals.poll_at_once()

    def advancer(self) -> Callable[[], Item | None]:
        advance = self.source.advance
        deserializer = self._internals.deserializer
        if advance is None or self._keep_acknowledgement is None:
            return lambda: None
        return advance if deserializer is None else lambda: with_payload(advance(), deserializer)

    def next_event(self) -> Any:
        return next(self._subscriber, None)

    def acknowledge_at_once(self, event: Item) -> bool:
        if self._keep_acknowledgement is None or self._internals.is_closed or not self._keep_acknowledgement(event):
            self._subscriber.ack(event)
        return True

    async def next_events(self, max_events: int) -> list[Item] | None:
        if self._subscriber.stopped or self._internals.is_closed:
            return None
        events: list[Item] = list(self._internals.poll_batch(max_events, ITERATE_S))
        return None if not events and self._subscriber.finished else events

    async def keep_alive(self, timeout_s: float) -> None:
        def rest() -> None:
            self._internals.check()
            with self.guard:
                self._internals.source.rest(timeout_s)

        await self.call(rest)

    def acknowledge(self, event: Item, within: Any = None) -> Any:
        return self._outer.ack(event) if within is None else self._outer.ack(event, within=within)

    async def rest(self, timeout_s: float) -> bool:
        self._internals.rest(timeout_s)
        return not self._subscriber.stopped

    async def leftover(self) -> list[Item]:
        return []

    def prepare(self, park: str | None) -> None:
        self._internals.check()
        if park is not None:
            with self.guard, self._internals.guard.sparing():
                self._internals.source.open_dead_letters(park)

    def runs_alone(self, news: News) -> bool:
        return isinstance(news, Changed) or self._internals.has_callback(news)

    def poll(
        self,
        take: Callable[[], EventBatch[Any] | None],
        timeout_s: float,
        progress: Callable[[], object],
        *,
        callbacks: bool,
    ) -> list[Item]:
        events: list[Any] = list(self._internals.poll_with(take, timeout_s, progress, callbacks=callbacks) or ())
        if (deserializer := self._internals.deserializer) is not None:
            events = [with_payload(event, deserializer) for event in events]
        return events

    def write_position(self, connection: Any, event: Item) -> None:
        self._subscriber.ack(event, within=connection)

    def park(self, event: Event, error: Exception, attempts: int) -> str:
        self._internals.check()
        with self.guard:
            return self._internals.source.park(event, error, attempts)

    def unpark(self, event: Event) -> None:
        self._internals.check()
        with self.guard:
            self._internals.source.unpark(event)


class AsyncHost(BlockingHost):
    """An AsyncSubscriber, whose dedicated thread polls. The inherited methods use that thread's Subscriber."""

    is_async = True

    def __init__(self, subscriber: AsyncHostable) -> None:
        self._async_subscriber = subscriber
        self._async_internals = AsyncSubscriberInternals(subscriber)
        super().__init__(self._async_internals.started, subscriber)

        if not self.source.options.live:  # the acknowledgement would move `position`, which the subscriber caches
            self._keep_acknowledgement = None

    def _only_caller(self) -> AbstractContextManager[None]:
        return self._async_internals.polling()

    async def call[T](self, work: Callable[[], T]) -> T:
        return await self._async_internals.call(work)

    def take_at_once(self) -> Item | None:
        return None if self._internals.is_stopped or self.source.is_stopped else self._async_internals.poll_at_once()

    def advancer(self) -> Callable[[], Item | None]:
        return self._async_internals.while_delivering(super().advancer())

    def next_event(self) -> Any:
        return anext(self._async_subscriber, None)

    def acknowledge_at_once(self, event: Item) -> bool:
        internals = self._async_internals
        if self._keep_acknowledgement is not None and not internals.is_closed and self._keep_acknowledgement(event):
            return True
        return internals.acknowledge_at_once(event)

    async def next_events(self, max_events: int) -> list[Item] | None:
        if self._async_subscriber.stopped or self._async_internals.is_closed:
            return None
        return list(await self._async_subscriber.poll_batch(max_events, math.inf)) or None

    async def rest(self, timeout_s: float) -> bool:
        await self._async_internals.rest(timeout_s)
        return not self._async_subscriber.stopped

    async def leftover(self) -> list[Item]:
        return await self._async_internals.leftover()

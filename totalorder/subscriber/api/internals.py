"""What `handler_host` may use of a Subscriber or an AsyncSubscriber beyond its public API (docs/adr/0045).

Both classes import their hosts, so this module describes them with `Hostable` and `AsyncHostable`.
"""

from abc import abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Protocol

from totalorder.errors import Error
from totalorder.subscriber.api.event_stream import EventStream, StreamInternals
from totalorder.subscriber.api.source import SubscriptionSource
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Handed
from totalorder.subscriber.handlers.host import Item, Window
from totalorder.subscriber.monitoring.monitor import News
from totalorder.subscriber.positions.store import PositionStore


class Hostable(EventStream[Handed]):
    """The base class of Subscriber."""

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


class SubscriberInternals(StreamInternals[SubscriptionSource]):
    """The interface to a Subscriber. Only its polling thread may call the functions that poll or rest.

    `outer` is what the application stops and closes: that Subscriber, or the AsyncSubscriber that owns it.

    Attributes:
        id: The subscriber's id.
        store: Its `positions`.
        deserializer: Its `deserializer`.
        poll_at_once: Returns the next item, if that needs no I/O and no callback.
        poll_batch: As `Subscriber.poll_batch`.
        poll_with: Runs the polling loop with another function that takes events. It does not deserialize them.
        rest: Does the background work of `poll` without delivering events, until a timeout or `stop`.
    """

    def __init__(self, subscriber: Hostable[Any], outer: "Hostable[Any] | AsyncHostable") -> None:
        super().__init__(subscriber)
        self._subscriber = subscriber
        self._outer = outer

        self.id = subscriber._id
        self.store = subscriber._store
        self.deserializer = subscriber._deserializer

        self.poll_at_once = subscriber._poll_at_once
        self.poll_batch = subscriber._poll_batch
        self.poll_with = subscriber._await
        self.rest = subscriber._rest

    @property
    def is_stopped(self) -> bool:
        """Whether `stop` was called without `drain`."""
        return self._outer._stopped

    def error_if_closed(self) -> Error | None:
        """Return the error for a call on the subscriber, if it is closed."""
        return self.closed_error(self._outer._kind) if self._outer._closed else None

    def has_callback(self, news: News) -> bool:
        """Return whether the application has a callback for this notification."""
        return self._subscriber._callbacks[type(news)] is not None

    def show(self, window: Window | None) -> None:
        """Show the window of a concurrent `run` to `ack` and `metrics`. None removes it."""
        self._subscriber._window = window


class AsyncHostable(Protocol):
    """An AsyncSubscriber."""

    _kind: str
    _stopped: bool
    _closed: bool
    _held: bool

    @property
    def stopped(self) -> bool: ...
    def stop(self) -> None: ...
    async def ack(self, event: Item, *, within: object = None) -> None: ...
    async def poll_batch(self, max_events: int, timeout_s: float) -> EventBatch[Any]: ...
    async def __anext__(self) -> Item: ...

    @property
    def _started(self) -> Hostable[Any]: ...
    def _polling(self) -> AbstractContextManager[None]: ...
    def _at_once(self) -> Item | None: ...
    def _acknowledge_at_once(self, event: object) -> bool: ...
    async def _do[T](self, work: Callable[[], T]) -> T: ...
    async def _rest(self, timeout_s: float) -> None: ...
    async def _leftover(self) -> list[Item]: ...


class AsyncSubscriberInternals:
    """The interface to an AsyncSubscriber, for its event loop. Raises Error if the subscriber is not started.

    Attributes:
        started: The Subscriber that the dedicated thread owns.
        call: Calls a function in that thread.
        polling: Returns a context in which no other task may poll.
        poll_at_once: Returns the next item, if that does not need the thread.
        acknowledge_at_once: Acknowledges an event, or returns False if that needs the thread.
        rest: Does the background work of `poll` without delivering events, until a timeout or `stop`.
        leftover: Returns the events that a cancelled poll has taken.
    """

    def __init__(self, subscriber: AsyncHostable) -> None:
        self._subscriber = subscriber
        self.started = subscriber._started

        self.call = subscriber._do
        self.polling = subscriber._polling
        self.poll_at_once = subscriber._at_once
        self.acknowledge_at_once = subscriber._acknowledge_at_once
        self.rest = subscriber._rest
        self.leftover = subscriber._leftover

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called. The thread may not have closed its Subscriber yet."""
        return self._subscriber._closed

    def while_delivering(self, take: Callable[[], Item | None]) -> Callable[[], Item | None]:
        """Return a function that calls `take`, unless the subscriber is stopped, closed or paused."""
        subscriber = self._subscriber  # it runs for every event, so it avoids the properties
        return lambda: None if subscriber._stopped or subscriber._closed or subscriber._held else take()

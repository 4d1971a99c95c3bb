"""What this package needs of a subscriber. `api.handler_host` implements it.

The loops are written once, as coroutines. With a Subscriber nothing in them suspends, so they need no event loop.
"""

from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, suppress
from typing import Any, Protocol

from totalorder.errors import Error
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.monitoring.monitor import News
from totalorder.subscriber.options import Options
from totalorder.subscriber.positions.marks import Marks
from totalorder.subscriber.positions.store import StoreConnections
from totalorder.subscriber.receipts.journal import DeliveryJournal

Item = Event | Lost
Delivered = Event | Lost | EventBatch[Any]


def run_blocking(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends."""
    with suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("the loop of a Subscriber was suspended")


class Source(Protocol):
    """A part of `api.source.SubscriptionSource`, which documents it."""

    clock: Callable[[], float]
    news: deque[News]
    journal: DeliveryJournal | None
    marks: Marks | None
    marked: int
    marked_filter: Any
    is_paused: bool
    options: Options
    is_stopped: bool
    is_draining: bool
    oldest_unfinished: Callable[[], Item | None]
    unfinished_s: Callable[[], float]

    @property
    def filtered(self) -> int: ...
    @property
    def finished(self) -> bool: ...
    def take(self) -> Item | None: ...
    def take_batch(self, max_events: int) -> EventBatch[Any] | None: ...
    def rest(self, timeout_s: float) -> None: ...
    def acknowledge(self, item: Delivered) -> None: ...
    def write_position(self, connection: Any, item: Delivered) -> None: ...
    def committed_sequence(self) -> int: ...
    def note_finished(self, sequence: int) -> None: ...
    def was_parked(self, event: Event) -> bool: ...
    def set_concurrent(self, *, is_concurrent: bool) -> None: ...


class Guard(Protocol):
    """Held during a call that changes the source. An error inside it, or setting `failure`, ends the subscriber."""

    failure: Error | None

    def __enter__(self) -> None: ...
    def __exit__(self, kind: Any, error: Any, trace: Any, /) -> None: ...


class Window(Protocol):
    """What a concurrent `run` shows to its subscriber."""

    @property
    def has_unacknowledged(self) -> bool:
        """Whether an `ack` by the application could skip events."""

    def metrics(self) -> dict[str, Any]:
        """Return the window's fields of Metrics."""


class Host(Protocol):
    """A Subscriber or AsyncSubscriber during one call of `run`."""

    id: str
    is_async: bool
    source: Source
    guard: Guard
    store: StoreConnections | None

    # --- in any thread ------------------------------------------------------------------------------------------------

    @property
    def is_stopped(self) -> bool:
        """Whether `stop` was called without `drain`."""

    def closed_error(self) -> Error | None:
        """Return the error for a call on the subscriber, if it is closed."""

    def stop(self) -> None:
        """See Subscriber."""

    def leave(self, event: Item) -> None:
        """Stop delivering, because acknowledging any later event would also acknowledge this one."""

    # --- in the thread or event loop of `run` -------------------------------------------------------------------------

    def showing(self, window: Window) -> AbstractContextManager[None]:
        """Show the window, and refuse calls from other threads or polls from other tasks."""

    async def call[T](self, work: Callable[[], T]) -> T:
        """Call a function in the polling thread."""

    def take_at_once(self) -> Item | None:
        """Return the next event if that needs no waiting. None does not mean that there is none."""

    def acknowledge_at_once(self, event: Item) -> bool:
        """Acknowledge an event without a store. Returns False instead if `acknowledge` must be awaited."""

    def advancer(self) -> Callable[[], Item | None]:
        """Return a function that takes the next event and acknowledges the last, or else only returns None."""

    def next_event(self) -> Any:
        """Return the next event, or None at the end. With `is_async`, await the result."""

    async def next_events(self, max_events: int) -> list[Item] | None:
        """Wait a while for an event, and return those that are waiting. Returns None at the end."""

    async def keep_alive(self, timeout_s: float) -> None:
        """Do the background work of `poll` once, waiting up to `timeout_s` for input."""

    def acknowledge(self, event: Item, within: Any = None) -> Any:
        """Call the subscriber's `ack`. With `is_async`, await the result."""

    async def rest(self, timeout_s: float) -> bool:
        """Do the background work of `poll` for a while. Returns False as soon as the subscriber is stopped."""

    async def leftover(self) -> list[Item]:
        """Return the events that a cancelled poll has taken from the source."""

    # --- in the polling thread ----------------------------------------------------------------------------------------

    def prepare(self, park: str | None) -> None:
        """Check that the subscriber is usable, and select the dead-letter topic."""

    def runs_alone(self, news: News) -> bool:
        """Return whether a notification must wait for the earlier events: it has a callback, or changes the topics."""

    def poll(
        self,
        take: Callable[[], EventBatch[Any] | None],
        timeout_s: float,
        progress: Callable[[], object],
        *,
        callbacks: bool,
    ) -> list[Item]:
        """Wait for the events of `take`. Returns none when `progress` changes, or a callback is due but not allowed."""

    def write_position(self, connection: Any, event: Item) -> None:
        """Acknowledge an event in a blocking transaction."""

    def park(self, event: Event, error: Exception, attempts: int) -> str:
        """Park the event. Returns the record's location once it is durable."""

    def unpark(self, event: Event) -> None:
        """Delete the event's dead-letter record, if it has one."""

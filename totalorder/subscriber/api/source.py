"""The interface between the front end (Subscriber and Reader) and whatever supplies the events (docs/adr/0045).

The front end has the polling loop, the call guard, callbacks, payloads and `run`. A source has the order and the
connections. It is ready when its constructor returns, and releases everything if the constructor raises.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from totalorder.errors import Error
from totalorder.subscriber.api.selection import Selection
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.live_position import LivePosition
from totalorder.subscriber.monitoring.condition import ServiceCondition, no_condition
from totalorder.subscriber.monitoring.metrics import Metrics
from totalorder.subscriber.monitoring.monitor import News
from totalorder.subscriber.options import Options
from totalorder.subscriber.positions.marks import Marks

if TYPE_CHECKING:  # A Reader would load a Subscriber's whole session.
    from totalorder.subscriber.receipts.journal import DeliveryJournal
    from totalorder.subscriber.sync.waiting import SubscriberTracker

Delivered = Event | Lost | EventBatch[Any]


class StreamSource(ABC):
    """Supplies events in their order. After an error, only `close` may be called."""

    marked_filter: Any = None
    """While this is a MarkedEventFilter, call its `take`, `take_batch` and `write_position` instead of the source's."""
    journal: "DeliveryJournal | None" = None
    """Where a subscription that sends receipts records what becomes of each event."""
    is_stopped = is_draining = False
    """`stop` sets these, from any thread. A draining source sets `is_stopped` when it has drained."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.clock = options.clock
        self.selection = None if options.where is None else Selection(options.where)
        self.name = options.domain
        """The name of the domain or federation."""
        self.news: deque[News] = deque()
        """Notifications for the callbacks. No event is taken until the front end has removed them."""
        self.on_tick: list[Callable[[], None]] = []
        """Functions that the polling thread calls about once a second."""
        self._notify_at = 0.0

    def _notify_listeners(self, *, always: bool = False) -> None:
        """Call `on_tick` if that is due. In a domain, the session's Reporter does this instead."""
        if self.on_tick and (always or self.clock() >= self._notify_at):
            self._notify_at = self.clock() + 1
            for listener in list(self.on_tick):
                listener()

    def take_at_once(self) -> Event | None:
        """Return the next event if that needs no I/O and no callback. None does not mean that there is none."""
        return None

    def take_batch_at_once(self, count: int) -> EventBatch[Any] | None:  # noqa: ARG002
        """Likewise return exactly `count` events."""
        return None

    def record_taken(self) -> None:  # noqa: B027
        """Record what was taken and acknowledged at once. Call it before reading any state."""

    def close_cursor(self) -> None:  # noqa: B027
        """Do the same before any other call, after which nothing is taken at once until the next `take`."""

    @abstractmethod
    def take(self) -> Event | Lost | None:
        """Do the work that is due, and return the next item that passes the filter, without waiting for one."""

    @abstractmethod
    def take_batch(self, max_events: int) -> EventBatch[Any] | None:
        """Like `take`, for up to `max_events` items. Without any, the result is None or an empty batch."""

    def explain(self, error: BaseException) -> Error | None:  # noqa: ARG002
        """Return the underlying cause of a fatal error, if the source can find one."""
        return None

    def empty_batch(self) -> EventBatch[Any]:
        """Return the result of a `poll_batch` that found nothing."""
        return EventBatch((), ())

    @abstractmethod
    def pump(self, timeout_s: float) -> None:
        """Process new input, waiting up to `timeout_s` if there is none."""

    @property
    def progress(self) -> object:
        """A value that changes when `poll_batch(progress=True)` should return."""
        return None

    def watch_progress(self, *, is_watched: bool) -> None:  # noqa: B027
        """Note whether the next polls wait for `progress`. Otherwise it may lag by a second or two."""

    @property
    def filtered(self) -> int:
        """The number of events that the filter has dropped."""
        return 0 if self.selection is None else self.selection.dropped

    @property
    @abstractmethod
    def topics(self) -> tuple[str, ...]:
        """The topics at the point in the order that delivery has reached."""

    @property
    @abstractmethod
    def position(self) -> Any:
        """See Reader and Subscriber. It is None if the order has no positions."""

    @property
    @abstractmethod
    def finished(self) -> bool:
        """Whether every event has been taken and no more will follow."""

    @abstractmethod
    def metrics(self) -> Metrics:
        """Return the counters, and what delivery is waiting for."""

    @abstractmethod
    def describe(self) -> str:
        """Return the text that follows the class name in a repr."""

    @abstractmethod
    def close(self, failure: Error | None) -> None:
        """Disconnect. `failure` is the error that ended delivery, which decides whether a position may be saved."""


class ReadingSource(StreamSource):
    """The source of a Reader."""

    @property
    @abstractmethod
    def frontier(self) -> Any:
        """See Reader."""

    @property
    def progress(self) -> object:
        """See StreamSource."""
        return self.frontier

    @property
    def live_frontier(self) -> LivePosition | None:
        """See Reader."""
        return None

    @property
    def compacted(self) -> int:
        """See Reader."""
        return 0

    @property
    def silent_s(self) -> float:
        """See Reader."""
        return 0.0


class SubscriptionSource(StreamSource):
    """The source of a Subscriber: it also acknowledges, saves and changes its topics."""

    is_paused = False
    acknowledge_at_once: Callable[[Any], bool] | None = None
    """Acknowledges an event that needs neither checks nor I/O. For anything else it only returns False."""
    advance: Callable[[], Event | None] | None = None
    """Returns the next event and acknowledges the earlier ones, if that needs no check. Otherwise it does nothing."""

    marks: Marks | None = None
    """The id's marks, if there is a position store."""
    marked = 0
    """The number of events that were skipped because of a previous process's marks."""
    oldest_unfinished: Callable[[], Event | Lost | None] = staticmethod(lambda: None)
    """During `run`, returns the oldest event that is being handled or awaits a retry. Safe in any thread."""
    names_events = True
    """Whether the errors of `sync` may name that event. A service's callers must learn nothing of it."""
    unfinished_s: Callable[[], float] = staticmethod(lambda: 0.0)
    """Returns for how many seconds that event has been the oldest, or 0. Safe in any thread."""
    condition: Callable[[], ServiceCondition | None] = staticmethod(no_condition)
    """Returns a service's condition, which polling, resting and `close` save. It must be cheap and thread-safe."""

    def pause(self, *, is_paused: bool) -> None:
        """Suspend or resume delivery."""
        self.is_paused = is_paused

    def drain(self) -> None:
        """Stop once the events that exist by now are delivered. Safe in any thread."""
        self.is_draining = True

    @abstractmethod
    def rest(self, timeout_s: float) -> None:
        """Like `pump`, with the periodic work of `take`, for a caller that takes no events."""

    @abstractmethod
    def check_successor(self) -> None:
        """Raise Fenced if another process has taken over the id by now. It may take a few seconds."""

    @abstractmethod
    def has_delivered(self, item: Delivered) -> bool:
        """Return whether this source can have returned the event or non-empty batch."""

    @abstractmethod
    def acknowledge(self, item: Delivered) -> None:
        """Acknowledge the item and all earlier ones, if there is no position store."""

    @abstractmethod
    def write_position(self, connection: Any, item: Delivered) -> None:
        """Acknowledge likewise in the application's transaction. After most errors, the source remains usable."""

    @abstractmethod
    def committed_sequence(self) -> int:
        """Ask the position store, and return the last delivery number that it is known to have committed."""

    @abstractmethod
    def set_concurrent(self, *, is_concurrent: bool) -> None:
        """With concurrent handlers, saves are periodic."""

    @property
    @abstractmethod
    def tracker(self) -> "SubscriberTracker[Any]":
        """What `sync` and `catch_up` wait with."""

    def note_finished(self, sequence: int) -> None:
        """Note for `sync` that all deliveries through this number have taken effect. Safe in any thread."""
        self.tracker.note_finished(sequence)

    def position_after(self, event: Event) -> Any:
        """Return a position that `position` reaches when the event is acknowledged, or None. Safe in any thread."""
        return None if event.origin is None else event.position

    @abstractmethod
    def save(self) -> None:
        """Write the acknowledged position to Kafka."""

    @abstractmethod
    def choose(self, topics: Iterable[str] | None, pattern: str | None) -> Any:
        """Validate a change of topics without changing anything, and return the argument for `subscribe`."""

    @abstractmethod
    def subscribe(self, choice: Any) -> None:
        """Replace the topics."""

    @abstractmethod
    def unsubscribe(self, *, drain: bool) -> None:
        """End the subscription."""

    @abstractmethod
    def requested_topics(self) -> set[str]:
        """Return the newest set of topics. Raises SettingsError if topics cannot be removed from it by name."""

    def expand(self, topic: str) -> set[str]:
        """Return the names, as in `requested_topics`, that a name given by the application stands for."""
        return {topic}

    @property
    def granted_g(self) -> int:
        """See Subscriber."""
        return 0

    @abstractmethod
    def open_dead_letters(self, topic: str) -> None:
        """Select the dead-letter topic. Raises SettingsError, and changes nothing, if it is unsuitable."""

    @abstractmethod
    def was_parked(self, event: Event) -> bool:
        """With a store, return whether the event may have been parked at `open_dead_letters`. Safe in any thread."""

    @abstractmethod
    def unpark(self, event: Event) -> None:
        """Delete an event's dead-letter record, if it has one."""

    @abstractmethod
    def park(self, event: Event, error: Exception, attempts: int) -> str:
        """Write an event to the dead-letter topic. Returns the record's location once it is durable."""

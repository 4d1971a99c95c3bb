"""What Subscriber and Reader share: the polling loop, callbacks, iteration and the context manager."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Any, Protocol, Self, cast

from totalorder.errors import Error, SettingsError
from totalorder.subscriber.api.call_guard import CallGuard
from totalorder.subscriber.api.source import StreamSource
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Lost, with_payload
from totalorder.subscriber.monitoring.metrics import Metrics
from totalorder.subscriber.monitoring.monitor import Changed, Granted, Stalled
from totalorder.subscriber.options import Options
from totalorder.subscriber.unstarted import discard_unstarted
from totalorder.subscriber.validation import REGULAR_CALLBACK, check_count, check_timeout

ITERATE_S = 0.5
"""The longest wait before a stop request is noticed."""


class EventStream[Handed: Event | Lost = Event](ABC):
    """The base class of Subscriber and Reader. Their constructors call `_open`."""

    _kind: str
    _restart_hint: str
    """See CallGuard."""
    _closed_error: type[Error] = Error
    _source: StreamSource
    _closed = False

    def _open(self, options: Options) -> None:
        self._guard = CallGuard(self._kind, restart_hint=self._restart_hint)
        self._deserializer = options.deserializer
        self._callbacks = {Granted: options.on_granted, Changed: options.on_change, Stalled: options.on_stalled}
        with self._guard.reporting_defects():
            self._source = self._new_source(options)
        self._guard.explain = self._source.explain
        self._guard.before_call = self._source.close_cursor

    @abstractmethod
    def _new_source(self, options: Options) -> StreamSource:
        """Connect to the source that the options select."""

    def _record_taken(self) -> None:
        """Bring the source's state up to date, from any thread. A call that is in progress has already done so."""
        self._guard.borrow(self._source.record_taken)

    @property
    def _session(self) -> Any:
        """A domain's session, for tests."""
        self._guard.borrow(self._source.close_cursor)
        return self._source.session  # type: ignore[attr-defined]

    _transport = property(lambda self: self._source.transport, doc="A domain's Kafka client, for tests.")

    def __repr__(self) -> str:
        return self._format_repr(self._kind, stopped=hasattr(self, "_source") and self._source.is_stopped)

    def _format_repr(self, kind: str, *, stopped: bool) -> str:
        """Format the repr. Safe to call at any time. It omits the settings, which may contain secrets."""
        if not hasattr(self, "_source"):
            return f"<{kind}: not started>"
        self._record_taken()
        source = self._source
        failure = self._guard.failure
        states = {
            "paused": getattr(source, "is_paused", False),
            "finished": source.finished,
            "stopped": stopped,
            f"ended by {type(failure).__name__}": failure is not None,
            "closed": self._closed,
        }
        return f"<{kind} {', '.join([source.describe(), *(word for word, holds in states.items() if holds)])}>"

    def _check(self) -> None:
        if self._guard.failure is not None:
            raise self._guard.failure
        if self._closed:
            raise self._after_close(self._kind)

    def _after_close(self, kind: str) -> Error:
        return self._closed_error(f"this {kind} is closed", remedy=f"Create a new one: {self._restart_hint}")

    def poll(self, timeout_s: float = 0.0) -> Handed | None:
        """Return the next event.

        Args:
            timeout_s: How many seconds to wait for an event.

        Returns:
            The event, or None on timeout, when `finished` or while paused. With `on_lost="skip"` it may be a Lost.

        Raises:
            Fenced: Another process took over a Subscriber's id.
            SubscriptionEnded: A Subscriber's lease expired, its id was unsubscribed elsewhere, or it is closed.
            EventsLost: Kafka has deleted events or stamps that are still needed; see `on_lost`.
            BrokerUnavailable: No broker responded for `outage_timeout_s`.
            Contradiction: The domain's records contradict each other.
            WireError: A record in the domain's own topics is malformed.
            Defect: An internal invariant of totalorder failed.
        """
        if timeout_s is not ITERATE_S:
            check_timeout(timeout_s)
        if (item := self._poll_at_once()) is None:
            item = self._await((self._source.marked_filter or self._source).take, timeout_s)
            if self._deserializer is not None:
                item = with_payload(item, self._deserializer)
        return item  # type: ignore[no-any-return]

    def _poll_at_once(self) -> Any:
        """Return the next item if that needs no I/O and no callback."""
        source = self._source
        if self._closed or source.marked_filter or (item := self._guard.attempt(source.take_at_once)) is None:
            return self._check()
        return item if self._deserializer is None else with_payload(item, self._deserializer)

    def _poll_batch(self, max_events: int, timeout_s: float, *, progress: bool = False) -> EventBatch[Handed]:
        check_count("max_events", max_events)
        check_timeout(timeout_s)
        source = self._source
        source.watch_progress(is_watched=progress)
        take = partial((source.marked_filter or source).take_batch, max_events)
        found = None if self._closed else self._guard.attempt(partial(source.take_batch_at_once, max_events))
        found = found or self._await(take, timeout_s, (lambda: source.progress) if progress else None)
        found = found or source.empty_batch()
        return found if self._deserializer is None else found.with_deserializer(self._deserializer)

    def _await[T](
        self,
        take: Callable[[], T],
        timeout_s: float,
        progress: Callable[[], object] | None = None,
        *,
        callbacks: bool = True,
    ) -> T | None:
        """Return the first true result of `take`, or None at the timeout, at the end, or when `progress` changes.

        Without `callbacks`, it also returns None when one is due.
        """
        source = self._source
        was_closed = self._closed
        pumped = False
        deadline = source.clock() + timeout_s
        before = progress and progress()

        while True:
            if source.news:
                if not callbacks:
                    return None
                self._run_callbacks()
                if self._closed and not was_closed:
                    return None

            self._check()
            with self._guard:
                while not source.news:
                    filtered = source.filtered
                    if found := take():
                        return found
                    if source.news:
                        break
                    if source.finished or (progress is not None and progress() != before):
                        return None
                    left_s = deadline - source.clock()
                    if (source.is_stopped and (pumped or source.is_draining)) or (pumped and left_s <= 0):
                        return None
                    # If the filter dropped what was taken, more may be ready.
                    source.pump(max(0.0, min(left_s, ITERATE_S)) if source.filtered == filtered else 0.0)
                    pumped = True

    def _run_callbacks(self) -> None:
        """Run the queued callbacks outside the call guard, so that nothing they do or raise can corrupt the state."""
        while self._source.news:
            news = self._source.news.popleft()
            if (callback := self._callbacks[type(news)]) is not None:
                try:
                    with self._guard.handling():
                        result = callback(news)
                except (StopIteration, StopAsyncIteration) as error:  # these would end the caller's loop silently
                    raise RuntimeError(f"a callback raised {type(error).__name__}") from error
                if (unstarted := discard_unstarted(result)) is not None:
                    raise SettingsError(f"a callback returned {unstarted}, which never runs", remedy=REGULAR_CALLBACK)

    def metrics(self) -> Metrics:
        """Return a snapshot of the metrics. For a Reader, those of acknowledgements and the subscription are 0."""
        self._record_taken()
        return self._source.metrics()

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics at the point in the order that delivery has reached. It is empty for a Reader with `pattern`."""
        return self._source.topics

    @property
    def finished(self) -> bool:
        """Whether every event up to the end of the subscription, or up to `until`, has been delivered."""
        self._record_taken()
        return self._source.finished

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called and any requested drain is complete."""
        return self._source.is_stopped

    def close(self) -> None:
        """Disconnect. It has no effect if this object is already closed, or in a forked process."""
        if self._closed or self._guard.is_forked:
            return
        with self._guard:
            self._closed = True
            self._source.close(self._guard.failure)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Handed:
        """Wait for the next event without a timeout. Iteration ends after `stop` or `close`, or when `finished`."""
        while not self._source.is_stopped and not self._closed:
            event = self.poll(ITERATE_S)
            if event is not None:
                return event
            if self._source.finished:
                break
        raise StopIteration

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self.close()
        except Error:
            if error is None:
                raise


class _HasSource[S_co: StreamSource](Protocol):
    @property
    def _source(self) -> S_co: ...


class StreamInternals[S_co: StreamSource]:
    """What export, relays and CDC may use of a Subscriber or Reader beyond its public API (docs/adr/0045).

    Attributes:
        source: The stream's source.
        guard: Hold it during a call that changes the source. Setting its `failure` ends the stream.
        check: Raises the error that ended the stream, or that of a closed stream.
        closed_error: Returns the latter, for the class with the given name.
    """

    def __init__(self, stream: _HasSource[S_co]) -> None:
        self._stream = cast("EventStream[Any]", stream)
        self.source = stream._source
        self.guard = self._stream._guard
        self.check = self._stream._check
        self.closed_error = self._stream._after_close

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._stream._closed

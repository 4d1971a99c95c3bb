"""What Subscriber and Reader share: iteration, the context manager and filtering."""

from abc import ABC, abstractmethod
from types import TracebackType
from typing import Any, Generic, Protocol, Self

from totalorder.errors import Error
from totalorder.subscriber.api.selection import Selection
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Handed, Lost

ITERATE_S = 0.5
"""The longest wait before a stop request is noticed."""


class EventSource(Protocol):
    """A stamped session, or a live session above one."""

    @property
    def available(self) -> int: ...
    def deliver_next(self) -> Event | Lost | None: ...
    def deliver_batch(self, most: int) -> EventBatch[Any]: ...


class EventStream(ABC, Generic[Handed]):
    """The base class of Subscriber and Reader."""

    _selection: Selection | None
    _stopped = _closed = False

    @abstractmethod
    def poll(self, timeout_s: float = 0.0) -> Handed | None:
        """Return the next event, or None."""

    @property
    @abstractmethod
    def finished(self) -> bool:
        """Whether no more events will follow."""

    @abstractmethod
    def close(self) -> None:
        """Disconnect from Kafka."""

    def _next_event(self, source: EventSource) -> Event | Lost | None:
        if self._selection is None:
            return source.deliver_next()
        try:
            return self._selection.next_event(source.deliver_next, source.available)
        finally:
            self._after_filter(self._selection)

    def _next_batch(self, source: EventSource, most: int) -> EventBatch[Any]:
        if self._selection is None:
            return source.deliver_batch(most)
        while True:
            batch = source.deliver_batch(most)
            selected = self._selection.of_batch(batch)
            self._after_filter(self._selection)
            if selected or not batch or not source.available:
                return selected

    def _after_filter(self, selection: Selection) -> None:
        """Do what is due after the filter may have dropped events."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Handed:
        """Wait for the next event without a timeout. Iteration ends after `stop` or `close`, or when `finished`."""
        while not self._stopped and not self._closed:
            event = self.poll(ITERATE_S)
            if event is not None:
                return event
            if self.finished:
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

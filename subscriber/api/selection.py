"""Applies `where=` to the events that a session delivers."""

from collections.abc import Callable
from typing import Any

from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.filters import EventFields, Filter


class Selection:
    """Drops the events that a filter rejects, and tracks which of them an acknowledgement covers.

    A `Lost` always passes, because nobody knows whether the lost events would have matched.
    """

    def __init__(self, where: str) -> None:
        self._filter = Filter.parse(where)
        self.dropped = 0
        """The number of events that the filter has rejected."""
        self.returned = 0
        """The delivery number of the last event that passed."""

    def next_event(self, deliver: Callable[[], Event | Lost | None], most: int) -> Event | Lost | None:
        """Return the first of at most `most` deliveries that passes, or None."""
        for _ in range(most):
            event = deliver()
            if event is None:
                break
            if isinstance(event, Lost) or self._passes(event):
                self.returned = event.sequence
                return event
            self.dropped += 1
        return None

    def of_batch(self, batch: EventBatch[Any]) -> EventBatch[Any]:
        """Return the part of a batch that passes."""
        columns = zip(batch.topic, batch.key, batch.value, batch.headers, strict=True)
        selected = batch.select([self._filter.accepts(EventFields(*fields)) for fields in columns])
        self.dropped += len(batch) - len(selected)
        self.returned = selected.sequence or self.returned
        return selected

    def _passes(self, event: Event) -> bool:
        return self._filter.matches(topic=event.topic, key=event.key, value=event.value, headers=event.headers)

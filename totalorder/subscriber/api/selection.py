"""Applies `where=` to the events that a session delivers."""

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

    def passes(self, event: Event | Lost) -> bool:
        """Return whether the application receives the item."""
        if isinstance(event, Lost) or self._filter.matches(
            topic=event.topic, key=event.key, value=event.value, headers=event.headers
        ):
            self.returned = event.sequence
            return True
        self.dropped += 1
        return False

    def of_batch(self, batch: EventBatch[Any]) -> EventBatch[Any]:
        """Return the part of a batch that passes."""
        columns = zip(batch.topic, batch.key, batch.value, batch.headers, strict=True)
        selected = batch.select([self._filter.accepts(EventFields(*fields)) for fields in columns])
        self.dropped += len(batch) - len(selected)
        self.returned = selected.sequence or self.returned
        return selected

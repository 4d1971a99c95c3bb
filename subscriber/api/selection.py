"""Applies `where=` to the events that a session delivers."""

from collections.abc import Callable
from typing import Any, Protocol

from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.filters import EventFields, Filter


class Feed(Protocol):
    """A stamped session, or a live session above one."""

    @property
    def available(self) -> int: ...
    def deliver_next(self) -> Event | Lost | None: ...
    def deliver_batch(self, most: int) -> EventBatch[Any]: ...
    def pump(self, timeout_s: float) -> int: ...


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


def next_event(
    feed: Feed, selection: Selection | None, after: Callable[[], None] = lambda: None
) -> Event | Lost | None:
    """Return the first available item that passes, or None. `after` runs when events may have been dropped."""
    if selection is None:
        return feed.deliver_next()
    try:
        for _ in range(feed.available):
            if (event := feed.deliver_next()) is None or selection.passes(event):
                return event
        return None
    finally:
        after()


def next_batch(
    feed: Feed, selection: Selection | None, most: int, after: Callable[[], None] = lambda: None
) -> EventBatch[Any]:
    """Like `next_event`, for the first batch of which something passes."""
    if selection is None:
        return feed.deliver_batch(most)
    while True:
        batch = feed.deliver_batch(most)
        selected = selection.of_batch(batch)
        after()
        if selected or not batch or not feed.available:
            return selected

"""The polling thread's part of a concurrent `run`: it takes events, and acknowledges the finished prefix."""

import time
from contextlib import suppress
from functools import partial
from typing import Any

from totalorder.errors import Error, EventsLost, StoreUnavailable, SubscriptionEnded
from totalorder.subscriber.api.failure_policy import Retry
from totalorder.subscriber.api.source import SubscriptionSource
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Lost, describe_error, event_label, with_payload
from totalorder.subscriber.handlers.workers import Item, Status
from totalorder.subscriber.monitoring.monitor import Changed
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.positions.marks import DONE, name_of

WINDOW_EVENTS, WINDOW_BYTES = 10_000, 32 << 20
"""No more events are taken while the window holds this much. The batch that reaches the bytes may exceed them."""
_WINDOW_FILTERED = 500_000
"""The same for events that a filter has dropped after the oldest one. The source keeps their stamps."""
_MAX_BATCH = 1_000
_STORE_S = 0.1
"""How often a store's position replaces the marks."""
_BLOCKED_S, _WARN_S = 1.0, 30.0
"""An event is reported when it has held a full window this long. Warnings are at least this far apart."""


class Feeder:
    """Connects a Subscriber's source with the window. Only one thread at a time may call it."""

    def __init__(self, owned: Any, retry: Retry | None) -> None:
        self._owned, self._guard, self._retry = owned, owned._guard, retry
        self._source: SubscriptionSource = owned._source
        self.is_exhausted = False
        """Whether no more events will come."""
        self.blocked_by: str | None = None
        self.pending: Item | None = None
        """The last event taken, until it is finished."""
        self._deferred: Error | None = None
        """An error that takes effect after the events in the window."""
        self._filtered = 0
        """The source's count of filtered events when `pending` was taken."""
        self._unsaved: list[Item] = []
        """The finished events that a store's position has not passed."""
        self._parking_marks: dict[int, str] = {}
        self._saving = self._failures = 0
        """How many of `_unsaved` the last write covered, if it failed, and how often it has failed."""
        self._save_at = self._warn_at = 0.0
        self._blocker: tuple[Item | None, float] = None, 0.0

    def open(self, workers: int) -> None:
        """Prepare the store and the source."""
        self._owned._has_window = self.pending is not None
        if self._source.marks is not None:
            self._source.marks.set_workers(workers)
        self._source.set_concurrent(is_concurrent=True)

    def close(self, status: Status) -> None:
        """Save the finished prefix. If any event is left after it, the Subscriber cannot be used again."""
        owned, source = self._owned, self._source
        try:
            if self._guard.failure is None and not owned._closed:
                self._acknowledge(status.finished)
                while self._unsaved and status.is_idle:
                    self._save(None)
                if self.pending is None and not self._unsaved:
                    source.set_concurrent(is_concurrent=False)
                if source.marks is not None and status.is_idle:
                    with suppress(StoreUnavailable):  # the next process deletes their rows too
                        source.marks.set_workers(0)
        finally:
            owned._has_window = False
            if left := next(iter(self._unsaved), status.oldest or self.pending):
                owned._leave(left)

    # --- taking events ------------------------------------------------------------------------------------------------

    def room(self, status: Status) -> int:
        """Return how many events may be taken now, and report an event that keeps the window full."""
        oldest, room, now = status.oldest, min(_MAX_BATCH, WINDOW_EVENTS - status.events), time.monotonic()
        if oldest is not None and self.pending is not None:
            span = self.pending.sequence - oldest.sequence + self._source.filtered - self._filtered
            room *= status.bytes < WINDOW_BYTES and span < _WINDOW_FILTERED
        if room > 0 or oldest is not self._blocker[0]:
            self._blocker, self.blocked_by = (oldest, now), None
        elif oldest is not None and self.blocked_by is None and now >= self._blocker[1] + _BLOCKED_S:
            self.blocked_by = event_label(oldest)
        if self.blocked_by is not None and now >= self._warn_at:
            self._warn_at = now + _WARN_S
            LOG.warning(
                "the window is full with %d events of %d bytes: no more are taken until the handler has finished %s",
                *(status.events, status.bytes, self.blocked_by),
            )
        is_barrier = (oldest is not None or self._unsaved) and (self._deferred or self._source.news)
        return 0 if is_barrier or self.is_exhausted else max(0, room)

    def step(self, status: Status, room: int, timeout_s: float, *, may_save: bool) -> list[Item]:
        """Acknowledge what is finished, do the source's periodic work, and return up to `room` new events."""
        owned, source = self._owned, self._source
        self._acknowledge(status.finished)
        if may_save and self.must_save:
            self._save(self._retry)
        is_empty = self.pending is None and not self._unsaved
        owned._has_window = not is_empty
        while source.news and not isinstance(news := source.news[0], Changed) and not owned._callbacks[type(news)]:
            source.news.popleft()  # there is nothing to wait for
        if not room or (self._deferred and not is_empty):
            with self._guard:
                source.rest(timeout_s)
            return []
        take = partial(self._take, room, is_empty=is_empty)
        batch = owned._await(take, timeout_s, lambda: self._deferred, callbacks=is_empty)
        if not batch:
            self.is_exhausted = (source.finished or source.is_stopped) and not (source.news or self._deferred)
            return []
        events: list[Any] = list(batch)
        if owned._deserializer is not None:
            events = [with_payload(event, owned._deserializer) for event in events]
        owned._has_window, self.pending, self._filtered = True, events[-1], source.filtered
        return events

    def _take(self, room: int, *, is_empty: bool) -> EventBatch[Any] | None:
        if self._deferred is not None:
            raise self._deferred
        try:
            return None if self._source.is_stopped else (self._source.marked_filter or self._source).take_batch(room)
        except (EventsLost, SubscriptionEnded) as error:
            if is_empty:
                raise
            self._deferred = error  # otherwise no process would ever handle the last events before it
            return None

    # --- the position -------------------------------------------------------------------------------------------------

    def _acknowledge(self, finished: list[Item]) -> None:
        if not finished:
            return
        if self._source.marks is None:
            with self._guard:
                self._source.acknowledge(finished[-1])
        else:
            self._unsaved += finished
        if finished[-1] is self.pending:
            self.pending = None

    @property
    def must_save(self) -> bool:
        """Whether a store's position should be written now."""
        return bool(self._unsaved) and self._source.clock() >= self._save_at

    def note_parking(self, event: Event | Lost) -> None:
        """See Marks.note_parking."""
        if self._source.marks is not None:
            self._parking_marks[event.sequence] = self._source.marks.note_parking(event)

    def _save(self, retry: Retry | None) -> None:
        """Replace marks with the position. A failed write may have committed, so the same one is repeated first."""
        source, self._saving = self._source, self._saving or len(self._unsaved)
        events, parking, failure = self._unsaved[: self._saving], self._parking_marks, None
        marks = [DONE + name_of(event) for event in events]
        marks += [mark for sequence, mark in parking.items() if sequence <= events[-1].sequence]
        with self._guard:
            assert source.marks is not None, "only a store has unsaved events"
            try:
                source.marks.replace(marks, partial((source.marked_filter or source).write_position, item=events[-1]))
            except StoreUnavailable as error:  # it must not reach the guard, which would end the Subscriber
                failure = error
        if failure is None:
            self._parking_marks = {number: mark for number, mark in parking.items() if number > events[-1].sequence}
            del self._unsaved[: self._saving]
            self._saving, self._failures, self._save_at = 0, 0, source.clock() + _STORE_S
            return
        self._failures += 1
        wait_s = None if retry is None else retry.wait_s(self._failures)
        self._save_at = source.clock() + (wait_s or _WARN_S)
        if wait_s is None:
            raise failure
        LOG.warning("the position was not stored: %s; retrying in %g s", describe_error(failure), wait_s)

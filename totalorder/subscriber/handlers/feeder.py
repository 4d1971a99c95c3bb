"""The polling thread's part of a concurrent `run`: it takes events, and acknowledges the finished prefix."""

import math
import time
from contextlib import suppress
from functools import partial
from typing import Any

from totalorder.errors import Error, EventsLost, StoreUnavailable, SubscriptionEnded
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, event_label
from totalorder.subscriber.handlers.host import Host, Item
from totalorder.subscriber.handlers.policy import End, Retry, kind_of
from totalorder.subscriber.handlers.retries import Retries
from totalorder.subscriber.handlers.workers import Status
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.positions.marks import DONE, name_of

WINDOW_EVENTS, WINDOW_BYTES = 10_000, 32 << 20
"""No more events are taken while the window holds this much. The batch that reaches the bytes may exceed them."""
_WINDOW_FILTERED = 500_000
"""The same for events that a filter has dropped after the oldest one. The source keeps their stamps."""
_MAX_BATCH = 1_000
_STORE_S = 0.1
"""How often a store's position replaces the marks."""
_BLOCKED_S = 1.0
"""An event is reported when it has held a full window this long."""
_WARN_S = 30.0
"""Warnings are at least this far apart."""


class Feeder:
    """Connects a Subscriber's source with the window. Only one thread at a time may call it."""

    def __init__(self, host: Host, retry: Retry | None) -> None:
        self._host = host
        self._guard = host.guard
        self._source = host.source
        self._retry = retry
        self._retries = Retries(host.store)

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
        self._saving = 0
        """How many of `_unsaved` the last write covered, if it failed."""
        self._save_at = self._warn_at = 0.0
        self._blocker: tuple[Item | None, float] = None, 0.0

    @property
    def is_empty(self) -> bool:
        """Whether every event that was taken is acknowledged."""
        return self.pending is None and not self._unsaved

    def open(self, workers: int) -> float | None:
        """Prepare the store and the source. If that has to be repeated, return the delay."""
        try:
            if self._source.marks is not None:
                self._source.marks.set_workers(workers)
        except StoreUnavailable as error:
            return self._delay_after(error, self._retry, "the handlers cannot start")
        self._retries = Retries(self._host.store)
        self._source.set_concurrent(is_concurrent=True)
        return None

    def _delay_after(self, error: StoreUnavailable, retry: Retry | None, what: str) -> float:
        """Return the delay before the next attempt, or raise the error."""
        decision = self._retries.after(kind_of(error), error, retry, what)
        if isinstance(decision, End):
            raise error
        return decision

    def close(self, status: Status) -> None:
        """Save the finished prefix. If any event is left after it, the Subscriber cannot be used again."""
        source = self._source
        try:
            if self._guard.failure is None and self._host.closed_error() is None:
                self._acknowledge(status.finished)
                self._retries = Retries(self._host.store)
                while self._unsaved and status.is_idle:
                    self._save(None)
                if self.is_empty:
                    source.set_concurrent(is_concurrent=False)
                    if source.journal is not None:
                        source.journal.close_window()
                if source.marks is not None and status.is_idle:
                    with suppress(StoreUnavailable):  # the next process deletes their rows too
                        source.marks.set_workers(0)
        finally:
            if left := next(iter(self._unsaved), status.oldest or self.pending):
                self._host.leave(left)

    # --- taking events ------------------------------------------------------------------------------------------------

    def room(self, status: Status) -> int:
        """Return how many events may be taken now, and report an event that keeps the window full."""
        oldest = status.oldest
        room = min(_MAX_BATCH, WINDOW_EVENTS - status.events)
        now = time.monotonic()

        if oldest is not None and self.pending is not None:
            span = self.pending.sequence - oldest.sequence + self._source.filtered - self._filtered
            room *= status.bytes < WINDOW_BYTES and span < _WINDOW_FILTERED
        if room > 0 or oldest is not self._blocker[0]:
            self._blocker = (oldest, now)
            self.blocked_by = None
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
        source = self._source
        self._acknowledge(status.finished)
        if may_save and self.must_save:
            self._save(self._retry)

        is_empty = self.is_empty
        while source.news and not self._host.runs_alone(source.news[0]):
            source.news.popleft()  # there is nothing to wait for
        if not room or (self._deferred and not is_empty):
            with self._guard:
                source.rest(timeout_s)
            return []

        take = partial(self._take, room, is_empty=is_empty)
        events = self._host.poll(take, timeout_s, lambda: self._deferred, callbacks=is_empty)
        if not events:
            self.is_exhausted = (source.finished or source.is_stopped) and not (source.news or self._deferred)
            return []
        self.pending = events[-1]
        self._filtered = source.filtered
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

    def note_parking(self, event: Event) -> None:
        """See Marks.note_parking."""
        if self._source.marks is not None:
            self._parking_marks[event.sequence] = self._source.marks.note_parking(event)

    def _save(self, retry: Retry | None) -> None:
        """Replace marks with the position. A failed write may have committed, so the same one is repeated first."""
        self._saving = self._saving or len(self._unsaved)
        if (failure := self._write(self._unsaved[: self._saving])) is not None:
            self._save_at = math.inf  # if no retry is left, only `close` tries again
            wait_s = self._delay_after(failure, retry, "the position was not stored")
        else:
            del self._unsaved[: self._saving]
            self._saving = 0
            self._retries = Retries(self._host.store)
            wait_s = _STORE_S
        self._save_at = self._source.clock() + wait_s

    def _write(self, events: list[Item]) -> StoreUnavailable | None:
        source = self._source
        last = events[-1]
        parked = [sequence for sequence in self._parking_marks if sequence <= last.sequence]
        marks = [DONE + name_of(event) for event in events] + [self._parking_marks[sequence] for sequence in parked]
        with self._guard:
            assert source.marks is not None, "only a store has unsaved events"
            try:
                source.marks.replace(marks, partial((source.marked_filter or source).write_position, item=last))
            except StoreUnavailable as error:  # it must not reach the guard, which would end the Subscriber
                return error
        for sequence in parked:
            del self._parking_marks[sequence]
        return None

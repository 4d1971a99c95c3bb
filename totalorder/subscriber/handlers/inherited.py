"""Skips the events that a previous process has committed ahead of the stored position (see `positions.marks`)."""

from collections import deque
from contextlib import suppress
from functools import partial
from itertools import compress
from typing import Any

from totalorder.errors import StoreUnavailable
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.handlers.feeder import WINDOW_EVENTS
from totalorder.subscriber.handlers.host import Delivered, Source
from totalorder.subscriber.positions.marks import DONE, PARKING, Marks, name_of

_SETTLE_S = 0.1
_REACH = 2 * WINDOW_EVENTS
"""A marked event may never come, because of compaction or a filter. Its mark is deleted after this many events, and
only once an event has come that no process has received before."""


class MarkedEventFilter:
    """Stands between the front end and a source, as its `marked_filter`, until the position has passed the marks.

    It therefore serves every way of reading: `run` with or without `concurrency`, and polling by hand. The
    application's next acknowledgement covers a skipped event and deletes its mark. If none is due, this class does.
    """

    def __init__(self, source: Source, marks: Marks) -> None:
        self._source = source
        self._marks = marks
        self._unseen = set(marks.inherited)
        self._seen: deque[tuple[int, str]] = deque()
        """The marks whose events have come but are not known to be committed, with their delivery numbers."""
        self._compared = self._through = self._returned = 0
        """How many events were compared with marks, and the delivery numbers of the last one and the last returned."""
        self._skipped: Event | Lost | None = None
        self._settle_at = 0.0

    def take(self) -> Event | Lost | None:
        """See StreamSource."""
        self._settle()
        while (event := self._source.take()) and not self._passes(event):
            if self._source.news:
                return None
        return event

    def take_batch(self, max_events: int) -> EventBatch[Any] | None:
        """See StreamSource."""
        self._settle()
        while batch := self._source.take_batch(max_events):
            if all(passes := list(map(self._passes, batch))):
                break
            batch, lost = batch.select(passes[len(batch.lost) :]), tuple(compress(batch.lost, passes))
            batch.lost = lost
            if batch or self._source.news:
                break
        return batch

    def write_position(self, connection: Any, item: Delivered) -> None:
        """See SubscriptionSource."""
        self._source.write_position(connection, item)
        self._marks.delete(connection, [mark for sequence, mark in self._seen if sequence <= item.sequence])

    def _passes(self, event: Event | Lost) -> bool:
        if self._unseen:
            name = name_of(event)
            self._through = event.sequence
            self._compared += 1

            found = self._unseen & {DONE + name, PARKING + name}
            self._unseen -= found
            self._seen += ((event.sequence, mark) for mark in found)
            if DONE + name in found:
                self._skipped = event
                self._source.marked += 1
                if self._source.journal is not None:
                    self._source.journal.note_inferred(event.sequence)
                return False
            if event.tag is None and self._compared > _REACH:
                self._unseen.clear()

        self._returned = event.sequence
        return True

    def _settle(self) -> None:
        source = self._source
        skipped = self._skipped
        if not self._marks.inherited or source.clock() < self._settle_at:
            return
        committed = source.committed_sequence()
        if skipped is not None and self._returned <= committed < skipped.sequence:
            with suppress(StoreUnavailable):  # the next call tries again
                self._marks.replace([], partial(self.write_position, item=skipped))
                source.note_finished(committed := skipped.sequence)
        while self._seen and self._seen[0][0] <= committed:
            self._seen.popleft()
        self._settle_at = source.clock() + _SETTLE_S
        if not self._unseen and committed >= self._through and self._marks.forget_inherited():
            source.marked_filter = None

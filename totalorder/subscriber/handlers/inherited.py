"""Skips the events that a previous process has committed ahead of the stored position (see `positions.marks`)."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from totalorder.errors import StoreUnavailable
from totalorder.subscriber.api.source import SubscriptionSource
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.positions.marks import DONE, PARKING, Marks, name_of

_SETTLE_S = 0.1


class MarkedEventFilter:
    """Replaces a source's `take` and `take_batch` until the position has passed the inherited marks.

    It therefore serves every way of reading: `run` with or without `concurrency`, and polling by hand. The
    application's next acknowledgement covers a skipped event. If none is due, this class advances the position.
    """

    def __init__(self, source: SubscriptionSource, marks: Marks) -> None:
        self._source, self._marks = source, marks
        self._unseen = {mark.removeprefix(DONE).removeprefix(PARKING) for mark in marks.inherited}
        self._through = self._returned = 0
        """The delivery numbers of the last event that was compared with the marks, and of the last one returned."""
        self._skipped: Event | Lost | None = None
        self._settle_at = 0.0
        self._had_fast_path, source.has_fast_path = source.has_fast_path, False
        take, take_batch = source.take, source.take_batch
        vars(source).update(
            take=lambda: self._next(take, lambda event: event),
            take_batch=lambda most: self._next(
                lambda: take_batch(1 if self._unseen else most), lambda batch: next(iter(batch))
            ),
        )

    def _next(self, take: Callable[[], Any], first_of: Callable[[Any], Event | Lost]) -> Any:
        if self._marks.inherited and self._source.clock() >= self._settle_at:
            self._settle()
            self._settle_at = self._source.clock() + _SETTLE_S
        while (found := take()) and self._unseen and self._is_done(event := first_of(found)):
            self._skipped = event
            self._source.marked += 1
            if self._source.news:
                return None
        if found:
            self._returned = found.sequence
        return found

    def _is_done(self, event: Event | Lost) -> bool:
        name, self._through = name_of(event), event.sequence
        self._unseen.discard(name)
        if DONE + name in self._marks.inherited:
            return True
        if event.tag is None:  # No process has got this far. The other marked events were compacted or filtered out.
            self._unseen.clear()
        return False

    def _settle(self) -> None:
        source, skipped = self._source, self._skipped
        committed = source.committed_sequence()
        if skipped is not None and self._returned <= committed < skipped.sequence:
            with suppress(StoreUnavailable):  # the next call tries again
                self._marks.replace([], partial(source.write_position, item=skipped))
                source.note_finished(committed := skipped.sequence)
        if not self._unseen and committed >= self._through and self._marks.forget_inherited():
            del vars(source)["take"], vars(source)["take_batch"]
            source.has_fast_path = self._had_fast_path and not source.is_draining

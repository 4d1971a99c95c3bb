"""`TimedReader`: a Reader that also gives the slice time of each event, for a merge of several sites."""

from collections.abc import Callable
from functools import partial
from typing import cast

from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.api.domain_reading import LiveReadingSource
from totalorder.subscriber.api.options import Options
from totalorder.subscriber.api.reader import Reader
from totalorder.subscriber.event import Event, Handed, Lost, with_payload
from totalorder.subscriber.live.reading import TimedReading
from totalorder.subscriber.validation import check_count, check_timeout


class _TimedSource(LiveReadingSource):
    _live_class = TimedReading
    _expects_events = False  # a federation passes a position even when the user starts "now"
    live: TimedReading

    def take_timed(self, most: int) -> list[tuple[int, Event | Lost]]:
        """Return up to `most` items that pass the filter, each after its slice time."""
        found: list[tuple[int, Event | Lost]] = []
        ready, selection = self.session.ready, self.selection
        while len(found) < most and (time_ms := self.live.next_time()) is not None:
            if found and ready and isinstance(ready.front, Lost):
                break  # it may raise
            if (item := self.live.deliver_next()) is not None and (selection is None or selection.passes(item)):
                found.append((time_ms, item))
        return found


class TimedReader(Reader[Handed]):
    """A Reader that follows the slice log, with or without `live`. Use `poll_timed` and no other way of polling.

    It has no `until`. Its constructor raises Error if the domain has no slice log.
    """

    _source: _TimedSource

    def _new_source(self, options: Options) -> _TimedSource:
        return _TimedSource(options)

    def report_stamps(self, callback: Callable[[Source, int, int, int], None]) -> None:
        """With `live`, have `callback` called with each event's stamp. See LiveSession.on_stamp."""
        self._source.live.on_stamp = callback

    def poll_timed(self, timeout_s: float = 0.0, max_events: int = 1_000) -> list[tuple[int, Handed]]:
        """Return the next items with their slice times, as soon as there is one or `frontier_ms` has advanced.

        The time is 0 for an item without a slice: an event that is older than the log, or a Lost that does not stand
        for one stamped event.

        Args:
            timeout_s: How many seconds to wait.
            max_events: The most items to return.

        Returns:
            Pairs of a time in milliseconds and an item.
        """
        check_count("max_events", max_events)
        check_timeout(timeout_s)
        found = self._await(partial(self._source.take_timed, max_events), timeout_s, lambda: self.frontier_ms) or []
        if self._deserializer is not None:
            found = [(at, with_payload(item, self._deserializer) or item) for at, item in found]
        return cast("list[tuple[int, Handed]]", found)

    @property
    def frontier_ms(self) -> int:
        """Every event with a slice time up to this has been returned. Heartbeats advance it. It starts at 0."""
        return self._source.live.machine.frontier_ms

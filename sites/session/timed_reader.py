"""`TimedReader`: a Reader that also gives the slice time of each event, for a merge of several sites."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.api.domain_reading import LiveReadingSource
from totalorder.subscriber.api.event_stream import EventStream
from totalorder.subscriber.event import Event, Handed, Lost
from totalorder.subscriber.live.reading import TimedReading
from totalorder.subscriber.options import Options
from totalorder.subscriber.position import Position
from totalorder.subscriber.start import Start


class _TimedSource(LiveReadingSource):
    live: TimedReading

    def _open_feed(self) -> TimedReading:
        self.session.warns_of_unseen = False  # a federation passes a position even when the user starts "now"
        self.live = TimedReading(self.session, self._connect_live(), self.options)
        return self.live

    def take_timed(self, most: int) -> list[tuple[int, Any]]:
        """Return up to `most` items, each after its slice time."""
        found, ready = list[tuple[int, Event | Lost]](), self.session.ready
        while len(found) < most and (time_ms := self.live.next_time()) is not None:
            if found and ready and isinstance(ready.front, Lost):
                break  # it may raise
            if (item := self.live.deliver_next()) is not None:
                found.append((time_ms, item))
        return found


class TimedReader(EventStream[Handed]):
    """A Reader that follows the slice log, with or without `live`. Use `poll_timed` and no other way of polling.

    It has no `until`, `where` or `deserializer`. Its constructor raises Error if the domain has no slice log.
    """

    _kind, _goes_on = "Reader", "start it from the last position that you stored"
    _source: _TimedSource

    def __init__(self, topics: Iterable[str] | None = None, *, start: Start = "earliest", **settings: Any) -> None:
        self._open(Options(topics=topics, start=start, **settings))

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
        return self._await(partial(self._source.take_timed, max_events), timeout_s, lambda: self.frontier_ms) or []

    @property
    def position(self) -> Position:
        """See Reader."""
        return self._source.position

    @property
    def frontier(self) -> Position:
        """See Reader."""
        return self._source.frontier

    @property
    def frontier_ms(self) -> int:
        """Every event with a slice time up to this has been returned. Heartbeats advance it. It starts at 0."""
        return self._source.live.machine.frontier_ms

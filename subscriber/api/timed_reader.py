"""`TimedReader`: a Reader that also gives the slice time of each event, for a merge of several sites."""

from collections.abc import Callable
from typing import cast

from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.api.event_stream import ITERATE_S
from totalorder.subscriber.api.reader import Reader
from totalorder.subscriber.event import Event, Handed, Lost, with_payload
from totalorder.subscriber.live.reading import TimedReading
from totalorder.subscriber.validation import check_count


class TimedReader(Reader[Handed]):
    """A Reader that follows the slice log, with or without `live`. Use `poll_timed` and no other way of polling.

    It has no `until`. Its constructor raises Error if the domain has no slice log.
    """

    _timed = True

    def report_stamps(self, callback: Callable[[Source, int, int, int], None]) -> None:
        """With `live`, have `callback` called with each event's stamp. See LiveSession.on_stamp."""
        cast("TimedReading", self._live).on_stamp = callback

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
        self._check(timeout_s)
        timed, deadline = cast("TimedReading", self._live), self._clock() + timeout_s
        frontier_ms, is_over = self.frontier_ms, False
        with self._guard:
            while not (found := self._take_timed(timed, max_events)):
                if is_over or self.frontier_ms != frontier_ms:
                    break
                timed.pump(max(0.0, min(deadline - self._clock(), ITERATE_S)))
                self._look()
                is_over = self._stopped or self._clock() >= deadline
        if self._deserializer is not None:
            found = [(at, with_payload(item, self._deserializer) or item) for at, item in found]
        return cast("list[tuple[int, Handed]]", found)

    def _take_timed(self, timed: TimedReading, most: int) -> list[tuple[int, Event | Lost]]:
        found: list[tuple[int, Event | Lost]] = []
        ready = self._session.ready
        while len(found) < most and (time_ms := timed.next_time()) is not None:
            if found and ready and isinstance(ready.front, Lost):
                break  # it may raise
            if (item := self._next_one(timed)) is not None:
                found.append((time_ms, item))
        return found

    def _next_one(self, timed: TimedReading) -> Event | Lost | None:
        if self._selection is None:
            return timed.deliver_next()
        return self._selection.next_event(timed.deliver_next, 1)

    @property
    def frontier_ms(self) -> int:
        """Every event with a slice time up to this has been returned. Heartbeats advance it. It starts at 0."""
        return cast("TimedReading", self._live).machine.frontier_ms

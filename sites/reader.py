"""`FederationReader`: what `Reader(federation=...)` returns."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any, Literal

from totalorder.errors import SettingsError
from totalorder.sites.consumer import FederationConsumer
from totalorder.sites.core.merge import Delivery, Lane
from totalorder.sites.core.position import FederationPosition
from totalorder.sites.core.schedule import Phase, Schedule, Topics
from totalorder.sites.session.stream import FederationStart
from totalorder.subscriber.start import ms_of

Until = FederationPosition | datetime | Literal["now"] | None


class FederationReader(FederationConsumer):
    """Reads the events of several sites in the federation's order. It has no id and writes nothing.

    Create it with `Reader(topics, federation=...)`; docs/guides/sites.md lists the differences from a Reader.
    """

    _kind = "Reader"

    def __init__(
        self,
        topics: Iterable[str] | None = None,
        *,
        start: FederationStart = "earliest",
        until: Until = None,
        **settings: Any,
    ) -> None:
        super().__init__(**settings)
        chosen = self._topics_of(topics)
        self._check_place("start", start, "earliest", "now")
        if until is not None:
            self._check_place("until", until, "now")
        self._last = until.key if isinstance(until, FederationPosition) else None
        if self._last is not None and (self._is_live or self._stream.settings.tolerance):
            raise SettingsError(
                "Not available with live= or the unreliable service: a position as until", remedy="End at a time"
            )
        self._is_over = False
        try:
            with self._guard.reporting_defects():
                stream = self._stream
                stream.directory.connect({*chosen, *stream.watched}, stream.settings.start_timeout_s)
                stream.begin(stream.locate(chosen, start), self._schedule(chosen, until))
        except BaseException:
            self._stream.close()
            raise
        self._begun = True

    def _schedule(self, topics: Topics, until: Until) -> Schedule:
        if until is None:
            return (Phase(0, topics),)
        if isinstance(until, FederationPosition):
            end_ms = until.time_ms
        else:
            end_ms = ms_of(until) - 1 if isinstance(until, datetime) else max(self._stream.newest(topics).values())
        return Phase(0, topics), Phase(end_ms, {})

    def _peek(self) -> Lane | None:
        lane = self._stream.peek()
        if lane is not None and self._last is not None:
            self._is_over = (lane.next_ms, lane.rank, lane.items[0][0].g or 0) > self._last
        return None if self._is_over else lane

    def _take(self, lane: Lane) -> tuple[Delivery, bool]:
        return self._stream.merge.take(lane), False

    @property
    def finished(self) -> bool:
        """Whether every event up to `until` has been delivered."""
        return self._is_over or super().finished

    @property
    def position(self) -> FederationPosition:
        """The position through which every event has been delivered. It also advances while the topics are idle.

        With `live=True` it is at the end of a slice, so a new Reader repeats the delivered part of the next slice.
        """
        return self._stream.merge.position()

    frontier = position

    def stop(self) -> None:
        """End iteration after the current event. Safe to call from a signal handler or another thread."""
        self._stopped = True

    def close(self) -> None:
        """Disconnect from all sites. It has no effect if the reader is already closed, or in a forked process."""
        if not self._closed and not self._guard.is_forked:
            with self._guard:
                self._closed = True
                self._stream.close()

"""The source of `Reader(federation=...)`."""

from collections.abc import Sequence
from datetime import datetime
from typing import Literal

from totalorder.errors import Error
from totalorder.sites.consumer import FederationSource
from totalorder.sites.core.growth import add_new_sites
from totalorder.sites.core.items import Item
from totalorder.sites.core.lane import Lane
from totalorder.sites.core.merge import Delivery
from totalorder.sites.core.position import FederationPosition
from totalorder.sites.core.schedule import Phase, Schedule, Topics
from totalorder.subscriber.api.source import ReadingSource
from totalorder.subscriber.option_table import Kind
from totalorder.subscriber.options import Options
from totalorder.subscriber.start import ms_of

Until = FederationPosition | datetime | Literal["now"] | None


class FederationReadingSource(FederationSource, ReadingSource):
    """Reads the events of several sites in the federation's order. It has no id and writes nothing."""

    def __init__(self, options: Options) -> None:
        ends_at_position = isinstance(options.until, FederationPosition)
        options.check(Kind.FEDERATION_READER, **{"until_position": options.until} if ends_at_position else {})
        super().__init__(options)
        chosen, start, until = self._topics_of(options.topics), options.start, options.until
        self._check_point("start", start, "earliest", "now")
        if until is not None:
            self._check_point("until", until, "now")
        self._last = until.key if isinstance(until, FederationPosition) else None
        self._is_over = False
        try:
            stream = self.stream
            stream.directory.connect({*chosen, *stream.watched}, options.start_timeout_s)
            if isinstance(until, FederationPosition):
                self._last = stream.stamped_key(until)
            if isinstance(start, FederationPosition):
                start, _ = add_new_sites(start, (Phase(0, chosen),), chosen, stream.directory.membership, 0)
            stream.begin(stream.locate(chosen, start), self._schedule(chosen, until))
        except BaseException:
            self.stream.close()
            raise

    def _schedule(self, topics: Topics, until: Until) -> Schedule:
        if until is None:
            return (Phase(0, topics),)
        if isinstance(until, FederationPosition):
            end_ms = until.time_ms
        else:
            end_ms = ms_of(until) - 1 if isinstance(until, datetime) else max(self.stream.newest(topics).values())
        return Phase(0, topics), Phase(end_ms, {})

    def _peek(self) -> Lane | None:
        lane = self.stream.peek()
        if lane is not None and self._last is not None:
            self._is_over = (lane.next_ms, lane.rank, lane.items[0][0].g or 0) > self._last
        return None if self._is_over else lane

    def _take(self, lane: Lane, max_events: int) -> tuple[Delivery, Sequence[Item], bool]:
        delivery = self.stream.merge.take(lane)
        may_end = self._last is not None and (delivery.time_ms, lane.rank) == self._last[:2]
        return delivery, self.stream.merge.take_more(delivery, 0 if may_end else max_events - 1), False

    @property
    def finished(self) -> bool:
        """Whether every event up to `until` has been delivered."""
        return self._is_over or super().finished

    @property
    def position(self) -> FederationPosition:
        """See Reader. With `live=True` it is at the end of a slice."""
        return self.stream.merge.position()

    @property
    def frontier(self) -> FederationPosition:
        """See Reader."""
        return self.position

    def close(self, failure: Error | None) -> None:  # noqa: ARG002
        """See StreamSource."""
        self.stream.close()

"""Finds the offsets of the stamps and events that follow a point in the order, using only Kafka."""

import logging
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import chain
from typing import Literal

import numpy as np

from totalorder.common.text import few
from totalorder.errors import BatchesMissing, EventsLost
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.control import Answer, Grant, Link, Skipped
from totalorder.sequencer.wire.limits import MAX_CUTS_PER_TRIGGER
from totalorder.sequencer.wire.position import AcknowledgedProgress, Expired, StampsMark
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import first_offsets
from totalorder.subscriber.delivery.event_partition import GONE
from totalorder.subscriber.delivery.events import ranges
from totalorder.subscriber.delivery.rows import groups
from totalorder.subscriber.delivery.stamp_gap import StampsAfterGap, offsets_of
from totalorder.subscriber.fetch.publication import Boundary, BoundaryFinder, Span, if_readable
from totalorder.subscriber.fetch.stamps_scanner import Others, StampsScanner
from totalorder.subscriber.position import Position
from totalorder.subscriber.reading.machine import losses_in
from totalorder.subscriber.reading.search import Search, StampsProbe
from totalorder.subscriber.reading.stamps import UNKNOWN, CompleteBatch
from totalorder.subscriber.reading.topic_filter import ALL_TOPICS, TopicFilter
from totalorder.subscriber.start import Published, ms_of

_LOG = logging.getLogger("totalorder.subscriber")
_NEVER = 2**63 - 1
_MAX_NAMED = 5
_MAX_WALKS = 5
"""The maximum number of scans for the earliest position while retention keeps deleting stamps."""
_MAX_STALE_TRIGGERS, _MAX_STALE_BATCHES = 8, 2 * MAX_CUTS_PER_TRIGGER
"""Either is more than a replaced job writes. After this many consecutive ones, no gap follows in the stamps."""


@dataclass(frozen=True, kw_only=True)
class Earliest:
    """Where the events that Kafka still has of the chosen topics start."""

    marks: Mapping[int, StampsMark]
    g: int
    """No event after this g is deleted."""
    oldest_g: int
    """The g before the oldest event that is not deleted, or the end of the scan if there is none."""
    expired: Expired | None
    """The deleted events, if one of them follows an event that is not deleted."""

    @property
    def start_g(self) -> int:
        """The g after which "earliest" starts."""
        return self.g if self.expired is None else self.oldest_g


class StartLocator:
    """Searches a domain's stamps partitions, up to their end offsets at construction.

    For `others`, see StampsScanner.
    """

    def __init__(
        self,
        transport: Transport,
        domain: str,
        choice: TopicFilter,
        partitions: int,
        others: Others,
    ) -> None:
        self._transport = transport
        self._domain = domain
        self._choice = choice
        self._others = others
        self.log = StampsScanner(transport, domain, partitions, others)
        self._search_among(partitions)

    def _search_among(self, partitions: int) -> None:
        self.partitions = partitions
        """The partition count at the point that was found. Reading from there follows any later splits."""
        self.log.searched = self._choice.partitions(partitions)

    def find(
        self, start: Position | Published | datetime | Literal["now"], answers: Sequence[Answer]
    ) -> tuple[Mapping[int, StampsMark], int]:
        """Return where to read each stamps partition, and the g after which the chosen topics' events are wanted.

        `answers` are all records of the grants topic. Raises EventsLost if the stamps do not reach back to `start`.

        A time is for a Subscriber: one of the responses must have been requested after it. Others use TimeBounds.
        """
        if start == "now":
            return self.log.last_marks()
        if isinstance(start, datetime):
            with if_readable():
                return self.find(Published(start), answers)
            return self.stamped_from(start)

        after = start.g if isinstance(start, Position) else self._published_g(start, answers)
        searches = self._search(lambda probe: probe.g <= after)
        try:
            return self.log.marks(searches, f"the data after {start}"), after
        except EventsLost:
            if batch := self._oldest_batch_with(after + 1, answers):
                return self.marks_after(batch - 1), after
            raise

    def find_oldest(self, answers: Sequence[Answer], *, skips: bool) -> Earliest:
        """Find "earliest". If events have outlived their stamps, raise EventsLost, or with `skips` log a warning."""
        if not skips:
            self.check_ordered()
        elif unordered := self.describe_expired():
            _LOG.warning("%s. They are left out", unordered)
        return self.earliest(answers, None)

    def check_ordered(self) -> None:
        """Raise EventsLost if events have outlived their stamps."""
        if unordered := self.describe_expired():
            raise EventsLost(
                unordered,
                remedy='To start at the oldest remaining stamp, pass on_lost="skip" (--on-lost skip). A Subscriber '
                "needs that for its first start only",
            )

    def describe_expired(self) -> str:
        """Describe the records of the chosen Kafka topics that have outlived their stamps. Empty if there are none."""
        if not any(self.log.begins.values()):
            return ""
        transport = self._transport
        named = [
            Partition(name, at) for name in sorted(self._choice.topics) for at in range(transport.partitions(name))
        ]
        begins = transport.beginning_offsets(named)
        filled = {at for at, end in transport.end_offsets(named).items() if end > begins[at]}

        firsts, oldest_ms = self._from_first(lambda marks, _: self._first_stamped(marks, filled))
        starts = dict[Source, int]()
        self._fetch_starts(firsts, starts)
        names = {source.topic for source, offset in firsts.items() if offset > starts[source]}

        # A partition without stamps may also wait for its first one.
        unstamped = filled - {Partition(source.topic, source.partition) for source in firsts}
        recent = transport.offsets_at(unstamped, oldest_ms) if unstamped and oldest_ms is not None else {}
        names.update(at.topic for at in unstamped if recent.get(at) != begins[at])

        # The domain may have begun after those records, and an upgrade also deletes stamps, after copying them.
        names -= {name for name, (_, n) in self.first_stamps().items() if n == 1} if names else set()
        listed = few([*map(repr, sorted(names))], _MAX_NAMED)
        return f"Stamps have expired: Kafka still has older records of {listed}, which have no order" if names else ""

    def _first_stamped(
        self, marks: Mapping[int, StampsMark], filled: set[Partition]
    ) -> tuple[dict[Source, int], int | None]:
        """Return the first stamped offsets of the chosen Kafka topics, and the time of the oldest batch, if any.

        Without a pattern, it stops once it has seen the `filled` partitions.
        """
        firsts = dict[Source, int]()
        unseen = set(filled)

        def note(value: bytes | None) -> bool:
            for source, offset in first_offsets(value, self._choice.selects)[0].items():
                if self._choice.selects(source.topic):
                    firsts[source] = min(offset, firsts.get(source, offset))
                    unseen.discard(Partition(source.topic, source.partition))
            return False

        oldest_ms = None
        for whole in self.log.walk(marks, self._choice, partitions=self.partitions, after=0, needs=note):
            oldest_ms = oldest_ms or whole.time_ms
            if not unseen and self._choice.pattern is None:
                break
        self.log.stop()
        return firsts, oldest_ms

    def stamped_from(self, time: datetime) -> tuple[Mapping[int, StampsMark], int]:
        """Like `find`, for the first batch that was stamped at or after a time."""
        from_ms = ms_of(time)
        searches = self._search(lambda probe: probe.time_ms < from_ms)
        after = max((search.last.g for search in searches.values() if search.last), default=0)
        return self.log.marks(searches, f"the data after {time}"), after

    def span(self, point: Published, boundary: Boundary, batch: int, answers: Sequence[Answer]) -> Span:
        """Return the place of a point's boundary. The events before it must be in the batches through `batch`."""
        with self._batches_from(point.time, batch) as (after, batches):
            return boundary.span(batches, after, losses_in(answers, self._choice))

    def _published_g(self, start: Published, answers: Sequence[Answer]) -> int:
        finder = BoundaryFinder(self._transport, self._domain, self._choice, self._others)
        boundary = finder.at(ms_of(start))
        finder.warn_of_doubts(boundary, ms_of(start))
        batch = max((answer.batch for answer in answers), default=0)
        return self.span(start, boundary, batch, answers).start_g

    @contextmanager
    def _batches_from(self, time: datetime, last: int) -> Iterator[tuple[int, Iterable[CompleteBatch]]]:
        """Yield the g before the batches stamped from a time on, and those through number `last`."""
        # A search may go back before a split, which must not affect this locator's later searches.
        own = StartLocator(self._transport, self._domain, self._choice, len(self.log.ends), self._others)
        try:
            marks, after = own.stamped_from(time)
            batches = own.log.walk(marks, self._choice, partitions=own.partitions, after=after, through_batch=last)
            is_past = any(mark.batch >= last for mark in marks.values())
            yield after, () if is_past else batches
        finally:
            own.log.stop()

    def _oldest_batch_with(self, g: int, answers: Sequence[Answer]) -> int | None:
        """Return the number of the oldest remaining batch, if its events or responses show that it includes `g`."""
        for choice in (self._choice, TopicFilter(pattern=ALL_TOPICS)):
            oldest = StartLocator(self._transport, self._domain, choice, len(self.log.ends), self._others)._oldest()
            if oldest is not None:
                own = [*oldest.rows.g[:1].tolist(), *(one.g for one in answers if one.batch == oldest.batch)]
                if min([oldest.g, *own]) <= g <= oldest.g:
                    return oldest.batch
        return None

    def _oldest(self) -> CompleteBatch | None:
        try:
            return self._from_first(
                lambda marks, _: next(self.log.walk(marks, self._choice, partitions=self.partitions, after=0), None)
            )
        finally:
            self.log.stop()

    def oldest_g(self) -> int:
        """Return a g before all remaining stamps of the chosen topics that `find` accepts. It is 0 if none expired."""
        if not any(self.log.begins.values()) or (oldest := self._oldest()) is None:
            return 0
        return int(oldest.rows.g[0]) - 1 if len(oldest.rows) else oldest.g

    def first_stamps(self) -> dict[str, tuple[int, int]]:
        """Return the g and the topic sequence number in the oldest remaining stamp of each chosen topic."""

        def scan(marks: Mapping[int, StampsMark], _: int) -> dict[str, tuple[int, int]]:
            found: dict[str, tuple[int, int]] = {}
            for whole in self.log.walk(marks, self._choice, partitions=self.partitions, after=0):
                rows = whole.rows
                for topic, at in groups(rows.topic) if len(rows) else ():
                    found.setdefault(self.log.names[topic], (int(rows.g[at][0]), int(rows.n[at][0])))
                if self._choice.pattern is None and found.keys() >= self._choice.topics:
                    break
            return found

        try:
            return self._from_first(scan)
        finally:
            self.log.stop()

    def marks_after(self, batch: int) -> Mapping[int, StampsMark]:
        """Return where to read each stamps partition for the later batches. Raises EventsLost if some were deleted."""
        searches = self._search(lambda probe: probe.batch <= batch)
        return self.log.marks(searches, f"the data after batch {batch}", known_batch=batch)

    def _search(self, before: Callable[[StampsProbe], bool]) -> dict[int, Search]:
        """Run StampsScanner.search, going back before splits. An untrimmed partition that starts late came from one."""
        while True:
            searches = self.log.search(before)
            after_batch = max((search.last.batch for search in searches.values() if search.last), default=0)
            whole = [search for search in searches.values() if not search.begin and search.last is None]
            is_late = any(_first_whole(search.first) > after_batch + 1 for search in whole)
            if not is_late or (fewer := self.log.before_split(self.partitions)) is None:
                return searches
            self._search_among(fewer)

    def _go_back(self, after_batch: int, trimmed: int) -> None:
        """Select the partition count whose stamps reach back furthest, but no further than batch `after_batch`.

        Do not go back before the split that created partition `trimmed`. Retention has deleted that partition's start,
        so no first record may be left to show the split.
        """
        self._search_among(len(self.log.ends))
        first, is_whole = self._reach()
        while first > after_batch + 1 and is_whole and (fewer := self.log.before_split(self.partitions)) is not None:
            if fewer <= trimmed:
                return
            more = self.partitions
            later = first
            self._search_among(fewer)
            first, is_whole = self._reach()
            if first > later:
                self._search_among(more)
                return

    def _reach(self) -> tuple[float, bool]:
        """Return the first batch that all searched partitions have, and whether those starting there are untrimmed."""
        firsts = {number: _first_whole(first) for number, first in self.log.firsts(self.log.searched).items()}
        latest = max(firsts.values())
        return latest, not any(self.log.begins[number] for number, first in firsts.items() if first == latest)

    def earliest(self, answers: Sequence[Answer], through: int | None = _NEVER) -> Earliest:
        """Find the first point after which Kafka still has every event of the chosen topics, up to g `through`.

        A consistent cut across all topics may take a scan of all stamps. If a log starts with a stale duplicate from a
        replaced job, batches are missing after it, and the usable stamps start after those. Anything that retention
        deletes during the scan lies before the result.

        With `through=None`, stamps are decoded only as far as events are deleted, and `oldest_g` is exact only with
        `expired`.
        """
        last = _NEVER if through is None else through
        losses = [loss for loss in losses_in(answers, self._choice) if loss.g <= last]
        by_topic = {answer.topic_by for answer in answers if isinstance(answer, Grant)} == {"topic"}
        return self._from_first(lambda marks, first: self._scan_for_deleted(marks, first, losses, through, by_topic))

    def _from_first[T](self, scan: Callable[[Mapping[int, StampsMark], int], T]) -> T:
        """Call `scan` with the marks of the first batch after which none is missing, and a g before that batch."""
        after_batch = walks = trimmed = 0
        while True:
            try:
                self._go_back(after_batch, trimmed)
                marks, first = self.log.first_marks(after_batch)
                found = scan(marks, first)
                self.log.require_there(marks)
            except BatchesMissing as missing:
                if missing.batch - 1 <= after_batch:
                    raise  # another scan would fail in the same way
                after_batch = missing.batch - 1
            except EventsLost as lost:
                walks += 1
                if walks == _MAX_WALKS or not self.log.has_moved(lost):
                    raise
                trimmed = max([trimmed, *(source.partition for source in lost.gone)])
            else:
                return found

    def _last_deleted(self, marks: Mapping[int, StampsMark], begins: dict[Source, int], by_topic: bool) -> int:
        """Return the end of the last batch with a deleted event of the chosen topics, or 0. It fills `begins`.

        If those are named Kafka topics, it stops once the stamps have reached the first record of all their partitions.
        """
        found = [0]
        may_stop = by_topic and self._choice.pattern is None
        unseen = set(self._choice.topics if may_stop else ())
        trimmed = set[Source]()

        def is_found() -> bool:
            return may_stop and not unseen and not trimmed

        def note(value: bytes | None) -> bool:
            if is_found():
                return False  # the scan goes on only to find a gap
            offsets, g = first_offsets(value, self._choice.selects)
            self._fetch_starts(offsets, begins)
            found[0] = max(found[0], g * any(offset < begins[source] for source, offset in offsets.items()))
            for source in (source for source, offset in offsets.items() if offset >= begins[source]):
                if source.topic in unseen:  # an earlier topic of that name has no later stamps
                    unseen.remove(source.topic)
                    own = [source._replace(partition=at) for at in range(self._transport.partitions(source.topic))]
                    self._fetch_starts(own, begins)
                    trimmed.update(each for each in own if begins[each])
                trimmed.discard(source)
            return False

        triggers = time_ms = 0
        wholes = self.log.walk(marks, self._choice, partitions=self.partitions, after=0, needs=note)
        for count, whole in enumerate(wholes):
            triggers += whole.time_ms != time_ms
            time_ms = whole.time_ms
            if (triggers > _MAX_STALE_TRIGGERS or count >= _MAX_STALE_BATCHES) and is_found():
                self.log.stop()
                break
        return found[0]

    def _scan_for_deleted(
        self, marks: Mapping[int, StampsMark], first: int, losses: list[Skipped], through: int | None, by_topic: bool
    ) -> Earliest:
        """Scan from `marks` for the last deleted event of the chosen topics. `losses` were never stamped."""
        after = max((loss.g for loss in losses), default=0)
        begins = dict[Source, int]()
        oldest = first
        is_any_kept = False

        if through is None:
            through = max(after, self._last_deleted(marks, begins, by_topic))

        for whole in self.log.walk(marks, self._choice, partitions=self.partitions, after=first) if through else ():
            rows = whole.rows.part(0, int(np.searchsorted(whole.rows.g, through, side="right")))
            self._fetch_starts({whole.sources[at] for at in np.unique(rows.source).tolist()}, begins)
            begin = np.array([begins.get(source, 0) for source in whole.sources], dtype=np.int64)
            is_deleted = rows.offset < begin[rows.source]
            gone = rows.g[is_deleted]
            kept = rows.g[~is_deleted]

            after = max(after, int(gone[-1]) if len(gone) else 0)
            if not is_any_kept:
                oldest = int(kept[0]) - 1 if len(kept) else whole.g
            is_any_kept |= len(kept) > 0

            if whole.g >= through:
                self.log.stop()
                break

        expired = None
        if is_any_kept and oldest < after:
            self._fetch_starts([source for loss in losses for source, _, _ in ranges(loss)], begins)
            expired = Expired(after, {source: begin for source, begin in begins.items() if begin})
        return Earliest(marks=marks, g=max(first, after), oldest_g=oldest, expired=expired)

    def _fetch_starts(self, sources: Collection[Source], begins: dict[Source, int]) -> None:
        """Add the start offsets of new event partitions to `begins`, using GONE for deleted topics."""
        if not (new := {source for source in sources if source not in begins}):
            return
        ids = {name: self._transport.topic_id(name) for name in sorted({source.topic for source in new})}
        there = [Partition.of(source) for source in sorted(new) if ids[source.topic] == source.topic_id]
        begins |= dict.fromkeys(new, GONE)
        begins |= {at.source: begin for at, begin in self._transport.beginning_offsets(there).items()}

    def progress(self, marks: Mapping[int, StampsMark], after: int, grant: Grant) -> AcknowledgedProgress:
        """Return the progress of a subscriber that has `grant` and also wants the events after g `after`.

        It is as if the set had been subscribed at `after` and its lease had expired immediately, so events before the
        grant are ordered by frontiers. The clock is the grant's, minus the events in between.
        """
        clock = {grant.ids[name]: grant.clock[name] for name in grant.topics}
        sources = offsets_of(grant.next_offsets, set(grant.topics), grant.topic_by)
        first_n, first_offsets = _firsts(self._walk(marks, after, grant), grant.g)
        return AcknowledgedProgress(
            generation=grant.generation,
            switched_g=after,
            g=after,
            topics={grant.ids[name]: name for name in grant.topics},
            clock=clock | {topic: n - 1 for topic, n in first_n.items()},
            pending=(),
            sources=sources | first_offsets,
            stamps=self._as_walked(marks),
            stamps_partitions=self.partitions,
            min_subscriptions=grant.min_subscriptions,
            topic_by=grant.topic_by,
        )

    def beyond(self, after: int, changes: Sequence[Link]) -> StampsAfterGap | None:
        """Summarize the remaining stamps after g `after`, up to the batch of the subscription's last change.

        Returns None if that change is a grant whose batch was deleted too, because resuming then needs a later grant.
        """
        last = changes[-1]
        found = self._from_first(lambda marks, _: self._beyond(marks, after, changes))
        if found is None and not isinstance(last, Grant):
            return StampsAfterGap(
                g=last.g, last_g=last.g, partitions=self.partitions, marks={}, first_n={}, first_offsets={}
            )
        return found

    def _beyond(self, marks: Mapping[int, StampsMark], after: int, changes: Sequence[Link]) -> StampsAfterGap | None:
        last = changes[-1]
        after_batch = max(mark.batch for mark in marks.values())
        if after_batch >= last.batch or after_batch == UNKNOWN:
            return None  # if no stamps are left, that batch may be deleted too, and the wait would never end

        wholes = self._walk(marks, after, last)
        first = next(wholes)
        if first.batch > last.batch:
            return None

        first_n, first_offsets = _firsts(chain([first], wholes), last.g)
        # The end of the previous batch is no longer known, but no chosen event lies between it and this g. No change
        # does either, so a later process, which has one more change, arrives at the same g.
        nexts = [*first.rows.g[:1].tolist(), *(change.g for change in changes if change.batch >= first.batch)]
        g = max(after, min(first.g, min(nexts) - 1))
        return StampsAfterGap(
            g=g,
            last_g=last.g,
            partitions=self.partitions,
            marks=self._as_walked(marks),
            first_n=first_n,
            first_offsets=first_offsets,
        )

    def _walk(self, marks: Mapping[int, StampsMark], after: int, last: Link) -> Iterator[CompleteBatch]:
        return self.log.walk(marks, self._choice, partitions=self.partitions, after=after, through_batch=last.batch)

    def _as_walked(self, marks: Mapping[int, StampsMark]) -> dict[int, StampsMark]:
        """Return the marks, corrected where the last scan found them misleading."""
        restarts = self.log.restarts
        begins = self.log.begins
        return {
            number: replace(mark, offset=begins[number], batch=restarts[number]) if number in restarts else mark
            for number, mark in marks.items()
        }


def _firsts(wholes: Iterable[CompleteBatch], before: int) -> tuple[dict[int, int], dict[Source, int]]:
    """Return the first n of each topic id and the first offset of each event partition, among rows before a g."""
    numbers: dict[int, int] = {}
    offsets: dict[Source, int] = {}
    for whole in wholes:
        rows = whole.rows.part(0, int(np.searchsorted(whole.rows.g, before)))
        for topic, at in groups(rows.topic) if len(rows) else ():
            numbers.setdefault(topic, int(rows.n[at][0]))
        for number, at in groups(rows.source) if len(rows) else ():
            offsets.setdefault(whole.sources[number], int(rows.offset[at][0]))
    return numbers, offsets


def _first_whole(first: StampsProbe | None) -> float:
    """See StampsProbe.first_whole. An empty log has no batch, which gives infinity."""
    return math.inf if first is None else first.first_whole

"""Where reading begins: which stamps and events follow a place in the order, found in Kafka alone."""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import TypeVar

import numpy as np

from totalorder.errors import BatchesMissing, EventsLost
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.control import Answer, Grant, Link
from totalorder.sequencer.wire.position import Progress, StampsMark
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.events import GONE
from totalorder.subscriber.delivery.rows import groups
from totalorder.subscriber.delivery.stamp_gap import StampsAfterGap, offsets_of
from totalorder.subscriber.fetch.stamps_scanner import Others, StampsScanner
from totalorder.subscriber.position import Position
from totalorder.subscriber.reading.machine import losses_in
from totalorder.subscriber.reading.search import Search, StampsProbe
from totalorder.subscriber.reading.stamps import UNKNOWN, CompleteBatch
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.start import Start, ms_of

T = TypeVar("T")
_MOST_WALKS = 5
"""So often stamps are walked through to find the earliest while retention takes some of them."""


class StartLocator:
    """Looks into a domain's stamps, of so many partitions, as they are when this is made.

    `others`: see StampsLog.
    """

    def __init__(
        self,
        transport: Transport,
        domain: str,
        choice: TopicFilter,
        partitions: int,
        others: Others,
    ) -> None:
        self._transport, self._choice = transport, choice
        self.log = StampsScanner(transport, domain, partitions, others)
        self._look_among(partitions)

    def _look_among(self, partitions: int) -> None:
        self.partitions = partitions
        """How many there were at the place that was found: who reads on from there follows later splits."""
        self.log.searched = self._choice.partitions(partitions)

    def find(self, start: Start, answers: Sequence[Answer]) -> tuple[Mapping[int, StampsMark], int]:
        """Where each stamps partition is read from, and the g behind which events of the choice are wanted.

        `answers` are all that grants have. EventsLost where stamps do not reach back so far.
        """
        if start == "now":
            return self.log.last_marks()
        if start == "earliest":
            return self._earliest(answers)
        if isinstance(start, Position):
            after = start.g
            searches = self._search(lambda looked: looked.g <= after)
        else:
            from_ms = ms_of(start)
            searches = self._search(lambda looked: looked.time_ms < from_ms)
            after = max((search.last.g for search in searches.values() if search.last), default=0)
        return self.log.marks(searches, f"what follows {start}"), after

    def _search(self, before: Callable[[StampsProbe], bool]) -> dict[int, Search]:
        """See StampsLog.search. Where a partition has lost nothing and still begins too late, a split has made it."""
        while True:
            searches = self.log.search(before)
            behind = max((search.last.batch for search in searches.values() if search.last), default=0)
            whole = [search for search in searches.values() if not search.begin and search.last is None]
            is_late = any(_first_whole(search.first) > behind + 1 for search in whole)
            if not is_late or (fewer := self.log.before_split(self.partitions)) is None:
                return searches
            self._look_among(fewer)

    def _go_back(self, behind: int, trimmed: int) -> None:
        """Looks among the partitions from which on stamps reach furthest back, to behind this batch at most.

        Not before the split that made partition `trimmed`, which has lost its beginning: there may be no first record
        left that tells of that split.
        """
        self._look_among(len(self.log.ends))
        first, is_whole = self._reach()
        while first > behind + 1 and is_whole and (fewer := self.log.before_split(self.partitions)) is not None:
            if fewer <= trimmed:
                return
            more, later = self.partitions, first
            self._look_among(fewer)
            first, is_whole = self._reach()
            if first > later:
                self._look_among(more)
                return

    def _reach(self) -> tuple[float, bool]:
        """The first batch that all searched partitions have, and whether those that begin with it have lost nothing."""
        firsts = {number: _first_whole(first) for number, first in self.log.firsts(self.log.searched).items()}
        latest = max(firsts.values())
        return latest, not any(self.log.begins[number] for number, first in firsts.items() if first == latest)

    def _earliest(self, answers: Sequence[Answer]) -> tuple[Mapping[int, StampsMark], int]:
        """Where everything of the chosen topics is still there, behind what retention has removed of any of them.

        That takes a walk through all stamps: one consistent cut over all topics. Where a log begins with what a
        replaced process of the job has written late, batches are missing behind that: what counts begins there. What
        retention takes meanwhile is before what is earliest.
        """
        after = max((loss.g for loss in losses_in(answers, self._choice)), default=0)
        return self._from_first(lambda marks, first: (marks, max(first, self._gone_through(marks, first, after))))

    def _from_first(self, look: Callable[[Mapping[int, StampsMark], int], T]) -> T:
        """What `look` finds from the first batch on behind which none is missing; it is given marks, and a g before."""
        behind = walks = trimmed = 0
        while True:
            try:
                self._go_back(behind, trimmed)
                marks, first = self.log.first_marks(behind)
                found = look(marks, first)
                self.log.require_there(marks)
            except BatchesMissing as missing:
                if missing.batch - 1 <= behind:
                    raise  # the same walk would end the same way
                behind = missing.batch - 1
            except EventsLost as lost:
                walks += 1
                if walks == _MOST_WALKS or not self.log.has_moved(lost):
                    raise
                trimmed = max([trimmed, *(source.partition for source in lost.gone)])
            else:
                return found

    def _gone_through(self, marks: Mapping[int, StampsMark], first: int, after: int) -> int:
        """Behind which g of all from the marks on, and behind `after`, Kafka has everything of the chosen topics."""
        choice, begins = self._choice, dict[Source, int]()
        for whole in self.log.walk(marks, choice, partitions=self.partitions, after=first):
            rows = whole.rows
            self._learn_begins({whole.sources[at] for at in np.unique(rows.source).tolist()}, begins)
            begin = np.array([begins.get(source, 0) for source in whole.sources], dtype=np.int64)
            gone = rows.g[rows.offset < begin[rows.source]]
            after = max(after, int(gone[-1]) if len(gone) else 0)
        return after

    def _learn_begins(self, sources: Collection[Source], begins: dict[Source, int]) -> None:
        """The first offsets that Kafka has of event partitions; of those that are gone, behind all."""
        new = {source for source in sources if source not in begins}
        ids = {name: self._transport.topic_id(name) for name in sorted({source.topic for source in new})}
        there = [Partition.of(source) for source in sorted(new) if ids[source.topic] == source.topic_id]
        begins |= dict.fromkeys(new, GONE)
        begins |= {at.source: begin for at, begin in self._transport.beginning_offsets(there).items()}

    def progress(self, marks: Mapping[int, StampsMark], after: int, grant: Grant) -> Progress:
        """That of a subscriber that was granted this, and is to have what lies behind `after` too.

        It is as though the set had been in force since then, and its lease had run out at once: what comes before the
        grant is put in order by frontiers. The clock is the grant's, less what lies between.
        """
        clock = {grant.ids[name]: grant.clock[name] for name in grant.topics}
        sources = offsets_of(grant.next_offsets, set(grant.topics), grant.topic_by)
        first_n, first_offsets = _firsts(self._walk(marks, after, grant), grant.g)
        return Progress(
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
        """What is left of stamps behind g `after`, through the batch of the last of a subscription's changes.

        Where not even that is left: None if it is a grant, since it takes a later one to go on.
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
        behind = max(mark.batch for mark in marks.values())
        if behind >= last.batch or behind == UNKNOWN:
            return None  # where nothing is left, its batch may be gone too, and would be waited for in vain
        wholes = self._walk(marks, after, last)
        first = next(wholes)
        if first.batch > last.batch:
            return None
        first_n, first_offsets = _firsts(chain([first], wholes), last.g)
        # Where the batch before this one ends, nothing says any more: but none of the chosen events lies between.
        # Nor does a change, so that a later process, which has one more, comes to the same place.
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
        """The marks, but for those that the last walk has found misleading."""
        anew, begins = self.log.anew, self.log.begins
        return {
            number: replace(mark, offset=begins[number], batch=anew[number]) if number in anew else mark
            for number, mark in marks.items()
        }


def _firsts(wholes: Iterable[CompleteBatch], before: int) -> tuple[dict[int, int], dict[Source, int]]:
    """Of what lies before a g: by topic id the number of its first event, and by event partition the offset."""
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
    """See Looked; an empty log has no batch."""
    return math.inf if first is None else first.first_whole

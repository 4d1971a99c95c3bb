"""Merges the ordered streams of several sites by (time, rank of the site, order within the site).

A site's *frontier* is the slice time through which its stream is complete. An event is delivered when every other site
has reached its time. With a `Tolerance`, which is the paper's unreliable notification service, an event is also
delivered when it has waited too long or too many are waiting. Events that arrive after their turn are then late.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass
from itertools import groupby, islice, repeat, takewhile
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple

from totalorder.errors import Contradiction, SettingsError
from totalorder.sites.core.membership import NEVER, NOTICE_MS, Absence, Membership, last_slice_time, order_time
from totalorder.sites.core.position import AFTER_ALL, Cursor, FederationPosition, Within, inside
from totalorder.sites.core.schedule import Phase, Schedule, all_topics, remaining, topics_at
from totalorder.sites.core.stamps import AwaitedStamp

_MAX_MARKS = 64
_SLICE_MS, _TOPIC, _RECORD, _SIZE = map(attrgetter, ("slice_ms", "topic", "record", "size"))
_ITEM = itemgetter(0)
_REBUILD = (
    "Replace this subscriber's state with a copy from one that did not stop, and start once at the copy's position "
    '(start=, --start). start="now" keeps the state and skips all pending events. See docs/operations/seals.md'
)


class Item(NamedTuple):
    """An event or loss notice of one site.

    An event before its stamp has `within` and no `g`. A loss that may affect any topic has no `topic`. A loss with
    `slice_ms` 0 belongs to no slice, and directly follows the item before it. `record` is the Kafka partition and
    offset in a live stream. With `row`, the item is that event of a `payload` which it shares with its neighbours.
    `size` is the event's bytes.
    """

    slice_ms: int
    g: int | None
    topic: str | None
    payload: Any
    record: tuple[Hashable, int] | None = None
    stamp: AwaitedStamp | None = None
    within: Within | None = None
    row: int | None = None
    size: int = 0

    @property
    def through_ms(self) -> int:
        """The last slice time that the item stands for."""
        return self.payload.through_ms if isinstance(self.payload, Gap) else self.slice_ms


class Gap(NamedTuple):
    """The payload that replaces a sealed site's unread slices, from after `after_ms` through `through_ms`."""

    after_ms: int
    through_ms: int


class Delivery(NamedTuple):
    """An item in its place in the order. `base` is the position after an item of the same slice."""

    site: str
    item: Item
    time_ms: int
    is_late: bool
    base: FederationPosition
    withins: Mapping[str, Within] = {}

    @property
    def stamped_position(self) -> FederationPosition:
        """The position after the item, without the live events of incomplete slices. Resuming needs no new stamp."""
        return self.base if self.item.g is None else self.base.after(self.site, self.item.g)

    @property
    def position(self) -> FederationPosition:
        """The position after the item."""
        return inside(self.stamped_position, self.withins)

    def of(self, item: Item) -> "Delivery":
        """Return the delivery of an item that `Merge.take_more` returned after this one."""
        withins = self.withins if item.within is None else {**self.withins, self.site: item.within}
        return Delivery(self.site, item, self.time_ms, self.is_late, self.base, withins)


@dataclass(frozen=True, kw_only=True)
class Tolerance:
    """The limits of the unreliable service: the paper's TTL and b, and the bytes of one site's waiting events."""

    max_wait_s: float
    max_events: int
    max_bytes: float = float("inf")


class Lane:
    """The undelivered items of one site, and how far the site has been read and delivered."""

    def __init__(self, cursor: Cursor, rank: int) -> None:
        self.site, self.rank, self.cursor = cursor.site, rank, cursor
        self.items: deque[tuple[Item, float]] = deque()
        """Each item with the time of its arrival."""
        self.size = 0
        """The bytes of the items."""
        self.frontier_ms = self.newest_ms = cursor.through_ms
        self.read_g = cursor.g
        """A new stream must start after this g."""
        self.absences: tuple[Absence, ...] = ()
        self.event_ms = cursor.last_ms
        """The slice time of the newest item that was read."""
        self.taken_ms = 0
        """The slice time of the last item that was removed."""
        self.unstamped: Item | None = None
        """The last event that was delivered before its stamp, unless the cursor covers it."""
        self._offsets: dict[Hashable, int] = {}
        """The last offset of each partition in the newest slice."""
        self._marks: deque[tuple[int, int]] = deque()
        """Pairs of a slice time and a g. The cursor may move to the g once that time is delivered."""

    def add(self, items: Iterable[Item], frontier_ms: int, g: int, now: float) -> None:
        """Add a stream's next items and its frontier. A stream that starts after `g` would miss nothing.

        Items that an earlier stream has already added are dropped.
        """
        for _, group in groupby(items, _SLICE_MS):
            some = list(group)
            if not self._add_whole(some, now):
                self._add_each(some, now)
        if self.items and not isinstance(self.items[-1][0].payload, Gap):
            self.event_ms = self.items[-1][0].slice_ms
        self.frontier_ms = max(self.frontier_ms, frontier_ms)
        self.newest_ms = max(self.newest_ms, frontier_ms)
        if g > self.read_g:
            self.read_g = g
            if len(self._marks) == _MAX_MARKS:
                self._marks.pop()
            self._marks.append((self.newest_ms, g))

    def _add_whole(self, items: list[Item], now: float) -> bool:
        """Add the items of one slice at once, if they are from one run and none is repeated."""
        first, slice_ms = items[0], items[0].slice_ms
        is_run = first.row is not None and items[-1].payload is first.payload
        if not is_run or slice_ms <= self.frontier_ms or slice_ms < self.newest_ms:
            return False
        if first.record is not None:
            known = self._offsets if slice_ms == self.newest_ms else {}
            records = list(map(_RECORD, items))
            if known and any(offset <= known.get(at, -1) for at, offset in dict(reversed(records)).items()):
                return False
            self._offsets = known | dict(records)

        self.items.extend(zip(items, repeat(now)))
        self.frontier_ms, self.newest_ms = slice_ms - 1, slice_ms
        self.size += sum(map(_SIZE, items))
        self.read_g = self.read_g if items[-1].g is None else max(self.read_g, items[-1].g)
        return True

    def _add_each(self, items: list[Item], now: float) -> None:
        for item in items:
            slice_ms = item.slice_ms or self.frontier_ms + 1
            if slice_ms <= self.frontier_ms or (
                item.record is not None and self._is_repeated(item.slice_ms, *item.record)
            ):
                continue
            self.items.append((item if item.slice_ms else item._replace(slice_ms=slice_ms), now))
            self.frontier_ms, self.newest_ms, self.size = slice_ms - 1, slice_ms, self.size + item.size
            if item.g is not None and item.g > self.read_g:
                self.read_g = item.g

    def _is_repeated(self, slice_ms: int, partition: Hashable, offset: int) -> bool:
        """A live stream restarts at the last stamp, so it can repeat the start of an incomplete slice."""
        if slice_ms > self.newest_ms:
            self._offsets.clear()
        if offset <= self._offsets.get(partition, -1):
            return True
        self._offsets[partition] = offset
        return False

    def give_up(self, now: float) -> None:
        """Replace the unread slices before the site's seal with a Gap."""
        gap = Gap(self.frontier_ms, self.absences[-1].sealed_ms)
        self.items.append((Item(self.frontier_ms + 1, None, None, gap), now))
        self.frontier_ms = self.newest_ms = gap.through_ms

    @property
    def is_sealed(self) -> bool:
        """Whether the site has a seal without a rejoin."""
        return bool(self.absences) and self.absences[-1].rejoined_ms == NEVER

    @property
    def next_ms(self) -> int:
        """The earliest time in the order that an undelivered item can have."""
        return order_time(self.absences, self.items[0][0].slice_ms if self.items else self.frontier_ms + 1)

    def count_through(self, slice_ms: int, max_events: int) -> int:
        """Return how many of the first items have at most this slice time. Tuples compare faster than a key."""
        later: Any = ((slice_ms + 1,),)
        return bisect_left(self.items, later, hi=min(max_events, len(self.items)))

    def advance(self, time_ms: int) -> None:
        """Move the cursor over the slices through `time_ms` of the order, as far as they are delivered."""
        complete_ms = self.items[0][0].slice_ms - 1 if self.items else self.frontier_ms
        through_ms = min(complete_ms, max(last_slice_time(self.absences, time_ms), self.taken_ms))
        through_ms, g = max(through_ms, self.cursor.through_ms), self.cursor.g
        while self._marks and self._marks[0][0] <= through_ms:
            g = max(g, self._marks.popleft()[1])
        within = self.cursor.within  # Streams start after that event, so any new g covers it.
        if within is not None and (g > self.cursor.g or through_ms >= within.slice_ms):
            within = None
        if self.unstamped is not None and through_ms >= self.unstamped.slice_ms:
            self.unstamped = None
        site, log, _, _, last_ms, seals, _ = self.cursor  # `_replace` would take a third of this method's time
        self.cursor = Cursor(site, log, g, through_ms, last_ms, seals, within)

    @property
    def start(self) -> tuple[int, Within | None]:
        """The g after which a new stream must start, and a later event if it must start after that one instead."""
        within = self.cursor.within
        is_needed = within is not None and self.read_g == self.cursor.g and self.frontier_ms < within.slice_ms
        return self.read_g, within if is_needed else None


class Merge:
    """Delivers the events of a schedule that follow `start`.

    Call `learn` before the first `peek`, and whenever the membership may have changed. The sites in `watched` are
    awaited even if the schedule has no topics there. The merge must not be used after a Contradiction.
    """

    def __init__(
        self,
        ranks: Mapping[str, int],
        start: FederationPosition,
        schedule: Schedule,
        *,
        watched: Collection[str] = (),
        tolerance: Tolerance | None = None,
    ) -> None:
        self._ranks, self._federation, self._tolerance = ranks, start.federation, tolerance
        self.schedule = remaining(schedule, start.complete_ms)
        self.topics = all_topics(self.schedule)
        """The topics to read at each site."""
        starts = [cursor for phase in self.schedule[::-1] for cursor in phase.starts]
        cursors = {cursor.site: cursor for cursor in (*starts, *start.cursors)}
        if missing := sorted(self.topics.keys() - cursors.keys()):
            raise SettingsError(
                f"Position does not cover site {missing[0]!r}: it comes from a reader without topics at that site",
                remedy="Use a position from a reader of all these sites, or start at a time",
            )
        self.lanes = {site: Lane(cursors[site], ranks[site]) for site in sorted(self.topics, key=ranks.__getitem__)}
        self.watched = dict.fromkeys(watched, 0)
        """The newest slice time of each watched site."""
        self._key, self._complete_ms = start.key, start.complete_ms
        self._absences: dict[str, tuple[Absence, ...]] = {}
        self._checked_ms = 0
        """No unknown rejoin takes effect at or before this time."""
        self._known_seals: set[tuple[str, int]] = set()
        """The seals that were known before the running request for their site's membership records began."""
        self._ended = start.cursors
        """The cursors at the end of the last phase, from which a Reader can continue after its `until`."""
        self._base: tuple[Lane, int, FederationPosition] | None = None

    # --- inputs -------------------------------------------------------------------------------------------------------

    def learn(self, membership: Membership) -> None:
        """Apply the known seals and rejoins. Raises Contradiction if an event after a new seal was delivered."""
        self._absences = {site: membership.absences(site) for site in self._ranks}
        self._apply_absences()

    def _apply_absences(self) -> None:
        """Seals do not affect a reader of one site, because they never change the order within a site."""
        self._base = None
        for lane in self.lanes.values():
            absences, cursor = self._absences.get(lane.site, ()), lane.cursor
            if len(self.lanes) == 1:
                lane.absences, absences = (), tuple(one for one in absences if one.rejoined_ms != NEVER)
            else:
                lane.absences = absences
                if len(absences) > cursor.seals and cursor.last_ms > absences[cursor.seals].sealed_ms:
                    raise Contradiction(
                        f"Delivered beyond a seal: site {lane.site!r} was sealed at {absences[cursor.seals].sealed_ms}"
                        f", but an event with slice time {cursor.last_ms} was already delivered",
                        remedy=f"Other subscribers receive that event after {lane.site!r} rejoins, so their order "
                        f"differs. {_REBUILD}",
                    )
            lane.cursor = cursor._replace(seals=max(cursor.seals, len(absences)))

    def checked(self, site: str, frontier_ms: int) -> None:
        """Note that the site's membership records were read, and learned, after its frontier was at `frontier_ms`."""
        if (lane := self.lanes.get(site)) is None:
            return

        if not lane.is_sealed:
            self._checked_ms = max(self._checked_ms, frontier_ms + NOTICE_MS)
        elif all(other.is_sealed for other in self.lanes.values()):
            # A rejoin from before this seal is among the site's records, and a later one takes effect after the seal.
            if (site, len(lane.absences)) in self._known_seals:
                self._checked_ms = max(self._checked_ms, lane.absences[-1].sealed_ms)
            self._known_seals.add((site, len(lane.absences)))

    def check_change(self, sites: Collection[str]) -> None:
        """Raise SettingsError if topics at these sites cannot be added."""
        if len(self.lanes) == 1 and set(sites) - self.lanes.keys():
            (lane,) = self.lanes.values()
            for sealed_ms, rejoined_ms in self._absences.get(lane.site, ()):
                if rejoined_ms == NEVER and lane.cursor.last_ms > sealed_ms:
                    raise SettingsError(
                        f"Cannot add another site: {lane.site!r} is sealed, and later events of it were delivered",
                        remedy=f"Add the topics after `totalorder sites rejoin {lane.site}`",
                    )

    @property
    def earliest_change_ms(self) -> int:
        """The earliest time at which a change of topics can take effect."""
        read = (lane.newest_ms for lane in self.lanes.values() if not lane.is_sealed)
        # A reader of one site may have delivered postponed events, which precede another site's only after the rejoin.
        # Until then, the seal stands for the site's newest slice.
        absences = (absence for site in self.lanes for absence in self._absences.get(site, ()))
        times = (gone if back == NEVER else back for gone, back in absences)
        return max(self._key[0] + 1, self.schedule[-1].after_ms + 1, *read, *times)

    def change(self, phase: Phase) -> None:
        """Append a phase. The caller must restart the streams of the sites whose `topics` have changed."""
        assert phase.after_ms >= self.earliest_change_ms, "a change of topics lies in the past"
        self.schedule = (*self.schedule, phase)
        self.topics = all_topics(self.schedule)
        lanes = {cursor.site: Lane(cursor, self._ranks[cursor.site]) for cursor in phase.starts} | self.lanes
        self.lanes = {site: lanes[site] for site in sorted(self.topics, key=self._ranks.__getitem__)}
        self._apply_absences()

    def pass_over(self, time_ms: int) -> None:
        """Treat all events through `time_ms` as late, because a previous process may have delivered later ones."""
        self._key = max(self._key, (time_ms, AFTER_ALL, 0))

    # --- delivery -----------------------------------------------------------------------------------------------------

    def peek(self, now: float) -> Lane | None:
        """Return the lane whose first item is the next to deliver, or None if delivery must wait."""
        while self.lanes:
            lane = min(self.lanes.values(), key=lambda lane: (lane.next_ms, bool(lane.items)))
            time_ms = lane.next_ms
            if len(self.schedule) > 1 and self._end_phase(min(time_ms - 1, self._limit_ms())):
                continue
            if not lane.items or time_ms > self._limit_ms():
                self._reach(min(time_ms - 1, self._limit_ms()))
                if (overdue := self._overdue(now)) is None:
                    return None
                lane = overdue
            item = lane.items[0][0]
            wanted = topics_at(self.schedule, lane.next_ms).get(lane.site, ())
            if item.topic in wanted or (item.topic is None and wanted):
                return lane
            self._remove(lane)
        return None

    @property
    def has_next(self) -> bool:
        """Whether an item could be delivered without waiting for a site. Unlike `peek`, this changes nothing."""
        lane = min(self.lanes.values(), key=lambda lane: (lane.next_ms, bool(lane.items)), default=None)
        return lane is not None and bool(lane.items) and lane.next_ms <= self._limit_ms()

    def take(self, lane: Lane) -> Delivery:
        """Deliver the first item of the lane that `peek` has just returned."""
        item, time_ms = lane.items[0][0], lane.next_ms
        is_late = (time_ms, lane.rank) < self._key[:2] and (len(self.lanes) > 1 or self._tolerance is not None)
        if is_late and self._tolerance is None:
            raise Contradiction(
                f"Event arrived after its turn: site {lane.site!r} has one at time {time_ms}, but delivery has reached "
                f"{self._key[0]}",
                remedy=f"Either the rejoin of {lane.site!r} was announced too late, or the start position comes from a "
                f"reader with max_wait_ms. {_REBUILD}",
            )
        self._key = max(self._key, (time_ms, lane.rank, item.g or 0))
        if lane.cursor.last_ms != item.slice_ms and not isinstance(item.payload, Gap):
            lane.cursor = lane.cursor._replace(last_ms=item.slice_ms)
        if item.g is None:
            self._remove(lane)
            own = {} if item.within is None else {lane.site: item.within}  # also at the end of a slice, to compare
            lane.unstamped = item if own else lane.unstamped
            return Delivery(lane.site, item, time_ms, is_late, self.position(), self._withins() | own)
        if self._base is None or self._base[:2] != (lane, item.slice_ms):
            self._base = lane, item.slice_ms, self.position()
        self._remove(lane)
        return Delivery(lane.site, item, time_ms, is_late, self._base[2], self._withins())

    def take_more(self, taken: Delivery, max_events: int) -> list[Item]:
        """Directly after `take`, deliver up to `max_events` more of the same slice and payload. See `Delivery.of`.

        No other site's event can come between them, so they need no `peek`.
        """
        lane, first, found = self.lanes[taken.site], taken.item, list[Item]()
        items, slice_ms, payload = lane.items, first.slice_ms, first.payload
        if max_events <= 0 or first.row is None or (first.g is not None and lane.unstamped is not None):
            return found

        count = lane.count_through(slice_ms, max_events)
        if count and items[count - 1][0].payload is not payload:
            count = bisect_left(items, True, hi=count, key=lambda entry: entry[0].payload is not payload)
        found, wanted = list(map(_ITEM, islice(items, count))), topics_at(self.schedule, taken.time_ms)[lane.site]
        if not wanted.issuperset(map(_TOPIC, found)):
            found = list(takewhile(lambda item: item.topic in wanted, found))
        if found and first.g is None and (len(found) == len(items) or items[len(found)][0].slice_ms != slice_ms):
            found.pop()  # the last live event of a slice moves the cursor, so it has another base
        if found:
            lane.size -= sum(map(_SIZE, found[:-1]))
            for _ in found[1:]:
                items.popleft()
            self._remove(lane)
            self._key = max(self._key, (taken.time_ms, lane.rank, found[-1].g or 0))
            lane.unstamped = found[-1] if first.g is None else None
        return found

    def _withins(self) -> dict[str, Within]:
        return {site: item.within for site, lane in self.lanes.items() if (item := lane.unstamped) and item.within}

    def _remove(self, lane: Lane) -> None:
        item, _ = lane.items.popleft()
        lane.taken_ms, lane.size = item.through_ms, lane.size - item.size
        if item.g is not None:
            site, log, _, through_ms, last_ms, seals, _ = lane.cursor
            lane.cursor = Cursor(site, log, item.g, through_ms, last_ms, seals)
            stamp = lane.unstamped and lane.unstamped.stamp
            if stamp and 0 < stamp.g < item.g:  # A loss notice can come after live events that it precedes.
                lane.unstamped = None

    def _limit_ms(self) -> int:
        """Return the time through which neither a watched site nor a possible rejoin holds delivery back."""
        limit_ms = NEVER - 1
        if any(lane.is_sealed for lane in self.lanes.values()):
            limit_ms = self._checked_ms
        for site in self.watched.keys() - self.lanes.keys():
            limit_ms = min(limit_ms, self._watched_ms(site))
        return limit_ms

    def _watched_ms(self, site: str) -> int:
        absences = self._absences.get(site, ())
        return order_time(absences, max(self.watched[site], absences[-1].sealed_ms if absences else 0) + 1) - 1

    def _reach(self, time_ms: int) -> None:
        """Note that every event through `time_ms` is delivered."""
        if time_ms > self._complete_ms:
            self._complete_ms, self._base = time_ms, None
            self.pass_over(time_ms)

    def _end_phase(self, complete_ms: int) -> bool:
        """Drop the first phase, and the sites that only it reads, if all its events are delivered."""
        if self.schedule[1].after_ms > complete_ms:
            return False
        self._reach(self.schedule[1].after_ms)
        self._ended = self.position().cursors
        self.schedule = self.schedule[1:]
        self.topics = all_topics(self.schedule)
        self.lanes = {site: lane for site, lane in self.lanes.items() if site in self.topics}
        self._apply_absences()
        return True

    def _overdue(self, now: float) -> Lane | None:
        """Return the lane with the earliest item if the unreliable service must not wait any longer."""
        if self._tolerance is None or not (lanes := self._waiting_lanes()):
            return None
        first = min(lanes, key=lambda lane: lane.next_ms)
        is_full = sum(len(lane.items) for lane in lanes) > self._tolerance.max_events
        is_full = is_full or any(lane.size >= self._tolerance.max_bytes for lane in lanes)
        is_late = (first.next_ms, first.rank) <= self._key[:2]
        return first if is_full or is_late or now >= self.deadline else None

    def _waiting_lanes(self) -> list[Lane]:
        return [lane for lane in self.lanes.values() if lane.items and lane.next_ms != NEVER]

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        """When the unreliable service stops waiting for the oldest item; infinite if nothing limits the wait."""
        oldest = min((lane.items[0][1] for lane in self._waiting_lanes()), default=float("inf"))
        return float("inf") if self._tolerance is None else oldest + self._tolerance.max_wait_s

    @property
    def complete_ms(self) -> int:
        """The time through which every event is known to be delivered."""
        return self._complete_ms

    @property
    def needs_check(self) -> bool:
        """Whether a sealed site may soon hold delivery back unless the membership is read again; see `checked`."""
        lanes = self.lanes.values()
        if not any(lane.is_sealed for lane in lanes):
            return False
        return any(lane.frontier_ms + NOTICE_MS // 2 > self._checked_ms for lane in lanes if not lane.is_sealed)

    def position(self) -> FederationPosition:
        """Return the position after what was delivered, except for the live events of incomplete slices.

        It also advances while the topics are idle.
        """
        time_ms, rank, g = self._key
        for lane in self.lanes.values():
            lane.advance(time_ms if lane.rank < rank else time_ms - 1)
        first_ms = min((lane.next_ms for lane in self.lanes.values()), default=0)
        complete_ms = max(self._complete_ms, min(time_ms, first_ms) - 1)
        cursors = tuple(lane.cursor for lane in self.lanes.values()) or self._ended
        return FederationPosition(self._federation, time_ms, rank, g, complete_ms, cursors)

    def exact_position(self) -> FederationPosition:
        """Return the position after everything that was delivered."""
        return inside(self.position(), self._withins())

    def awaited(self) -> dict[str, int]:
        """Return the frontier of each site that could still send the next item."""
        first_ms = min((lane.next_ms for lane in self._waiting_lanes()), default=NEVER - 1)
        found = {site: at for site, at in self.watched.items() if self._watched_ms(site) < first_ms}
        found = {site: at for site, at in found.items() if site not in self.lanes}
        lanes = (lane for lane in self.lanes.values() if not lane.items and lane.next_ms <= first_ms)
        return found | {lane.site: lane.frontier_ms for lane in lanes}

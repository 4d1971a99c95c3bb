"""Merges the ordered streams of several sites by (time, rank of the site, order within the site).

A site's *frontier* is the slice time through which its stream is complete. An event is delivered when every other site
has reached its time. With a `Tolerance`, which is the paper's unreliable notification service, an event is also
delivered when it has waited too long or too many are waiting. Events that arrive after their turn are then late.
"""

from bisect import bisect_left
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, takewhile
from operator import attrgetter, itemgetter
from typing import NamedTuple

from totalorder.errors import Contradiction, SettingsError
from totalorder.sites.core.items import Gap, Item, ItemRange
from totalorder.sites.core.lane import Lane
from totalorder.sites.core.membership import NEVER, NOTICE_MS, Absence, Membership, order_time
from totalorder.sites.core.position import AFTER_ALL, Cursor, FederationPosition, Within, inside
from totalorder.sites.core.schedule import Phase, Schedule, all_topics, remaining, topics_at

_TOPIC, _ITEM = attrgetter("topic"), itemgetter(0)
_REBUILD = (
    "Replace this subscriber's state with a copy from one that did not stop, and start once at the copy's position "
    '(start=, --start). start="now" keeps the state and skips all pending events. See docs/operations/seals.md'
)


class LeftTheOrder(Contradiction):
    """This consumer has delivered events in another order than the federation's."""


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
        self._key, self.complete_ms = start.key, start.complete_ms
        """`complete_ms` is the time through which every event is known to be delivered."""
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
                    raise LeftTheOrder(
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
            raise LeftTheOrder(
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
        item = self._remove(lane)
        return Delivery(lane.site, item, time_ms, is_late, self._base[2], self._withins())

    def take_more(self, taken: Delivery, max_events: int) -> Sequence[Item]:
        """Directly after `take`, deliver up to `max_events` more of the same slice and payload. See `Delivery.of`.

        No other site's event can come between them, so they need no `peek`. Returns the taken item and those.
        """
        lane, first = self.lanes[taken.site], taken.item
        if max_events <= 0 or first.row is None or (first.g is not None and lane.unstamped is not None):
            return [first]
        if not lane.items or (head := lane.items[0][0]).payload is not first.payload or head.slice_ms != first.slice_ms:
            return [first]

        found: Sequence[Item]
        wanted = topics_at(self.schedule, taken.time_ms)[lane.site]
        if head.length > 1 and wanted.issuperset(head.payload.topics):
            found = ItemRange(first, self._remove(lane, max_events))
        else:
            lane.expand()
            found = [first, *self._take_singles(lane, first, wanted, max_events)]
        if len(found) > 1:
            self._key = max(self._key, (taken.time_ms, lane.rank, found[-1].g or 0))
            lane.unstamped = found[-1] if first.g is None else None
        return found

    def _take_singles(self, lane: Lane, first: Item, wanted: frozenset[str], max_events: int) -> list[Item]:
        items, slice_ms, payload = lane.items, first.slice_ms, first.payload
        count = lane.count_through(slice_ms, max_events)
        if items[count - 1][0].payload is not payload:
            count = bisect_left(items, True, hi=count, key=lambda entry: entry[0].payload is not payload)
        found = list(map(_ITEM, islice(items, count)))
        if not wanted.issuperset(map(_TOPIC, found)):
            found = list(takewhile(lambda item: item.topic in wanted, found))
        if found and first.g is None and (len(found) == len(items) or items[len(found)][0].slice_ms != slice_ms):
            found.pop()  # the last live event of a slice moves the cursor, so it has another base
        if found:
            lane.discard(found[:-1])
            self._remove(lane)
        return found

    def _withins(self) -> dict[str, Within]:
        return {site: item.within for site, lane in self.lanes.items() if (item := lane.unstamped) and item.within}

    def _remove(self, lane: Lane, max_events: int = 1) -> Item:
        """Remove the lane's next event, or several that share an item, and return the last."""
        item = lane.pop(max_events).last
        lane.taken_ms = item.through_ms
        if item.g is not None:
            site, log, _, through_ms, last_ms, seals, _ = lane.cursor
            lane.cursor = Cursor(site, log, item.g, through_ms, last_ms, seals)
            stamp = lane.unstamped and lane.unstamped.stamp
            if stamp and 0 < stamp.g < item.g:  # A loss notice can come after live events that it precedes.
                lane.unstamped = None
        return item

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
        if time_ms > self.complete_ms:
            self.complete_ms, self._base = time_ms, None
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
        is_full = sum(lane.length for lane in lanes) > self._tolerance.max_events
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
        complete_ms = max(self.complete_ms, min(time_ms, first_ms) - 1)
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

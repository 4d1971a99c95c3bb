"""`Lane`: the part of a merge that belongs to one site."""

from bisect import bisect_left
from collections import deque
from collections.abc import Hashable, Iterable
from itertools import chain, groupby, islice, repeat
from operator import attrgetter, itemgetter
from typing import Any

from totalorder.sites.core.items import Gap, Item
from totalorder.sites.core.membership import NEVER, Absence, last_slice_time, order_time
from totalorder.sites.core.position import Cursor, Within

_MAX_MARKS = 64
_RECORD, _SIZE, _LENGTH = map(attrgetter, ("record", "size", "length"))
_SLICE_AND_PAYLOAD = attrgetter("slice_ms", "payload")
_ITEM = itemgetter(0)


class Lane:
    """The undelivered items of one site, and how far the site has been read and delivered."""

    def __init__(self, cursor: Cursor, rank: int) -> None:
        self.site, self.rank, self.cursor = cursor.site, rank, cursor
        self.items: deque[tuple[Item, float]] = deque()
        """Each item with the time of its arrival."""
        self.size = self.length = 0
        """The bytes of the items, and the number of their events and losses."""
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
        for _, group in groupby(items, _SLICE_AND_PAYLOAD):
            some = list(group)
            if not self._add_whole(some, frontier_ms, now):
                self._add_each(chain.from_iterable(map(Item.singles, some)), now)
        if self.items and not isinstance(self.items[-1][0].payload, Gap):
            self.event_ms = self.items[-1][0].slice_ms
        self.frontier_ms = max(self.frontier_ms, frontier_ms)
        self.newest_ms = max(self.newest_ms, frontier_ms)
        if g > self.read_g:
            self.read_g = g
            if len(self._marks) == _MAX_MARKS:
                self._marks.pop()
            self._marks.append((self.newest_ms, g))

    def _add_whole(self, items: list[Item], frontier_ms: int, now: float) -> bool:
        """Add the items of one slice and payload at once, if they are from a run and none is repeated."""
        first, slice_ms = items[0], items[0].slice_ms
        if first.row is None or slice_ms <= self.frontier_ms or slice_ms < self.newest_ms:
            return False

        known = self._offsets if slice_ms == self.newest_ms else {}
        if first.record is not None and (known or slice_ms > frontier_ms):  # a complete slice cannot be repeated
            records = list(map(_RECORD, items if first.length == 1 else first.singles()))
            if known and any(offset <= known.get(at, -1) for at, offset in dict(reversed(records)).items()):
                return False
            known = known | dict(records)
        self._offsets = known

        assert first.length == 1 or len(items) == 1, "a run has several long items in one slice"
        self.items.extend(zip(items, repeat(now)))
        self.frontier_ms, self.newest_ms = slice_ms - 1, slice_ms
        self.size, self.length = self.size + sum(map(_SIZE, items)), self.length + len(items) + first.length - 1
        self.read_g = max(self.read_g, items[-1].last.g or self.read_g)
        return True

    def _add_each(self, items: Iterable[Item], now: float) -> None:
        for item in items:
            slice_ms = item.slice_ms or self.frontier_ms + 1
            if slice_ms <= self.frontier_ms or (
                item.record is not None and self._is_repeated(item.slice_ms, *item.record)
            ):
                continue
            self.items.append((item if item.slice_ms else item._replace(slice_ms=slice_ms), now))
            self.frontier_ms, self.newest_ms, self.size = slice_ms - 1, slice_ms, self.size + item.size
            self.length += 1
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
        self.length += 1

    def pop(self, max_events: int = 1) -> Item:
        """Remove the first item, or as many of its events as are allowed."""
        item, arrived_at = self.items.popleft()
        if item.length > max_events:
            self.items.appendleft((item.part(max_events, item.length), arrived_at))
            item = item.part(0, max_events)
        self.size, self.length = self.size - item.size, self.length - item.length
        return item

    def discard(self, items: list[Item]) -> None:
        """Remove the first items, which are these single ones."""
        for _ in items:
            self.items.popleft()
        self.size, self.length = self.size - sum(map(_SIZE, items)), self.length - len(items)

    def expand(self) -> None:
        """Replace the first item with its single ones."""
        item, arrived_at = self.items.popleft()
        self.items.extendleft(zip(reversed(list(item.singles())), repeat(arrived_at)))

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

    def events_through(self, slice_ms: int) -> int:
        """Return how many events and losses have at most this slice time."""
        return sum(map(_LENGTH, map(_ITEM, islice(self.items, self.count_through(slice_ms, len(self.items))))))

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

"""The recent events of each tree, within one memory budget."""

import heapq
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from enum import Enum

from totalorder.relay.core.spans import Entry, LiveSpan, Span, size_of
from totalorder.relay.core.tails import Tail

_CONFIRM_BYTES = 256 * 1024


class Outcome(Enum):
    """What happened to a span that was offered to a ring."""

    ADVANCED = "advanced"
    """The ring was created or extended."""
    RESTARTED = "restarted"
    """The ring dropped its entries and now starts where the span starts."""
    KNOWN = "known"
    """The span ends at or before the ring's end."""
    GAP = "gap"
    """The span starts after the ring's end and was ignored. Request the tree again from `ring.high`."""


class Ring:
    """All entries of one tree with `low < g <= high`."""

    __slots__ = ("_entries", "_first", "_gs", "_offsets", "high", "low", "tree")

    def __init__(self, tree: str, after: int) -> None:
        self.tree, self.low, self.high = tree, after, after
        # Evicted entries leave empty slots before `_first`, which are removed once they fill half of the lists.
        self._entries: list[Entry | None] = []
        self._gs: list[int] = []
        self._offsets = [0]  # the summed sizes of all entries before each index
        self._first = 0

    def __len__(self) -> int:
        return len(self._gs) - self._first

    @property
    def size(self) -> int:
        """The estimated bytes of memory that the entries take."""
        return self._offsets[-1] - self._offsets[self._first]

    @property
    def oldest_g(self) -> int:
        """The g of the oldest entry. The ring must not be empty."""
        return self._gs[self._first]

    def between(self, after: int, through: int) -> list[Entry]:
        """Return the entries with `after < g <= through`. `after` must not be below `low`."""
        assert after >= self.low, "the ring does not reach back to this position"
        start = bisect_right(self._gs, after, self._first)
        return self._entries[start : bisect_right(self._gs, through, start)]  # type: ignore[return-value]

    def reach(self, after: int, max_bytes: int) -> int:
        """Return the position at which the entries after `after` first exceed `max_bytes`, or else `high`."""
        start = bisect_right(self._gs, after, self._first)
        end = bisect_right(self._offsets, self._offsets[start] + max_bytes, start)
        return self.high if end >= len(self._gs) else self._gs[end - 1]

    def span(self, after: int | None = None, max_bytes: int | None = None) -> Span:
        """Return the span that follows `after`, for another relay.

        The span starts at `low` if `after` is None or lower, and is empty at `high` if `after` is higher. With
        `max_bytes` it ends with the first g that exceeds that size.
        """
        after = self.low if after is None else min(max(after, self.low), self.high)
        through = self.high if max_bytes is None else self.reach(after, max_bytes)
        return Span(self.tree, after, through, self.between(after, through))

    def extend(self, span: Span) -> None:
        """Append the part of a span that lies after `high`."""
        assert span.after <= self.high < span.through
        total = self._offsets[-1]
        for entry in span.entries:
            if entry.g > self.high:
                total += size_of(entry)
                self._entries.append(entry)
                self._gs.append(entry.g)
                self._offsets.append(total)
        self.high = span.through

    def evict(self) -> None:
        """Drop all entries that have the oldest g."""
        self.low = self.oldest_g
        while len(self) and self.oldest_g == self.low:
            self._entries[self._first] = None
            self._first += 1
        if self._first * 2 >= len(self._gs):
            del self._entries[: self._first], self._gs[: self._first], self._offsets[: self._first]
            self._first = 0


class RingStore(Mapping[str, Ring]):
    """The rings of a relay, by tree. When they exceed `max_bytes`, the entries that are first in the order go.

    Attributes:
        is_live: Whether the relay also keeps the events that have no stamp yet.
        tails: Those events, by tree. They may take a quarter of `max_bytes` in addition. While the job is down, they
            grow to all of `max_bytes`, and the rings give up the difference.
    """

    def __init__(self, max_bytes: int, *, is_live: bool = False) -> None:
        self.max_bytes, self.is_live = max_bytes, is_live
        self.tails: dict[str, Tail] = {}
        self.size = 0
        self._rings: dict[str, Ring] = {}

    def __getitem__(self, tree: str) -> Ring:
        return self._rings[tree]

    def __iter__(self) -> Iterator[str]:
        return iter(self._rings)

    def __len__(self) -> int:
        return len(self._rings)

    @property
    def unconfirmed_bytes(self) -> int:
        """The estimated memory of the events that wait for their stamps."""
        return sum(tail.unconfirmed_bytes for tail in self.tails.values())

    def add(self, span: Span, *, oldest: bool = False) -> Outcome:
        """Offer a span to the ring of its tree. The first span of a tree creates the ring.

        Args:
            span: A well-formed span from any source.
            oldest: The sender has nothing earlier. If the span leaves a gap, the ring restarts there.
        """
        ring, outcome = self._rings.get(span.tree), Outcome.ADVANCED
        if ring is not None and span.after > ring.high:
            if not oldest:
                return Outcome.GAP
            self.drop(span.tree)
            ring, outcome = None, Outcome.RESTARTED
        if ring is None:
            ring = self._rings[span.tree] = Ring(span.tree, span.after)
        elif span.through <= ring.high:
            return Outcome.KNOWN
        if span.through > ring.high:
            before = ring.size
            ring.extend(span)
            self.size += ring.size - before
            self._confirm(span.tree)
            if span.entries:
                self._evict()
        return outcome

    def add_live(self, span: LiveSpan) -> Outcome:
        """Offer a well-formed live span to the tail of its tree.

        After GAP, the tail needs a span that starts it again. While the tails are full, spans count as KNOWN.
        """
        tail = self.tails.get(span.tree)
        is_progress = tail is not None and not span.entries and span.after <= tail.through
        if not is_progress and self.unconfirmed_bytes > self.max_bytes:
            return Outcome.KNOWN
        if not span.after:
            tail = self.tails[span.tree] = Tail(span.base)
        if tail is None or span.base != tail.base or span.after > tail.through:
            return Outcome.GAP
        if span.through > tail.through:
            tail.extend(span)
        elif span.after:
            return Outcome.KNOWN
        self._confirm(span.tree)
        if span.entries:
            self._evict()
        return Outcome.ADVANCED

    def _confirm(self, tree: str) -> None:
        """Compare a tail with its ring. The stamps decide, so a tail that differs is dropped."""
        ring, tail = self._rings.get(tree), self.tails.get(tree)
        while ring is not None and tail is not None and tail.checked < ring.high:
            through = ring.reach(tail.checked, _CONFIRM_BYTES if tail.unconfirmed else 0)
            if tail.checked < ring.low or not tail.confirm(ring.between(tail.checked, through), through):
                del self.tails[tree]
                return
            if tail.checked < through:
                return

    def drop(self, tree: str) -> None:
        """Remove the ring and the tail of a tree, if it has them."""
        self.tails.pop(tree, None)
        ring = self._rings.pop(tree, None)
        if ring is not None:
            self.size -= ring.size

    def _evict(self) -> None:
        quarter = self.max_bytes // 4
        limit = self.max_bytes + quarter - min(max(self.unconfirmed_bytes, quarter), self.max_bytes)
        if self.size <= limit:
            return
        oldest = [(ring.oldest_g, tree) for tree, ring in self._rings.items() if len(ring)]
        heapq.heapify(oldest)
        while self.size > limit:
            ring = self._rings[heapq.heappop(oldest)[1]]
            before = ring.size
            ring.evict()
            self.size += ring.size - before
            if len(ring):
                heapq.heappush(oldest, (ring.oldest_g, ring.tree))

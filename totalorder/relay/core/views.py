"""Views: the order of a domain restricted to some topics and a filter, read from the rings page by page."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple, Protocol

from totalorder.relay.core.rings import Ring
from totalorder.relay.core.spans import Entry, LossEntry

PAGE_BYTES = 256 * 1024
"""The size at which a page ends, as `size_of` counts it."""

_G = attrgetter("g")


class Predicate(Protocol):
    """A content filter. Equal filters must compare and hash equal, so that their clients share a view."""

    def matches(
        self, *, topic: str, key: bytes | None, value: bytes | None, headers: Sequence[tuple[str, bytes | None]]
    ) -> bool:
        """Return whether an event passes the filter."""


class Page(NamedTuple):
    """All entries of a view from a cursor up to and including `through`."""

    through: int
    entries: list[Entry]


@dataclass(frozen=True, slots=True)
class View:
    """The events that a client receives.

    Attributes:
        trees: The trees that carry the topics.
        topics: The topics, or None for all that the trees carry.
        where: The content filter. It never removes a loss, because the content of a lost event is unknown.
        live: Whether events are also delivered before their stamps.
        scope: The number that stands for the topics and the filter in a live position.
        bookmarks: Whether the ids of server-sent events are bookmarks.
    """

    trees: frozenset[str]
    topics: frozenset[str] | None = None
    where: Predicate | None = None
    live: bool = False
    scope: int = 0
    bookmarks: bool = False

    def bounds(self, rings: Mapping[str, Ring]) -> tuple[int, int] | None:
        """Return the earliest cursor that all rings can serve and the position that all have reached.

        The result is None while a tree has no ring. The first number exceeds the second while one ring lags behind
        the start of another.
        """
        try:
            own = [rings[tree] for tree in self.trees]
        except KeyError:
            return None
        return max(ring.low for ring in own), min(ring.high for ring in own)

    def needs_replay(self, rings: Mapping[str, Ring], cursor: int) -> bool:
        """Return whether a ring starts after `cursor`, so that the next events must come from Kafka."""
        bounds = self.bounds(rings)
        return bounds is not None and cursor < bounds[0]

    def page(self, rings: Mapping[str, Ring], cursor: int, max_bytes: int = PAGE_BYTES) -> Page | None:
        """Return the page that follows `cursor`, or None if the rings cannot advance the cursor.

        A page ends at the least `high` of the rings, because a slower tree may still have an earlier event. It never
        ends between entries that share a g.
        """
        bounds = self.bounds(rings)
        if bounds is None or not bounds[0] <= cursor < bounds[1]:
            return None
        own = [rings[tree] for tree in sorted(self.trees)]
        through = min(ring.reach(cursor, max_bytes // len(own)) for ring in own)
        entries = own[0].between(cursor, through)
        for ring in own[1:]:
            # Every tree carries the losses that have no topic, so the first ring has supplied them already.
            entries += [entry for entry in ring.between(cursor, through) if entry.topic is not None]
        if len(own) > 1:
            entries.sort(key=_G)
        return Page(through, self.select(entries))

    def select[E: Entry](self, entries: Iterable[E]) -> list[E]:
        """Return the entries that belong to the topics and pass the filter."""
        topics, where = self.topics, self.where
        if topics is not None:
            entries = (e for e in entries if e.topic in topics or e.topic is None)
        if where is None:
            return list(entries)
        return [
            e
            for e in entries
            if isinstance(e, LossEntry) or where.matches(topic=e.topic, key=e.key, value=e.value, headers=e.headers)
        ]

"""The events of a tree that have their place in the order and no stamp yet (see docs/adr/0048)."""

from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter

from totalorder.relay.core.spans import START, Entry, EventEntry, Key, LiveEntry, LiveSpan, size_of

CONFIRMED_BYTES = 256 * 1024
"""A tail keeps this much of its confirmed events, for views whose other trees have not received those stamps yet."""

SORT_KEY = attrgetter("sort_key")


class Tail:
    """All events of a tree after position `low` with a sort key up to `through`. Its ring confirms them one by one.

    Attributes:
        base: The `base` of the spans that continue the tail.
        low: It rises from `base` as confirmed events are dropped.
        checked: The position through which the ring has the same events.
        unconfirmed_bytes: The estimated memory of the events after `checked`.
    """

    __slots__ = ("_dropped", "_entries", "_gs", "_size", "base", "checked", "low", "through", "unconfirmed_bytes")

    def __init__(self, base: int) -> None:
        self.base = self.low = self.checked = base
        self.through = self._dropped = START
        self.unconfirmed_bytes = self._size = 0
        self._entries: list[LiveEntry] = []
        self._gs: list[int] = []  # of the first entries, which are confirmed

    @property
    def unconfirmed(self) -> int:
        """The number of events that wait for their stamps."""
        return len(self._entries) - len(self._gs)

    def extend(self, span: LiveSpan) -> None:
        """Append the part of a span that lies after `through`."""
        assert span.base == self.base, "the span counts from another position"
        assert span.after <= self.through < span.through, "the span does not continue the tail"
        entries = span.entries[bisect_right(span.entries, self.through, key=SORT_KEY) :]
        size = sum(map(size_of, entries))
        self._entries += entries
        self.through = span.through
        self._size += size
        self.unconfirmed_bytes += size

    def confirm(self, stamped: Sequence[Entry], through: int) -> bool:
        """Compare with the ring's entries from `checked` to `through`, and return False if they differ.

        If the stamps are ahead of the tail, `checked` stops before the first event that the tail lacks.
        """
        for entry in stamped:
            if not self.unconfirmed:
                through = entry.g - 1
                break
            own = self._entries[len(self._gs)]
            if not is_same(own, entry):
                return False
            self._gs.append(entry.g)
            self.unconfirmed_bytes -= size_of(own)
        self.checked, count = through, 0
        while self._size - self.unconfirmed_bytes > CONFIRMED_BYTES:
            self.low, self._dropped = self._gs[count], self._entries[count].sort_key
            self._size -= size_of(self._entries[count])
            count += 1
        del self._entries[:count], self._gs[:count]
        return True

    def key_at(self, g: int) -> Key | None:
        """Return a key that separates the events through `g` from the later ones, or None if none is known."""
        if not self.low <= g <= self.checked:
            return None
        count = bisect_right(self._gs, g)
        return self._entries[count - 1].sort_key if count else self._dropped

    def has(self, after: Key) -> bool:
        """Return whether the tail still has all its events after a key."""
        return after >= self._dropped

    def reach(self, after: Key, count: int) -> Key:
        """Return the key at which `count` events follow `after`, or else `through`."""
        end = bisect_right(self._entries, after, key=SORT_KEY) + count
        return self._entries[end - 1].sort_key if end < len(self._entries) else self.through

    def between(self, after: Key, through: Key) -> list[LiveEntry]:
        """Return the events with `after < sort_key <= through`."""
        assert self.has(after), "the tail does not reach back to this key"
        start = bisect_right(self._entries, after, key=SORT_KEY)
        return self._entries[start : bisect_right(self._entries, through, start, key=SORT_KEY)]

    def span(self, tree: str, previous: LiveSpan | None, max_bytes: int) -> LiveSpan:
        """Return the span that follows `previous`, or one that starts a tail with the unconfirmed events.

        It ends with the first event that exceeds `max_bytes`.
        """
        base, after = (self.checked, ()) if previous is None else (previous.base, previous.through)
        start = end = bisect_right(self._entries, after, key=SORT_KEY) if after else len(self._gs)
        while end < len(self._entries) and max_bytes >= 0:
            max_bytes -= size_of(self._entries[end])
            end += 1
        through = self.through if end == len(self._entries) else self._entries[end - 1].sort_key
        return LiveSpan(tree, base, after, through, self._entries[start:end])


def is_same(live: EventEntry, stamped: Entry) -> bool:
    """Return whether a stamped entry is the same Kafka record as a live event."""
    return (
        isinstance(stamped, EventEntry)
        and (live.offset, live.partition, live.topic_id) == (stamped.offset, stamped.partition, stamped.topic_id)
        and live.value == stamped.value
    )

"""A simulated domain: its total order as plain facts, and the entries that a Reader would make of them."""

from bisect import bisect_left, bisect_right
from typing import NamedTuple

import msgspec

from totalorder.relay.core.spans import WHOLE_DOMAIN, EventEntry, LossEntry
from totalorder.subscriber import LivePosition, Position
from totalorder.subscriber.live_position import RecordRef, Window

TOPICS = ("orders", "payments", "refunds", "idle")
ORIGIN = Position("shop", "log", 0)
_BACKLOG_EVERY = 23
"""Only the stamps deliver the events of every so many slices."""


class Fact(NamedTuple):
    """An event, or a loss if `amount` is None. `offset` is unique."""

    g: int
    topic: str
    offset: int
    amount: int | None


class Domain:
    """`g` is the end of the order. Its stamps follow after `stamp_delay` seconds, and each batch is one slice."""

    def __init__(self, clock, rng, stamp_delay=0.0):
        self.clock, self.rng, self.stamp_delay = clock, rng, stamp_delay
        self.facts = []
        self.g = 0
        self._entries = {tree: [] for tree in (*TOPICS, WHOLE_DOMAIN)}
        self._times, self._ends = [float("-inf")], [0]

    def add_batch(self, *, is_plain=False):
        """Adds a slice. A plain one has no loss and is no backlog."""
        if is_plain and len(self._ends) % _BACKLOG_EVERY == 0:
            self._times.append(self.clock.now)
            self._ends.append(self.g)
        rng = self.rng
        for topic in rng.choices(TOPICS, (10, 4, 1, 0), k=rng.randint(1, 6)):
            self.g += rng.choice((1, 1, 2))  # requests take positions too
            for amount in [None, None] if rng.random() < 0.03 and not is_plain else [rng.randrange(100)]:
                fact = Fact(self.g, topic, len(self.facts), amount)
                self.facts.append(fact)
                entry = _entry(fact)
                self._entries[topic].append(entry)
                self._entries[WHOLE_DOMAIN].append(entry)
        self._times.append(self.clock.now)
        self._ends.append(self.g)

    def position_at(self, time):
        """Returns the last position that was stamped at a time."""
        return self._ends[bisect_right(self._times, time - self.stamp_delay) - 1]

    def read_live(self, tree, chunker, after, time):
        """Gives a chunker what a live Reader gets by a time. Returns its new position and its next span."""
        slices, stamped = bisect_right(self._times, time) - 1, self.position_at(time)
        end = max(after, self._ends[slices])
        for entry in self.entries(tree, after, end):
            number = bisect_left(self._ends, entry.g)
            if isinstance(entry, LossEntry) or number % _BACKLOG_EVERY == 0:
                if entry.g > stamped:
                    return entry.g - 1, chunker.take()
                chunker.add(ORIGIN.at(entry.g), entry)
            else:
                key, window = (number, 0, 0, 0, entry.offset), Window(end, 1, 0, 0)
                position = LivePosition(ORIGIN, "e", key, RecordRef(0, 0, entry.offset), window)
                chunker.add(position, msgspec.structs.replace(entry, g=0, n=0))
        return end, chunker.take(LivePosition(ORIGIN, "f", (slices + 1,)))

    def entries(self, tree, after, through):
        entries = self._entries[tree]
        return entries[bisect_right(entries, after, key=_g) : bisect_right(entries, through, key=_g)]


def _g(entry):
    return entry.g


def _entry(fact):
    g, topic, offset, amount = fact
    if amount is None:
        return LossEntry(g, topic, None, topic, "id", 0, offset, offset)
    return EventEntry(g, topic, offset, topic, "id", 0, offset, None, b'{"amount": %d}' % amount, (), 0)

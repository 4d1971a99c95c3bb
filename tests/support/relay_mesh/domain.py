"""A simulated domain: its total order as plain facts, and the entries that a Reader would make of them."""

from bisect import bisect_right
from typing import NamedTuple

from totalorder.relay.core.spans import WHOLE_DOMAIN, EventEntry, LossEntry

TOPICS = ("orders", "payments", "refunds", "idle")


class Fact(NamedTuple):
    """An event, or a loss if `amount` is None. `offset` is unique."""

    g: int
    topic: str
    offset: int
    amount: int | None


class Domain:
    def __init__(self, clock, rng):
        self.clock, self.rng = clock, rng
        self.facts = []
        self.g = 0
        self._entries = {tree: [] for tree in (*TOPICS, WHOLE_DOMAIN)}
        self._times, self._ends = [float("-inf")], [0]

    def add_batch(self):
        rng = self.rng
        for topic in rng.choices(TOPICS, (10, 4, 1, 0), k=rng.randint(1, 6)):
            self.g += rng.choice((1, 1, 2))  # requests take positions too
            for amount in [None, None] if rng.random() < 0.03 else [rng.randrange(100)]:
                fact = Fact(self.g, topic, len(self.facts), amount)
                self.facts.append(fact)
                entry = _entry(fact)
                self._entries[topic].append(entry)
                self._entries[WHOLE_DOMAIN].append(entry)
        self._times.append(self.clock.now)
        self._ends.append(self.g)

    def position_at(self, time):
        return self._ends[bisect_right(self._times, time) - 1]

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

"""Derives sequencing group memberships, as intervals of the total order, from subscription changes."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from totalorder.errors import Contradiction
from totalorder.sequencer.groups import change

CHANGE = ("g", "subscriber", "kind", "topics", "min_subscriptions")
"""The columns of `subscriptions` that determine the sequencing groups."""
Interval = tuple[str, str, int]
"""The key of an interval: the topic, the member, and the position at which the member joined."""


@dataclass(eq=False)
class SequencingGroups:
    """A domain's sequencing groups at one position, computed with the sequencer's rule (sequencer/groups.py)."""

    min_subscriptions: int = 1
    """The domain's setting, taken from the latest grant."""
    _g: int = 0
    _ids: dict[str, int] = field(default_factory=dict)
    _names: list[str] = field(default_factory=list)
    _held: dict[str, frozenset[int]] = field(default_factory=dict)
    _counts: dict[int, dict[int, int]] = field(default_factory=dict)
    _open: dict[tuple[int, int], int] = field(default_factory=dict)

    def change(self, g: int, subscriber: str, topics: Iterable[str]) -> dict[Interval, int | None]:
        """Sets the subscriber's topics at position `g`. An empty `topics` means that the subscription ended.

        Returns the intervals that start, mapped to None, and those that end, mapped to `g`. Raises Contradiction unless
        `g` is after the previous change.
        """
        if g <= self._g:
            raise Contradiction(
                f"Grants are out of order: the response at position {g} comes after the one at {self._g}",
                remedy="Two sequencers write to this domain, or a checkpoint was replaced. Start a new domain",
            )
        self._g = g
        former, now = self._held.pop(subscriber, frozenset()), frozenset(self._id(topic) for topic in topics)
        if now:
            self._held[subscriber] = now
        changed = change(self._counts, former=former, topics=now, min_subscriptions=self.min_subscriptions)
        for topic, row in changed.counts.items():
            self._counts[topic] = dict(row)
        return dict(self._turned(g, topic, peer) for topic, peers in changed.owed.items() for peer in sorted(peers))

    def _turned(self, g: int, topic: int, member: int) -> tuple[Interval, int | None]:
        begun = self._open.pop((topic, member), None)
        if begun is None:
            self._open[topic, member] = g
        key = (self._names[topic], self._names[member], g if begun is None else begun)
        return key, None if begun is None else g

    def _id(self, topic: str) -> int:
        if topic not in self._ids:
            self._ids[topic] = len(self._names)
            self._names.append(topic)
        return self._ids[topic]

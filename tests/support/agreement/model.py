"""The simulated events, code and databases."""

from dataclasses import dataclass, field
from typing import NamedTuple

CHANGED = "changed"
"""An event whose result depends on the rules."""
BUG, POISON, VIOLATION = "bug", "poison", "violation"
"""A request that raises, a plain event that raises, and an event that the database refuses."""
OK, FAILED, REJECTED = "ok", "failed", "rejected"


class Event(NamedTuple):
    """If `only_on` names a replica, the event fails only there, and only for a while."""

    key: int
    at_s: float
    kind: str
    only_on: str


class Release(NamedTuple):
    checksum: str
    rules: int


class Result(NamedTuple):
    sum: int
    outcome: str
    release: Release
    is_confirmed: bool = False
    """Whether the history had a sum to compare before the commit."""


@dataclass(eq=False)
class Replica:
    """A database, with the result of each event that it has committed, and its workers."""

    name: str
    site: int
    results: list[Result] = field(default_factory=list)
    restored_events: int = 0
    view: str = "{}"
    damage: int = 0
    """Set by a manual UPDATE. It changes all later results."""
    is_impure: bool = False
    is_retired: bool = False
    workers: list = field(default_factory=list)
    active: object = None

    def first_difference(self, other):
        common = min(len(self.results), len(other.results))
        if not common or self.results[common - 1].sum == other.results[common - 1].sum:
            return None
        return next(index for index in range(common) if self.results[index].sum != other.results[index].sum)

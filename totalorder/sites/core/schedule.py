"""Which topics a subscription has at which time of the federation's order."""

from collections.abc import Mapping
from typing import NamedTuple

from totalorder.sites.core.position import Cursor

Topics = Mapping[str, frozenset[str]]
"""Topic names by site."""


class Phase(NamedTuple):
    """The topics that count after `after_ms`, until the next phase. Without topics, the subscription ends.

    `starts` says where to start reading each site that the earlier phases do not read.
    """

    after_ms: int
    topics: Topics
    starts: tuple[Cursor, ...] = ()


Schedule = tuple[Phase, ...]
"""Phases in order of time. The first is in force now, whatever its `after_ms`."""


def topics_at(schedule: Schedule, time_ms: int) -> Topics:
    """Return the topics that count at a time."""
    for phase in schedule[:0:-1]:
        if time_ms > phase.after_ms:
            return phase.topics
    return schedule[0].topics


def remaining(schedule: Schedule, complete_ms: int) -> Schedule:
    """Return the phases that can have events after `complete_ms`."""
    return schedule[sum(phase.after_ms <= complete_ms for phase in schedule[1:]) :]


def all_topics(schedule: Schedule) -> dict[str, frozenset[str]]:
    """Return the topics of all phases, which are those that must be read."""
    found: dict[str, frozenset[str]] = {}
    for phase in schedule:
        for site, topics in phase.topics.items():
            found[site] = found.get(site, frozenset()) | topics
    return found


def topic_names(topics: Topics) -> tuple[str, ...]:
    """Return names such as "eu/orders", sorted."""
    return tuple(sorted(f"{site}/{topic}" for site, names in topics.items() for topic in names))

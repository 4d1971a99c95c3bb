"""Changes of a subscription's topic set, each at one g, and their patterns (docs/internals/protocol.md)."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from totalorder.sequencer.wire.control import Ended, Grant, Link
from totalorder.sequencer.wire.position import partitions_of
from totalorder.sequencer.wire.stamps import Source


class PatternScope:
    """From after g `after_g` to the next set change, every topic that matches `pattern` belongs to the set (ADR 24).

    That holds only if the scope `is_open`. With m = 2 it is not: no order exists for a topic before its grant.
    No pattern matches `services`, which is `<domain>.services`.
    """

    def __init__(self, pattern: str, after_g: int, *, is_open: bool, services: str) -> None:
        self.pattern = pattern
        self.after_g = after_g
        self.is_open = is_open
        self.early: frozenset[int] = frozenset()
        """The ids of the topics that have joined the set through their stamps, although its grant lacks them."""
        self._match = re.compile(pattern).fullmatch
        self._services = services

    def admits(self, name: str) -> bool:
        """Return whether this topic belongs to the set, with or without a grant."""
        return self.is_open and name != self._services and self._match(name) is not None


def is_open(scope: PatternScope | None) -> bool:
    """Return whether a set with this scope can gain topics. It then needs every stamps partition."""
    return scope is not None and scope.is_open


def granted(topics: Mapping[int, str], scope: PatternScope | None) -> dict[int, str]:
    """Return the topics of a set that its grant lists."""
    return {topic: name for topic, name in topics.items() if scope is None or topic not in scope.early}


def patterns_of(scopes: Iterable[PatternScope | None]) -> dict[int, str]:
    """Return `AcknowledgedProgress.patterns` for the scopes of a chain of sets."""
    return {scope.after_g: scope.pattern for scope in scopes if scope is not None}


def if_all_match(pattern: str | None, names: Iterable[str]) -> str | None:
    """Return the pattern if it could have chosen these topics, otherwise None."""
    return pattern if pattern is not None and all(re.fullmatch(pattern, name) for name in names) else None


@dataclass(frozen=True, kw_only=True)
class TopicSetChange:
    """At `g`, the active set becomes `topics` (id → name). `clock` has the topics' sequence numbers there, by id.

    `exact` means that the stamps before `g` have the entries to order the previous set, and that `clock` covers all its
    topics. Otherwise (the lease had expired, or an earlier change is missing) those events are ordered by frontiers.
    If a pattern chose the set, it has a `scope`, and `topics` and `clock` grow as stamps show more matching topics.
    """

    answer: Link
    topics: dict[int, str]
    clock: dict[int, int]
    exact: bool
    scope: PatternScope | None = None

    @property
    def g(self) -> int:
        """The global sequence number of the change."""
        return self.answer.g

    @property
    def next_offsets(self) -> Mapping[Source, int]:
        """The cut at `g` in the event partitions known then: events from these offsets on are after `g`."""
        return self.answer.next_offsets if isinstance(self.answer, Grant) else {}

    @property
    def stamps_partitions(self) -> int:
        """A lower bound on the number of stamps partitions at the change."""
        return self.answer.stamps_partitions if isinstance(self.answer, Grant) else 1

    @property
    def lapse(self) -> bool:
        """Whether the change is a lease expiry."""
        return isinstance(self.answer, Ended) and self.answer.reason == "expired"


def switch_of(answer: Link, *, generation: int, topics: Mapping[int, str]) -> TopicSetChange:
    """Return the change that `answer` makes to the set `topics` of `generation`."""
    if isinstance(answer, Ended):
        ids = {name: topic for topic, name in topics.items()}
        clock = {ids[name]: n for name, n in answer.clock.items() if name in ids}
        follows = answer.generation == generation + (answer.reason != "expired")
        return TopicSetChange(answer=answer, topics={}, clock=clock, exact=follows and clock.keys() == topics.keys())
    clock = {answer.ids[name]: n for name, n in answer.clock.items()}
    follows = answer.generation == generation + 1 and (answer.continuous or not topics)
    return TopicSetChange(
        answer=answer,
        topics={answer.ids[name]: name for name in answer.topics},
        clock=clock,
        exact=follows and clock.keys() >= topics.keys(),
    )


def needed_partitions(
    count: int,
    topics: Mapping[int, str],
    scope: PatternScope | None,
    switches: Iterable[TopicSetChange] = (),
) -> set[int]:
    """Return which of `count` stamps partitions a set and these later sets need."""
    sets = [(topics, scope), *((switch.topics, switch.scope) for switch in switches)]
    if any(is_open(each) for _, each in sets):
        return set(range(count))
    return partitions_of((name for each, _ in sets for name in each.values()), count)


def before_split(partitions: int, switches: Iterable[TopicSetChange]) -> list[TopicSetChange]:
    """Return the changes that come before a split beyond `partitions`."""
    return [switch for switch in switches if switch.stamps_partitions <= partitions]

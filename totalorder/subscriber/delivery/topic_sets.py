"""The chain of a subscription's topic sets: the active one and the upcoming changes."""

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.errors import Contradiction, EventsLost
from totalorder.sequencer.wire.arrays import Ints
from totalorder.sequencer.wire.control import Link
from totalorder.sequencer.wire.names import DomainTopics, is_split
from totalorder.sequencer.wire.position import AcknowledgedProgress
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.subscriber.delivery.rows import are_next
from totalorder.subscriber.delivery.topic_set_change import (
    PatternScope,
    TopicSetChange,
    is_open,
    needed_partitions,
    switch_of,
)


class Interval(NamedTuple):
    """A set that applies through g `through`. `switch` starts it, or is None for the active set."""

    through: float
    topics: dict[int, str]
    scope: PatternScope | None
    switch: TopicSetChange | None


class TopicSets:
    """The topic sets of a subscription from the current point of delivery on, with their topic names.

    `contradicts` builds the error for inconsistent input.
    """

    def __init__(self, contradicts: Callable[[str], Contradiction], domain: str) -> None:
        self._contradicts = contradicts
        self._services = DomainTopics(domain=domain).services
        self.generation = 0
        """The generation of the last known change, or 0 before the first."""
        self.chain_g = 0
        """The g of the last known change."""
        self.stamps_partitions = 1
        """The partition count at the batches being read. A split increases it."""
        self.min_subscriptions = 1
        self.topic_by = "topic"

        self.topics: dict[int, str] = {}
        """The active set."""
        self.scope: PatternScope | None = None
        """The pattern of the active set."""
        self.admitted: list[tuple[int, int | None]] = []
        """The topics that `admit` has added, until the caller removes them. Those of the active set have a clock."""
        self.awaiting: set[str] = set()
        """The names of topics that joined an earlier set by its pattern, still match and have no grant yet."""
        self._begin_g = 0

        self.switches: deque[TopicSetChange] = deque()
        self.names: dict[int, str] = {}
        """The topic names of all sets, by id."""
        self.ids: dict[str, int] = {}

        self._expected: dict[int, int] = {}
        """The sequence number of each topic's next stamp."""
        self._joins: dict[int, deque[tuple[int, int]]] = {}
        """For each topic, the g and clock of each point at which it joins the set."""

    def begin(self, position: AcknowledgedProgress) -> None:
        """Load a saved position, except for its upcoming changes."""
        self.stamps_partitions = position.stamps_partitions
        self.min_subscriptions = position.min_subscriptions
        self.topic_by = position.topic_by
        self.generation = position.generation
        self.chain_g = position.switched_g
        self.topics = dict(position.topics)
        self._expected = {topic: n + 1 for topic, n in position.clock.items()}
        self._name(self.topics)
        self._begin_g = position.g
        if (after_g := position.pattern_g) is not None:
            self.scope = self._scope(position.patterns[after_g], after_g)

    def _scope(self, pattern: str | None, after_g: int) -> PatternScope | None:
        if pattern is None:
            return None
        return PatternScope(pattern, after_g, is_open=self.min_subscriptions == 1, services=self._services)

    # --- changes ------------------------------------------------------------------------------------------------------

    def link(self, answer: Link, pattern: str | None = None) -> tuple[TopicSetChange, set[int]]:
        """Append a change to the chain. Returns it with the topics that it adds."""
        if self.switches and self.switches[-1].lapse and self.min_subscriptions == 1:
            # The id subscribed again after its lease expired. Nothing is lost: the old set continues until this change.
            self.switches.pop()
        assert answer.g > self.chain_g, f"the change at g {answer.g} is added after the one at {self.chain_g}"

        former = self.switches[-1].topics if self.switches else self.topics
        switch = switch_of(answer, generation=self.generation, topics=former)
        # Entries do not cover a topic before its grant.
        exact = switch.exact and not is_open(self.last.scope)
        switch = replace(switch, exact=exact, scope=self._scope(pattern, answer.g))
        if not switch.exact and former and self.min_subscriptions > 1:
            raise self._unordered(answer.id, "some of its grants are missing", switch.g)

        self.generation = answer.generation
        self.chain_g = answer.g
        self.switches.append(switch)
        self._name(switch.topics)

        joined = switch.topics.keys() - former.keys()
        for topic in joined:
            self._joins.setdefault(topic, deque()).append((switch.g, switch.clock[topic]))
        return switch, joined

    def admit(self, batch: StampedBatch, interval: Interval) -> None:
        """Add the topics that have rows in an interval and match its pattern. Count the earlier rows first."""
        scope = interval.scope
        rows = batch.rows
        if scope is None:
            return

        after_g = max(scope.after_g, self._begin_g)
        for topic, name in batch.names.items():
            if topic in interval.topics or not scope.admits(name):
                continue
            numbers = rows.n[(rows.topic == topic) & (rows.g > after_g) & (rows.g <= interval.through)]
            if len(numbers):
                clock = int(numbers[0]) - 1
                interval.topics[topic] = name
                scope.early |= {topic}
                self._name({topic: name})
                self._join(topic, after_g + 1)
                self._expected[topic] = clock + 1
                if interval.switch is not None:
                    interval.switch.clock[topic] = clock
                self.admitted.append((topic, clock if interval.switch is None else None))

    def take_switch(self) -> TopicSetChange:
        """Activate the next set."""
        switch = self.switches.popleft()
        early = self.awaiting.union(self.topics[topic] for topic in self.early)
        self.topics = switch.topics
        self.scope = switch.scope
        self.awaiting = set(filter(self.scope.admits, early - set(self.topics.values()))) if self.scope else set()
        for topic in self.topics:
            # A partition that is reread may still return stamps from before the change. This marks them as old.
            self._join(topic, switch.g + 1)
        return switch

    def forget_dropped(self) -> set[int]:
        """Forget topics that no current or upcoming set has. Returns the stamps partitions that are still needed."""
        wanted = {topic: name for switch in self.switches for topic, name in switch.topics.items()} | {**self.topics}
        self.names = {}
        self.ids = {}
        self._name(wanted)
        self._expected = {topic: n for topic, n in self._expected.items() if topic in wanted}
        return needed_partitions(self.stamps_partitions, self.topics, self.scope, self.switches)

    def check_healed(self, id: str) -> None:  # noqa: A002
        """Raise EventsLost if another change follows a lease expiry, which cannot be bridged with m = 2.

        While the id is unsubscribed, stamps lack the entries that only it needed, so other subscribers may deliver
        those events in their own order. Ordering them by frontiers could contradict that.
        """
        if len(self.switches) > 1:
            raise self._unordered(id, f"the lease expired at g {self.switches[0].g}", self.switches[1].g)

    def check_joined(self, id: str) -> None:  # noqa: A002
        """Raise EventsLost if the next change adds a topic whose first events the pattern has missed (m = 2)."""
        scope = self.scope
        switch = self.switches[0]
        if scope is None or scope.is_open or switch.scope is None or switch.scope.pattern != scope.pattern:
            return
        written = {source.topic for source, offset in switch.next_offsets.items() if offset}
        for topic, name in switch.topics.items():
            if topic not in self.topics and switch.clock[topic] and name in written:
                raise EventsLost(
                    f"Cannot order events for subscriber {id!r}: topic {name!r} matches its pattern and had events "
                    f"before its grant at g {switch.g}. With min_subscriptions = 2, they have no order that all "
                    "subscribers share",
                    remedy='on_lost="skip" (--on-lost skip) continues without them, and a Reader can read them. To '
                    "prevent this, list the topics before they are created",
                )

    def _unordered(self, id: str, why: str, g: int) -> EventsLost:  # noqa: A002
        return EventsLost(
            f"Cannot order events for subscriber {id!r}: {why}. With min_subscriptions = 2, the events from there to "
            f"g {g} have no order that all subscribers share",
            remedy='start="now" (--start now) discards all pending events and starts with new ones. To prevent '
            "this, increase lease_s",
        )

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def active_names(self) -> tuple[str, ...]:
        """The names of the active set, sorted."""
        return tuple(sorted(self.awaiting.union(self.topics.values())))

    @property
    def can_gain_topics(self) -> bool:
        """Whether a pattern can add topics to the active set or to an upcoming one."""
        return any(is_open(interval.scope) for interval in self.intervals())

    @property
    def in_frontier_order(self) -> bool:
        """Whether events before the next change must be ordered by frontiers, because entries cannot be trusted."""
        return is_open(self.scope) or (bool(self.switches) and not self.switches[0].exact)

    @property
    def early(self) -> frozenset[int]:
        """The topics of the active set that its grant does not list."""
        return frozenset() if self.scope is None else self.scope.early

    @property
    def last(self) -> Interval:
        """The set that the next change replaces."""
        return self.intervals()[-1]

    @property
    def partitions(self) -> set[int]:
        """The stamps partitions that the active set needs."""
        return needed_partitions(self.stamps_partitions, self.topics, self.scope)

    def intervals(self) -> list[Interval]:
        """Return the active and upcoming sets, each with the last g at which it applies.

        The old set continues after a lease expiry, because a new grant to this process or a later one gets its events.
        """
        found = [Interval(math.inf, self.topics, self.scope, None)]
        for switch in self.switches:
            if switch.lapse:
                break
            found[-1] = found[-1]._replace(through=switch.g)
            found.append(Interval(math.inf, switch.topics, switch.scope, switch))
        return found

    def count(self, topic: int, n: Ints, g: Ints) -> npt.NDArray[np.bool_] | slice:
        """Count a topic's stamps, given in g order, and return which are new. Raises EventsLost if some are missing."""
        joins = self._joins.get(topic)
        if not joins and len(n) and are_next(n, self._expected[topic]):
            self._expected[topic] += len(n)
            return slice(None)

        new = np.zeros(len(n), dtype=np.bool_)
        start = 0
        while start < len(n):
            self._join(topic, int(g[start]))
            end = int(np.searchsorted(g, joins[0][0], side="right")) if joins else len(n)
            expected = self._expected[topic]
            # A number up to the greatest so far is a duplicate. Any other must be exactly one more than that.
            before = np.maximum.accumulate(np.append(expected - 1, n[start:end]))

            missing = np.flatnonzero(n[start:end] > before[:-1] + 1)
            if len(missing):
                first = missing[0]
                raise EventsLost(
                    f"Stamps missing: numbers {before[first] + 1} to {n[start + first] - 1} of {self.names[topic]!r} "
                    f"are missing before g {g[start + first]}",
                    remedy='start="now" (--start now) discards all pending events and starts with new ones',
                )

            new[start:end] = n[start:end] > before[:-1]
            self._expected[topic] = int(before[-1]) + 1
            start = end
        return new

    def check(self, batch: StampedBatch, domain: str) -> None:
        """Raise Contradiction if a batch has another domain, other settings or other topic ids."""
        found = (batch.domain, batch.partitions, batch.min_subscriptions)
        if found[::2] != (domain, self.min_subscriptions) or not is_split(batch.partitions, self.stamps_partitions):
            raise self._contradicts(
                f"batch {batch.batch} was written with domain, stamps_partitions, min_subscriptions = {found}, but "
                f"the grant has {(domain, self.stamps_partitions, self.min_subscriptions)}"
            )
        for topic, name in batch.names.items():
            if self.names.get(topic, name) != name or self.ids.get(name, topic) != topic:
                raise self._contradicts(f"batch {batch.batch} has a different id for topic {name!r}: {topic}")

    def check_whole(self, g: int) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py). Delivery has reached `g`."""
        changes = [switch.g for switch in self.switches]
        assert changes == sorted(set(changes)), "upcoming changes are not in g order"
        assert not changes or g < changes[0], f"delivery is at g {g}, but the change at {changes[0]} is still upcoming"
        assert not changes or changes[-1] == self.chain_g, "the last upcoming change is not the last known one"
        for topics in (self.topics, *(switch.topics for switch in self.switches)):
            assert topics.items() <= self.names.items(), "a set has a topic with no name"
        assert self.ids == {name: topic for topic, name in self.names.items()}, "topic names and ids disagree"
        assert len(self.ids) == len(self.names), "two topics have one name"
        assert self.topics.keys() <= self._expected.keys(), "a topic of the active set is not counted"

    def _join(self, topic: int, g: int) -> None:
        """Restart a topic's count from its clock at the last change before `g` that added it."""
        joins = self._joins.get(topic)
        while joins and g > joins[0][0]:
            self._expected[topic] = joins.popleft()[1] + 1
            if not joins:
                del self._joins[topic]

    def _name(self, topics: Mapping[int, str]) -> None:
        self.names.update(topics)
        self.ids = {name: topic for topic, name in self.names.items()}

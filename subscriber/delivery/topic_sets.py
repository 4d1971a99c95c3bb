"""The chain of a subscription's topic sets: the active one and the upcoming changes."""

import math
from collections import deque
from collections.abc import Callable, Mapping

import numpy as np
import numpy.typing as npt

from totalorder.errors import Contradiction, EventsLost
from totalorder.sequencer.wire.control import Link
from totalorder.sequencer.wire.names import is_split
from totalorder.sequencer.wire.position import Progress, partitions_of
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.subscriber.delivery.topic_set_change import TopicSetChange, switch_of

Ints = npt.NDArray[np.int64]


class TopicSets:
    """The topic sets of a subscription from the current point of delivery on, with their topic names.

    `contradicts` builds the error for inconsistent input.
    """

    def __init__(self, contradicts: Callable[[str], Contradiction]) -> None:
        self._contradicts = contradicts
        self.generation = 0
        """The generation of the last known change, or 0 before the first."""
        self.chain_g = 0
        """The g of the last known change."""
        self.stamps_partitions = 1
        """The partition count at the batches being read. A split increases it."""
        self.min_subscriptions = 1
        self.topic_by = "topic"
        self.topics: Mapping[int, str] = {}
        """The active set."""
        self.switches: deque[TopicSetChange] = deque()
        self.names: dict[int, str] = {}
        """The topic names of all sets, by id."""
        self.ids: dict[str, int] = {}
        self._expected: dict[int, int] = {}
        """The sequence number of each topic's next stamp."""
        self._joins: dict[int, deque[tuple[int, int]]] = {}
        """For each topic, the g and clock of each point at which it joins the set."""

    def begin(self, position: Progress) -> None:
        """Load a saved position, except for its upcoming changes."""
        self.stamps_partitions, self.min_subscriptions = position.stamps_partitions, position.min_subscriptions
        self.topic_by = position.topic_by
        self.generation, self.chain_g = position.generation, position.switched_g
        self.topics = dict(position.topics)
        self._expected = {topic: n + 1 for topic, n in position.clock.items()}
        self._name(self.topics)

    # --- changes ------------------------------------------------------------------------------------------------------

    def link(self, answer: Link) -> tuple[TopicSetChange, set[int]]:
        """Append a change to the chain. Returns it with the topics that it adds."""
        if self.switches and self.switches[-1].lapse and self.min_subscriptions == 1:
            # The id subscribed again after its lease expired. Nothing is lost: the old set continues until this change.
            self.switches.pop()
        assert answer.g > self.chain_g, f"the change at g {answer.g} is added after the one at {self.chain_g}"
        former = self.switches[-1].topics if self.switches else self.topics
        switch = switch_of(answer, generation=self.generation, topics=former)
        if not switch.exact and former and self.min_subscriptions > 1:
            raise self._unordered(answer.id, "some of its grants are missing", switch.g)
        self.generation, self.chain_g = answer.generation, answer.g
        self.switches.append(switch)
        self._name(switch.topics)
        joined = switch.topics.keys() - former.keys()
        for topic in joined:
            self._joins.setdefault(topic, deque()).append((switch.g, switch.clock[topic]))
        return switch, joined

    def take_switch(self) -> TopicSetChange:
        """Activate the next set."""
        switch = self.switches.popleft()
        self.topics = switch.topics
        for topic in self.topics:
            # A partition that is reread may still return stamps from before the change. This marks them as old.
            self._join(topic, switch.g + 1)
        return switch

    def forget_dropped(self) -> set[int]:
        """Forget topics that no current or upcoming set has. Returns the stamps partitions that are still needed."""
        wanted = {topic: name for switch in self.switches for topic, name in switch.topics.items()} | {**self.topics}
        self.names, self.ids = {}, {}
        self._name(wanted)
        self._expected = {topic: n for topic, n in self._expected.items() if topic in wanted}
        return self.partitions_of(wanted)

    def check_healed(self, id: str) -> None:  # noqa: A002
        """Raise EventsLost if another change follows a lease expiry, which cannot be bridged with m = 2.

        While the id is unsubscribed, stamps lack the entries that only it needed, so other subscribers may deliver
        those events in their own order. Ordering them by frontiers could contradict that.
        """
        if len(self.switches) > 1:
            raise self._unordered(id, f"the lease expired at g {self.switches[0].g}", self.switches[1].g)

    def _unordered(self, id: str, why: str, g: int) -> EventsLost:  # noqa: A002
        return EventsLost(
            f"Cannot order events for subscriber {id!r}: {why}. With min_subscriptions = 2, the events from there to "
            f"g {g} have no order that all subscribers share",
            remedy='start="now" (--start now) discards all pending events and starts with new ones. To prevent '
            "this, increase lease_s",
        )

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def in_frontier_order(self) -> bool:
        """Whether events before the next change must be ordered by frontiers, because entries cannot be trusted."""
        return bool(self.switches) and not self.switches[0].exact

    def partitions_of(self, *sets: Mapping[int, str]) -> set[int]:
        """Return the stamps partitions that hold the stamps of these sets."""
        return partitions_of((name for topics in sets for name in topics.values()), self.stamps_partitions)

    def intervals(self) -> list[tuple[float, Mapping[int, str]]]:
        """Return the active and upcoming sets, each with the last g at which it applies.

        The old set continues after a lease expiry, because a new grant to this process or a later one gets its events.
        """
        found: list[tuple[float, Mapping[int, str]]] = []
        in_force = self.topics
        for switch in self.switches:
            if switch.lapse:
                break
            found.append((switch.g, in_force))
            in_force = switch.topics
        return [*found, (math.inf, in_force)]

    def count(self, topic: int, n: Ints, g: Ints) -> npt.NDArray[np.bool_]:
        """Count a topic's stamps, given in g order, and return which are new. Raises EventsLost if some are missing."""
        new = np.zeros(len(n), dtype=np.bool_)
        joins = self._joins.get(topic)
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

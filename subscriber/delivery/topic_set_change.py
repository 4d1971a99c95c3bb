"""Changes of a subscription's topic set, each at one g of the total order (docs/internals/protocol.md)."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from totalorder.sequencer.wire.control import Ended, Grant, Link
from totalorder.sequencer.wire.stamps import Source


@dataclass(frozen=True, kw_only=True)
class TopicSetChange:
    """At `g`, the active set becomes `topics` (id → name). `clock` has the topics' sequence numbers there, by id.

    `exact` means that the stamps before `g` have the entries to order the previous set, and that `clock` covers all its
    topics. Otherwise (the lease had expired, or an earlier change is missing) those events are ordered by frontiers.
    """

    answer: Link
    topics: Mapping[int, str]
    clock: Mapping[int, int]
    exact: bool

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


def topics_within(partitions: int, topics: Mapping[int, str], switches: Iterable[TopicSetChange]) -> set[str]:
    """Return the topic names of a set and of the later sets that start before a split beyond `partitions`."""
    ahead = (switch.topics.values() for switch in switches if switch.stamps_partitions <= partitions)
    return set(topics.values()).union(*ahead)

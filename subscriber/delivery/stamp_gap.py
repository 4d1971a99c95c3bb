"""Where delivery goes on behind stamps that are gone, and what it passes over on the way (docs/adr/0032)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from totalorder.sequencer.wire.control import Skipped
from totalorder.sequencer.wire.position import Progress, StampsMark, partitions_of
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.effects import PassedOver
from totalorder.subscriber.delivery.events import ranges
from totalorder.subscriber.delivery.topic_set_change import TopicSetChange, topics_within


class Hole(NamedTuple):
    """The offsets `begin` to before `end` of a stamps partition were removed before they were read."""

    source: Source
    begin: int
    end: int


@dataclass(frozen=True, kw_only=True)
class DeliveryProgress:
    """As a Progress, of what is delivered and not only of what is acknowledged."""

    generation: int
    switched_g: int
    g: int
    topics: Mapping[int, str]
    clock: Mapping[int, int]
    sources: Mapping[Source, int]
    topic_by: str


@dataclass(frozen=True, kw_only=True)
class StampsAfterGap:
    """What the stamps that are left say of the topics of a chain, from behind `g` through the batch of its change at
    `last_g`. `marks` say where they begin, among so many `partitions`.

    `first_n` is by topic id the number of its first event there, `first_offsets` by event partition the offset.
    """

    g: int
    last_g: int
    partitions: int
    marks: Mapping[int, StampsMark]
    first_n: Mapping[int, int]
    first_offsets: Mapping[Source, int]


def leap(
    reached: DeliveryProgress, switches: Sequence[TopicSetChange], losses: Sequence[Skipped], beyond: StampsAfterGap
) -> tuple[Progress, PassedOver | None]:
    """The position at `beyond.g`, of delivery that has `reached` one with these changes and losses ahead; and what it
    is owed between the two, None where that is nothing for certain.
    """
    assert reached.g <= beyond.g <= beyond.last_g, "a leap goes forward, and not past what is known"
    passed = [switch for switch in switches if switch.g <= beyond.g]
    ahead = switches[len(passed) :]
    known = [switch for switch in ahead if switch.g <= beyond.last_g]
    topics, clock, since = reached.topics, reached.clock, reached.g
    missed: set[str] = set()
    for switch in passed:
        missed |= _missed(topics, clock, switch.clock, _within(losses, since, switch.g), reached.topic_by)
        topics, clock, since = switch.topics, switch.clock, switch.g
    found = _clock_at(beyond, known)
    missed |= _missed(topics, clock, found, _within(losses, since, beyond.g), reached.topic_by)
    offsets = {**_next_offsets(known), **beyond.first_offsets}
    needed = partitions_of(topics_within(beyond.partitions, topics, ahead), beyond.partitions)
    position = Progress(
        generation=passed[-1].answer.generation if passed else reached.generation,
        switched_g=passed[-1].g if passed else reached.switched_g,
        g=beyond.g,
        topics=topics,
        # Of a topic whose clock nothing tells no event comes before it leaves the set, by a change that is not exact.
        clock={topic: found.get(topic, clock[topic]) for topic in topics},
        pending=tuple(switch.answer for switch in ahead),
        sources=offsets_of(offsets, set(topics.values()), reached.topic_by),
        stamps={number: beyond.marks[number] for number in needed & beyond.marks.keys()},
        stamps_partitions=beyond.partitions,
        min_subscriptions=1,
        topic_by=reached.topic_by,
    )
    if not missed or beyond.g == reached.g:
        return position, None
    begins = _begins(reached, passed, _within(losses, reached.g, beyond.g))
    return position, PassedOver(reached.g, tuple(sorted(missed)), _ranges(begins, offsets, missed, reached.topic_by))


def _within(losses: Sequence[Skipped], after: int, through: int) -> list[Skipped]:
    return [loss for loss in losses if after < loss.g <= through]


def _missed(
    topics: Mapping[int, str],
    before: Mapping[int, int],
    behind: Mapping[int, int],
    losses: Sequence[Skipped],
    topic_by: str,
) -> set[str]:
    """The topics of a set that had events between two clocks, or may have."""
    lossy = {loss.topic for loss in losses}
    if lossy and topic_by != "topic":
        return set(topics.values())
    return {name for topic, name in topics.items() if behind.get(topic) != before[topic] or name in lossy}


def _clock_at(beyond: StampsAfterGap, later: Sequence[TopicSetChange]) -> dict[int, int]:
    """Numbers have no gap: one less than a topic's next event has, and without one what any later change says."""
    told = {topic: n for switch in later for topic, n in switch.clock.items()}
    return told | {topic: n - 1 for topic, n in beyond.first_n.items()}


def _next_offsets(later: Sequence[TopicSetChange]) -> dict[Source, int]:
    """Where no event lies between, each later change is a cut of an event partition as good as one here."""
    return {source: offset for switch in reversed(later) for source, offset in switch.next_offsets.items()}


def offsets_of(offsets: Mapping[Source, int], names: set[str], topic_by: str) -> dict[Source, int]:
    """Those of the event partitions in which these topics may lie."""
    return {source: offset for source, offset in offsets.items() if topic_by != "topic" or source.topic in names}


def _begins(
    reached: DeliveryProgress, passed: Sequence[TopicSetChange], losses: Sequence[Skipped]
) -> dict[Source, int]:
    """Before these offsets lies nothing that is passed over. A partition that is new to a topic of the set had its
    first events since, and the place to read on may lie behind what was never stamped.
    """
    held = set(reached.topics.values())
    begins = offsets_of(reached.sources, held, reached.topic_by)
    for switch in passed:
        begins = dict.fromkeys(offsets_of(switch.next_offsets, held, reached.topic_by), 0) | begins
        begins = dict(switch.next_offsets) | begins
        held |= set(switch.topics.values())
    for source, begin, _ in (lost for loss in losses for lost in ranges(loss)):
        begins[source] = min(begins.get(source, 0), begin)
    return begins


def _ranges(
    begins: Mapping[Source, int], ends: Mapping[Source, int], missed: set[str], topic_by: str
) -> dict[Source, tuple[int, int | None]]:
    """See PassedOver."""
    firsts = offsets_of({**dict.fromkeys(ends, 0), **begins}, missed, topic_by)
    return {
        source: (first, ends[source] - 1 if source in ends else None)
        for source, first in sorted(firsts.items())
        if source not in ends or first < ends[source]
    }

"""Computes where delivery resumes after deleted stamps, and which events it skips (docs/adr/0032)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from totalorder.sequencer.wire.control import Retired, Skipped
from totalorder.sequencer.wire.position import AcknowledgedProgress, StampsMark
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.effects import PassedOver
from totalorder.subscriber.delivery.events import ranges
from totalorder.subscriber.delivery.topic_set_change import (
    PatternScope,
    TopicSetChange,
    before_split,
    granted,
    is_open,
    needed_partitions,
    patterns_of,
)


class Hole(NamedTuple):
    """Offsets `begin:end` of a stamps partition, which were deleted before they were read."""

    source: Source
    begin: int
    end: int


@dataclass(frozen=True, kw_only=True)
class DeliveryProgress:
    """Like AcknowledgedProgress, but for everything delivered, whether acknowledged or not."""

    generation: int
    switched_g: int
    g: int
    topics: Mapping[int, str]
    clock: Mapping[int, int]
    sources: Mapping[Source, int]
    topic_by: str
    scope: PatternScope | None
    retired: Sequence[Retired]
    """The topics that were retired after `g`."""


@dataclass(frozen=True, kw_only=True)
class StampsAfterGap:
    """A summary of the remaining stamps of a subscription's topics, from after `g` to the batch of change `last_g`.

    `marks` give where they start, in a topic with `partitions` partitions. `first_n` has the first sequence number of
    each topic id, and `first_offsets` the first offset of each event partition.
    """

    g: int
    last_g: int
    partitions: int
    marks: Mapping[int, StampsMark]
    first_n: Mapping[int, int]
    first_offsets: Mapping[Source, int]


def skip_gap(
    reached: DeliveryProgress, switches: Sequence[TopicSetChange], losses: Sequence[Skipped], beyond: StampsAfterGap
) -> tuple[AcknowledgedProgress, PassedOver | None]:
    """Return the position at `beyond.g` and the events skipped to get there, or None if certainly none are.

    `reached` is the current progress. `switches` and `losses` are the set changes and losses ahead of it.
    """
    assert reached.g <= beyond.g <= beyond.last_g, "a skip must go forward and stay within the known stamps"
    passed = [switch for switch in switches if switch.g <= beyond.g]
    ahead = switches[len(passed) :]
    known = [switch for switch in ahead if switch.g <= beyond.last_g]

    topics = reached.topics
    clock = reached.clock
    since = reached.g
    missed: set[str] = set()
    for switch in passed:
        missed |= _missed(topics, clock, switch.clock, _within(losses, since, switch.g), reached.topic_by)
        topics = switch.topics
        clock = switch.clock
        since = switch.g

    found = _clock_at(beyond, known)
    missed |= _missed(topics, clock, found, _within(losses, since, beyond.g), reached.topic_by)

    offsets = {**_next_offsets(known), **beyond.first_offsets}
    scopes = [reached.scope, *(switch.scope for switch in passed)]
    missed |= _missed_by_pattern(reached, passed, known, _within(losses, reached.g, beyond.g), found)

    topics = granted(topics, scopes[-1])
    needed = needed_partitions(beyond.partitions, topics, scopes[-1], before_split(beyond.partitions, ahead))
    position = AcknowledgedProgress(
        generation=passed[-1].answer.generation if passed else reached.generation,
        switched_g=passed[-1].g if passed else reached.switched_g,
        g=beyond.g,
        topics=topics,
        # A topic with an unknown clock has no event before an inexact change removes it from the set.
        clock={topic: found.get(topic, clock[topic]) for topic in topics},
        pending=tuple(switch.answer for switch in ahead),
        sources=offsets_of(offsets, set(topics.values()), reached.topic_by),
        stamps={number: beyond.marks[number] for number in needed & beyond.marks.keys()},
        stamps_partitions=beyond.partitions,
        min_subscriptions=1,
        topic_by=reached.topic_by,
        patterns=patterns_of([scopes[-1], *(switch.scope for switch in ahead)]),
    )

    if not missed and any(map(is_open, scopes)):
        # Only the stamps could show that no unknown topic had an event.
        missed = set(reached.topics.values()).union(*(switch.topics.values() for switch in passed))
    if not missed or beyond.g == reached.g:
        return position, None
    begins = _begins(reached, passed, _within(losses, reached.g, beyond.g))
    return position, PassedOver(reached.g, tuple(sorted(missed)), _ranges(begins, offsets, missed, reached.topic_by))


def _within(losses: Sequence[Skipped], after: int, through: int) -> list[Skipped]:
    return [loss for loss in losses if after < loss.g <= through]


def _missed(
    topics: Mapping[int, str],
    before: Mapping[int, int],
    after: Mapping[int, int],
    losses: Sequence[Skipped],
    topic_by: str,
) -> set[str]:
    """Return the topics of a set that had, or may have had, events between two clocks."""
    lossy = {loss.topic for loss in losses}
    if lossy and topic_by != "topic":
        return set(topics.values())
    return {name for topic, name in topics.items() if after.get(topic) != before[topic] or name in lossy}


def _missed_by_pattern(
    reached: DeliveryProgress,
    passed: Sequence[TopicSetChange],
    later: Sequence[TopicSetChange],
    losses: Sequence[Skipped],
    clock: Mapping[int, int],
) -> set[str]:
    """Return the known topics that may have had events in the gap, while they matched a pattern without a grant."""
    names = {name for one in (*passed, *later) for topic, name in one.topics.items() if clock.get(topic) != 0}
    names |= {one.topic for one in reached.retired} | {one.topic for one in losses}
    missed: set[str] = set()
    for topics, scope in [(reached.topics, reached.scope), *((one.topics, one.scope) for one in passed)]:
        if scope is not None:
            missed.update(filter(scope.admits, names - set(topics.values())))
    return missed


def _clock_at(beyond: StampsAfterGap, later: Sequence[TopicSetChange]) -> dict[int, int]:
    """Return the clock after the gap: each topic's next n minus one, or without an event, a later change's value."""
    clock = {topic: n for switch in later for topic, n in switch.clock.items()}
    return clock | {topic: n - 1 for topic, n in beyond.first_n.items()}


def _next_offsets(later: Sequence[TopicSetChange]) -> dict[Source, int]:
    """Return the offsets of later changes. They also hold here for partitions with no event in between."""
    return {source: offset for switch in reversed(later) for source, offset in switch.next_offsets.items()}


def offsets_of(offsets: Mapping[Source, int], names: set[str], topic_by: str) -> dict[Source, int]:
    """Return the offsets of the event partitions that may hold these topics."""
    return {source: offset for source, offset in offsets.items() if topic_by != "topic" or source.topic in names}


def _begins(
    reached: DeliveryProgress, passed: Sequence[TopicSetChange], losses: Sequence[Skipped]
) -> dict[Source, int]:
    """Return, for each event partition, an offset below which nothing is skipped.

    A new partition of a subscribed topic had its first events during the gap, so it starts at 0. The resume offset may
    also be after records that were never stamped.
    """
    held = set(reached.topics.values())
    begins = offsets_of(reached.sources, held, reached.topic_by)
    scopes = [reached.scope]
    for switch in passed:
        held |= {name for name in switch.topics.values() for scope in scopes if scope and scope.admits(name)}
        scopes.append(switch.scope)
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

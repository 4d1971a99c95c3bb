"""Stamps a batch: prepares the kernel's input for each run of events between requests, and joins the output.

This needs only the batch's events and its assignment, so the batches of one trigger are stamped in parallel.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from totalorder.errors import StateError
from totalorder.sequencer.kernel import Groups, Recency, Stamped, gather, stamp_run
from totalorder.sequencer.tally import Events
from totalorder.sequencer.wire.arrays import Ints, numbered, present, sorted_order
from totalorder.sequencer.wire.stamps import KafkaTopic, Source, StampedBatch, StampRows
from totalorder.sequencer.wire.stamps_codec import VERSION

_NONE = np.zeros(0, dtype=np.int64)


class RunStart(NamedTuple):
    """What the topic managers know before a run of `size` events, which follows position `g`.

    `members` has the other members of each sequencing group that the batch's earlier runs do not describe. `forced`
    has the entries that a topic's first event in the run must carry, and `rekey` makes that event a keyframe.
    """

    g: int
    size: int
    members: Mapping[int, Ints]
    forced: Mapping[int, Ints]
    rekey: Set[int]


class TopicTable(NamedTuple):
    """The topics that a batch's stamps can name, in ascending order of id, with their counters before the batch."""

    id: Ints
    name: Sequence[str]
    partition: Ints
    clock: Ints
    last_g: Ints


@dataclass(frozen=True, kw_only=True)
class Assignment:
    """What the topic managers give the task that stamps a batch.

    Attributes:
        frontier: The batch's heading, without sources, rows and digests.
        previous_digests: The digest of the previous batch, by stamps partition.
        digests: The digest of this one.
        events_digest: The digest of the events that were counted.
        keyframe_every: See `EngineConfig`.
        topics: The topics of the events, and the members of their groups.
        topic_ids: The id of each topic of the tally.
        kafka_topics: The Kafka topics by rank.
        sources: The domain's event partitions as (rank, partition).
        advanced: The indexes of those that the batch advances.
        ends: The next offset of each of them.
        source_indexes: The index into `sources` of each source of the tally.
        runs: The start of each run that has events.
    """

    frontier: StampedBatch
    previous_digests: Mapping[int, str]
    digests: Mapping[int, str]
    events_digest: bytes
    keyframe_every: int
    topics: TopicTable
    topic_ids: Ints
    kafka_topics: Sequence[KafkaTopic]
    sources: Sequence[tuple[int, int]]
    advanced: Ints
    ends: Ints
    source_indexes: Ints
    runs: Sequence[RunStart]


def stamp(events: Events | None, assignment: Assignment, *, version: int = VERSION) -> tuple[StampedBatch, ...]:
    """Returns the batch for each stamps partition. In `version` 4, its digest hashes its content.

    Raises StateError if the events are not those that were counted.
    """
    frontier, topics = assignment.frontier, assignment.topics
    if events is None or events.digest != assignment.events_digest:
        raise StateError(
            f"Replayed batch differs: cut {frontier.cut} was read twice, and gave different events",
            remedy="Log compaction may have removed its records. Set min.compaction.lag.ms of compacted event topics "
            "above the job's longest downtime, and start the job again",
        )
    advanced = map(assignment.sources.__getitem__, assignment.advanced.tolist())
    sources = tuple(Source(*assignment.kafka_topics[rank], partition) for rank, partition in advanced)
    frontier = replace(frontier, sources=sources, ends=tuple(assignment.ends.tolist()))
    rows = _rows(events, assignment) if assignment.runs else {}

    def batch_of(partition: int, own: StampRows) -> StampedBatch:
        ids = present(own.topic, own.entry_topic, size=int(topics.id.max(initial=0)) + 1)
        stamped = replace(
            frontier,
            partition=partition,
            names=dict(
                zip(ids.tolist(), map(topics.name.__getitem__, topics.id.searchsorted(ids).tolist()), strict=True)
            ),
            rows=own,
            previous_digest=assignment.previous_digests[partition],
            digest=assignment.digests[partition],
        )
        return stamped.sealed() if version == 4 else stamped.with_checksum()

    return tuple(batch_of(partition, rows.get(partition, frontier.rows)) for partition in range(frontier.partitions))


def _rows(events: Events, assignment: Assignment) -> dict[int, StampRows]:
    """Returns the rows of each stamps partition that has any."""
    topics, topic = assignment.topics, assignment.topic_ids[events.topic]
    size = int(topics.id[-1]) + 1
    stamped = _stamped_runs(topic, assignment, size)
    lengths = np.concatenate([np.diff(part.entry_start) for part in stamped])
    whole = StampRows(
        topic=topic,
        n=_joined([part.n for part in stamped]),
        g=np.concatenate([np.arange(run.g + 1, run.g + 1 + run.size) for run in assignment.runs]),
        source=assignment.advanced.searchsorted(assignment.source_indexes)[events.source],
        offset=events.offset,
        crc=events.crc.astype(np.int64),
        keyframe=np.concatenate([part.keyframe for part in stamped]),
        entry_start=np.append(0, np.cumsum(lengths)),
        entry_topic=_joined([part.entry_topic for part in stamped]),
        entry_n=_joined([part.entry_n for part in stamped]),
    )
    order = sorted_order(topic, size=size)
    of_topic = topics.partition[topics.id.searchsorted(assignment.topic_ids)]
    partitions = of_topic[events.topic[order]]
    return {one: _taken(whole, order[partitions == one], lengths) for one in np.unique(of_topic).tolist()}


def _stamped_runs(topic: Ints, assignment: Assignment, size: int) -> list[Stamped]:
    """Runs the kernel over each run. `topic` has each event's topic id, and all ids are below `size`."""
    clocks, last_g = np.zeros((2, size), dtype=np.int64)
    clocks[assignment.topics.id], last_g[assignment.topics.id] = assignment.topics.clock, assignment.topics.last_g
    recency = Recency.of(last_g)
    members: dict[int, Ints] = {}
    stamped, done = [], 0
    for run in assignment.runs:
        members |= run.members
        distinct, of_group = numbered(topic[done : done + run.size], size=size)
        listed = distinct.tolist()
        groups = Groups.of(
            distinct,
            rekey=np.fromiter(map(run.rekey.__contains__, listed), np.bool_),
            members=list(map(members.__getitem__, listed)),
            forced=[run.forced.get(one, _NONE) for one in listed],
            topics=size,
        )
        stamped.append(stamp_run(of_group, groups, assignment.keyframe_every, run.g, clocks, last_g, recency))
        done += run.size
    assert done == len(topic), "the runs do not cover the batch's events"
    return stamped


def _joined(parts: Sequence[Ints]) -> Ints:
    return parts[0] if len(parts) == 1 else np.concatenate(parts)


def _taken(rows: StampRows, order: Ints, lengths: Ints) -> StampRows:
    return StampRows(
        topic=rows.topic[order],
        n=rows.n[order],
        g=rows.g[order],
        source=rows.source[order],
        offset=rows.offset[order],
        crc=rows.crc[order],
        keyframe=rows.keyframe[order],
        entry_start=np.append(0, np.cumsum(lengths[order])),
        entry_topic=gather(order, rows.entry_start, rows.entry_topic),
        entry_n=gather(order, rows.entry_start, rows.entry_n),
    )

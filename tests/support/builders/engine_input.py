"""Builds engine input from a list in total order, and converts the output to the reference implementation's types."""

import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from models.reference import Change, Event, Item, Loss, ReferenceStamp

from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.engine import Effects, EngineConfig, initial_state, step
from totalorder.sequencer.state import State
from totalorder.sequencer.wire.control import Skip, Subscribe, Unsubscribe, encode_request
from totalorder.sequencer.wire.stamps import StampedBatch

DOMAIN = "d"
BATCH_MS = 10**6
"""Every batch's time."""
KAFKA_PARTITIONS = 3


@dataclass
class Requests:
    """Turns changes into control values, keeping the generations as a well-behaved subscriber would."""

    generations: dict[str, int] = field(default_factory=dict)
    live: set[str] = field(default_factory=set)

    def value(self, change: Change) -> bytes:
        """Return the control record of a change. Ending a nonexistent subscription is rejected but takes a position."""
        generation = self.generations.get(change.id, 0) + 1
        if change.topics:
            self.generations[change.id] = generation
            self.live.add(change.id)
            topics = tuple(sorted(change.topics))
            request = Subscribe(
                id=change.id, generation=generation, nonce="n", topics=topics, lease_s=0, stamps_ends={}
            )
            return encode_request(request)
        if change.id in self.live:
            self.generations[change.id] = generation
            self.live.discard(change.id)
        return encode_request(Unsubscribe(id=change.id, generation=generation, nonce="n"))


def rows_of(items: Iterable[Item], clocks: random.Random | None = None, *, topic_id: str = "") -> list[Row]:
    """Return rows whose total order is the given list, in one keyed Kafka topic `all` with increasing timestamps.

    With `clocks`, each row has its own slice and a random timestamp. `topic_id` is the id of the Kafka topic, which
    losses need.
    """
    requests = Requests()
    offsets: dict[object, int] = {}
    rows = []
    for at, item in enumerate(items, 1):
        if isinstance(item, Event):
            partition = at % KAFKA_PARTITIONS
            offset = offsets[partition] = offsets.get(partition, -1) + 1
            rows.append(Row("all", partition, offset, at, item.topic, at, topic_id=topic_id))
        else:
            offset = offsets["control"] = offsets.get("control", -1) + 1
            value = _skip(item, offsets, topic_id) if isinstance(item, Loss) else requests.value(item)
            rows.append(Row(f"{DOMAIN}.control", 0, offset, at, control=value))
    if clocks is None:
        return rows
    return [row._replace(slice=at, timestamp_ms=clocks.randrange(2 * BATCH_MS)) for at, row in enumerate(rows)]


def _skip(loss: Loss, offsets: dict[object, int], topic_id: str) -> bytes:
    """Return the job's request to skip a loss, and advance the partition past it."""
    begin = offsets.get(loss.partition, -1) + 1
    offsets[loss.partition] = begin + loss.count - 1
    return encode_request(
        Skip(
            id="job",
            nonce="n",
            topic="all",
            topic_id=topic_id,
            partition=loss.partition,
            begin=begin,
            end=begin + loss.count,
        )
    )


def engine_config(*, partitions: int = 4, m: int = 1, keyframe_every: int = 3) -> EngineConfig:
    """The configuration of a small keyed domain."""
    return EngineConfig(
        domain=DOMAIN,
        identity="test",
        stamps_partitions=partitions,
        min_subscriptions=m,
        topic_by="key",
        keyframe_every=keyframe_every,
    )


def run(batches: Sequence[Sequence[Row]], config: EngineConfig) -> tuple[State, list[Effects]]:
    """Runs the engine over the batches. Returns the last state and each batch's effects."""
    state = initial_state(config)
    effects = []
    for rows in batches:
        state, done = step(state, Batch.of(BATCH_MS, rows), {})
        effects.append(done)
    return state, effects


def full_stamps(stamped: Iterable[StampedBatch], *, undelta: bool = True) -> list[ReferenceStamp]:
    """Return every stamp in total order with all entries, undoing the delta coding.

    Entries that a keyframe does not repeat have left the group.
    """
    names: dict[int, str] = {}
    held: dict[int, dict[int, int]] = {}
    found = []
    for batch in stamped:
        names.update(batch.names)
        for row in range(len(batch.rows)):
            topic = int(batch.rows.topic[row])
            before: Mapping[int, int] = {} if batch.rows.keyframe[row] or not undelta else held.get(topic, {})
            held[topic] = {**before, **batch.rows.entries(row)}
            found.append((int(batch.rows.g[row]), topic, int(batch.rows.n[row]), dict(held[topic])))
    return [
        ReferenceStamp(g=g, topic=names[t], n=n, entries={names[x]: k for x, k in sorted(entries.items())})
        for g, t, n, entries in sorted(found, key=lambda stamp: stamp[0])
    ]


def same_rows(one: StampedBatch, other: StampedBatch) -> bool:
    """Whether two batches have equal rows, column for column."""
    return all(
        np.array_equal(getattr(one.rows, name), getattr(other.rows, name)) for name in one.rows.__dataclass_fields__
    )

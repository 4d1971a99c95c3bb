"""Measures one reader and one shard in isolation, in this process.

The cores are shared, so the benchmark uses CPU time to estimate the elapsed time on a dedicated core.
"""

import time
from collections.abc import Iterator, Sequence
from statistics import median

import numpy as np

from totalorder.bench.harness.load import BACKLOG_RATE
from totalorder.bench.workload import Ints
from totalorder.jobs.reading import pool, task
from totalorder.jobs.reading.chunk import Chunk
from totalorder.jobs.reading.ranges import Range, ReadPlan, SliceEnd
from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.engine import EngineConfig, State, initial_state, step
from totalorder.sequencer.wire.control import Subscribe, encode_request
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import encode_stamps
from totalorder.streaming.source.batches import to_batch
from totalorder.streaming.source.rows import read_share
from totalorder.streaming.source.shares import joined, share_rows

TOPIC_BY = "key"
_DOMAIN, _ID = "engine", "AAAAAAAA-AAAA-AAAA-AAAA-AAAAAAAAAAAA"


def subscribed(topics: Sequence[Sequence[str]], *, shards: int, shard: int, stamps_partitions: int) -> State:
    """Returns one shard's state after subscribing one subscriber per list of topics."""
    config = EngineConfig(
        domain=_DOMAIN,
        identity="bench",
        topic_by=TOPIC_BY,
        shards=shards,
        shard=shard,
        stamps_partitions=stamps_partitions,
    )
    requests = [
        Subscribe(id=f"s{number}", generation=1, nonce="n", topics=tuple(names), lease_s=0, stamps_ends={})
        for number, names in enumerate(topics)
    ]
    control = DomainTopics(domain=_DOMAIN).control
    rows = [Row(control, 0, offset, control=encode_request(request)) for offset, request in enumerate(requests)]
    return step(initial_state(config), Batch.of(1, rows), {})[0]


def chunks(names: Sequence[str], drawn: Ints, size: int, kafka_topics: Sequence[str]) -> Iterator[list[bytes]]:
    """Yields each batch's rows for the events of `fill`. A backlog has a single slice, so each partition is a share."""
    shares = len(kafka_topics)
    for first in range(0, len(drawn), size):
        number = np.arange(first, min(first + size, len(drawn)), dtype=np.int64)
        parts = [number[number % shares == share] for share in range(shares)]
        made = [_chunk(names, drawn, 2 + first // size, part, kafka_topics) for part in parts]
        yield [row for at, chunk in enumerate(made) for row in share_rows(task.in_total_order(chunk), at, shares)]


def _chunk(names: Sequence[str], drawn: Ints, cut: int, number: Ints, kafka_topics: Sequence[str]) -> Chunk:
    topics, topic = np.unique(drawn[number], return_inverse=True)
    used, source = np.unique(number % len(kafka_topics), return_inverse=True)
    return Chunk(
        cut=cut,
        topic_order=(),
        sources=tuple(Source(kafka_topics[index], _ID, 0) for index in used.tolist()),
        names=tuple(names[index] for index in topics.tolist()),
        source=source,
        offset=number // len(kafka_topics),
        timestamp_ms=number * 1_000 // BACKLOG_RATE,
        crc=number,
        slice=np.zeros_like(number),
        topic=topic,
        control={},
        by_slice=True,
    )


def stamping_s(state: State, batches: Sequence[Sequence[bytes]]) -> float:
    """Returns one shard's CPU seconds per event, from decoding chunks to encoding stamps, without the first batch.

    For a shard that owns none of the events' topics, this is the cost of ingesting an event.
    """
    taken, control = [], DomainTopics(domain=_DOMAIN).control
    for packed in batches:
        began_s = time.process_time()
        batch = to_batch(joined(packed), time_ms=1 << 41, control_topic=control, topic_by=TOPIC_BY, is_presorted=True)
        state, effects = step(state, batch, {})
        for stamped in effects.stamps:
            encode_stamps(stamped)
        taken.append((time.process_time() - began_s) / len(batch.offset))
    return median(taken[1:])


def reading_s(servers: str, kafka_topics: Sequence[str], *, events: int, size: int, silence_s: float = 60.0) -> float:
    """Returns the CPU seconds per event to read from Kafka, sort and pack, without the first batch."""
    taken_s = 0.0
    for first in range(0, events, size):
        begin, end = first // len(kafka_topics), (first + size) // len(kafka_topics)
        plan = _plan(servers, kafka_topics, begin, end, silence_s)
        began_s = time.process_time()
        read_share(plan, 0, 1)
        taken_s += time.process_time() - began_s if first else 0.0
    pool.close()
    return taken_s / (events - size)


def _plan(servers: str, kafka_topics: Sequence[str], begin: int, end: int, silence_s: float) -> ReadPlan:
    ranges = [
        Range(topic=topic, topic_id="", partition=0, begin=begin, end=end, slices=(SliceEnd(0, end),))
        for topic in kafka_topics
    ]
    return ReadPlan(
        bootstrap_servers=servers,
        kafka={},
        control=DomainTopics(domain=_DOMAIN).control,
        topic_by=TOPIC_BY,
        cut=1,
        topic_order=(),
        ranges=tuple(ranges),
        silence_s=silence_s,
        by_slice=True,
    )

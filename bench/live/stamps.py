"""Reads a domain's stamps into columns, so that two runs can be compared."""

import time
from collections.abc import Iterator
from dataclasses import dataclass, fields

import numpy as np
from kafka import TopicPartition

from totalorder.bench.workload import Ints
from totalorder.config import Settings
from totalorder.errors import Error
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.sequencer.wire.stamps_codec import StampsAssembler

_TIMEOUT_S = 60.0


@dataclass(frozen=True, kw_only=True)
class Stamps:
    """A domain's stamps as columns.

    Each event has a row with its location, g and n, in total order. Each entry has a row with its event's g, its topic
    and its n. Topics and sources are indices into sorted names, so the columns do not depend on batching or sharding.
    """

    topics: tuple[str, ...]
    sources: tuple[tuple[str, int], ...]
    g: Ints
    n: Ints
    topic: Ints
    source: Ints
    offset: Ints
    entry_g: Ints
    entry_topic: Ints
    entry_n: Ints

    def equals(self, other: "Stamps") -> bool:
        """Returns whether every event has the same stamp in both."""
        pairs = ((getattr(self, field.name), getattr(other, field.name)) for field in fields(self))
        return all(
            np.array_equal(mine, yours) if isinstance(mine, np.ndarray) else mine == yours for mine, yours in pairs
        )


def read_stamps(settings: Settings) -> Stamps:
    """Reads all stamps that are currently in the domain's stamps topic."""
    return combined(list(_batches(settings)))


def combined(batches: list[StampedBatch]) -> Stamps:
    """Merges the batches into one set of columns."""
    topics = tuple(sorted({name for batch in batches for name in batch.names.values()}))
    sources = tuple(sorted({_place(source) for batch in batches for source in batch.sources}))
    topic_at, source_at = {name: at for at, name in enumerate(topics)}, {each: at for at, each in enumerate(sources)}
    events, entries = [np.zeros((5, 0), np.int64)], [np.zeros((3, 0), np.int64)]
    for batch in batches:
        rows = batch.rows
        topic = np.zeros(max(batch.names, default=-1) + 1, dtype=np.int64)
        for number, name in batch.names.items():
            topic[number] = topic_at[name]
        source = np.array([source_at[_place(each)] for each in batch.sources], dtype=np.int64)
        events.append(np.stack([rows.g, rows.n, topic[rows.topic], source[rows.source], rows.offset]))
        of_event = np.repeat(rows.g, np.diff(rows.entry_start))
        entries.append(np.stack([of_event, topic[rows.entry_topic], rows.entry_n]))
    g, n, topic_column, source_column, offset = _sorted(np.concatenate(events, axis=1))
    entry_g, entry_topic, entry_n = _sorted(np.concatenate(entries, axis=1))
    return Stamps(
        topics=topics,
        sources=sources,
        g=g,
        n=n,
        topic=topic_column,
        source=source_column,
        offset=offset,
        entry_g=entry_g,
        entry_topic=entry_topic,
        entry_n=entry_n,
    )


def _place(source: Source) -> tuple[str, int]:
    """Omits the topic id, which differs between clusters. That is safe because benchmarks never recreate a topic."""
    return source.topic, source.partition


def _sorted(columns: Ints) -> Ints:
    """Sorts the columns of the array lexicographically, starting with the first row."""
    found: Ints = columns[:, np.lexsort(columns[::-1])]
    return found


def _batches(settings: Settings) -> Iterator[StampedBatch]:
    topic, deadline = settings.own_topics.stamps, time.monotonic() + _TIMEOUT_S
    consumer = kafka_clients.consumer(settings.bootstrap_servers)
    try:
        sources = [TopicPartition(topic, partition) for partition in range(settings.stamps_partitions)]
        assemblers = {source: StampsAssembler(domain=settings.domain, partition=source.partition) for source in sources}
        consumer.assign(sources)
        consumer.seek_to_beginning(*sources)
        ends = consumer.end_offsets(sources)
        while any(consumer.position(source) < ends[source] for source in sources):
            if time.monotonic() > deadline:
                raise Error(f"Reading stamps timed out: {topic} took more than {_TIMEOUT_S:g} s")
            for source, records in consumer.poll(timeout_ms=200).items():
                done = (assemblers[source].add(record.value, dict(record.headers)) for record in records)
                yield from (batch for batch in done if batch is not None)
    finally:
        consumer.close()

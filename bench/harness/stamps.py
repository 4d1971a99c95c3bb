"""Reads a domain's stamps: as they arrive, or into columns, so that two runs can be compared."""

import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, fields
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from kafka import TopicPartition

from totalorder.bench.harness.lifecycle import Resource, wait_until
from totalorder.bench.workload import Ints
from totalorder.config import Settings
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.sequencer.wire.stamps_codec import StampsAssembler

_TIMEOUT_S = 60.0
_POLL_MS = 50


class Arrival(NamedTuple):
    """A record of the stamps topic, with the time in seconds at which the consumer received it."""

    at: float
    partition: int
    value: bytes
    headers: tuple[tuple[str, bytes], ...]


class StampsConsumer(Resource):
    """Reads a domain's stamps topic from the start, with the further kafka-python settings `config`."""

    def __init__(self, servers: str, domain: str, **config: Any) -> None:
        self._servers, self._topic, self._config = servers, DomainTopics(domain=domain).stamps, config

    def _open(self, stack: ExitStack) -> None:
        self._consumer = stack.enter_context(closing(kafka_clients.consumer(self._servers, **self._config)))
        self._partitions = [TopicPartition(self._topic, at) for at in self._consumer.partitions_for_topic(self._topic)]
        self._consumer.assign(self._partitions)
        self._consumer.seek_to_beginning(*self._partitions)

    def poll(self) -> list[Arrival]:
        """Returns the next records, or none after a short wait."""
        polled, now = self._consumer.poll(timeout_ms=_POLL_MS), time.time()
        return [Arrival(now, one.partition, one.value, tuple(one.headers)) for some in polled.values() for one in some]

    def rest(self) -> list[Arrival]:
        """Returns the records up to the current end of the topic."""
        ends, found = self._consumer.end_offsets(self._partitions), list[Arrival]()

        def is_at_end() -> bool:
            found.extend(self.poll())
            return all(self._consumer.position(partition) >= end for partition, end in ends.items())

        wait_until(is_at_end, f"Reading {self._topic}", _TIMEOUT_S, every_s=0)
        return found


class Assemblers:
    """Assembles the records of all stamps partitions into batches."""

    def __init__(self, domain: str) -> None:
        self._of = cache(lambda partition: StampsAssembler(domain=domain, partition=partition))

    def add(self, arrivals: Iterable[Arrival]) -> Iterator[tuple[float, StampedBatch]]:
        """Yields each batch that these records complete, with the arrival time of its last record."""
        for arrival in arrivals:
            if (batch := self._of(arrival.partition).add(arrival.value, dict(arrival.headers))) is not None:
                yield arrival.at, batch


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
    with StampsConsumer(settings.bootstrap_servers, settings.domain) as consumer:
        return combined([batch for _, batch in Assemblers(settings.domain).add(consumer.rest())])


def combined(batches: list[StampedBatch]) -> Stamps:
    """Merges the batches into one set of columns."""
    topics = tuple(sorted({name for batch in batches for name in batch.names.values()}))
    sources = tuple(sorted({_name_of(source) for batch in batches for source in batch.sources}))
    topic_at, source_at = {name: at for at, name in enumerate(topics)}, {each: at for at, each in enumerate(sources)}
    events, entries = [np.zeros((5, 0), np.int64)], [np.zeros((3, 0), np.int64)]
    for batch in batches:
        rows = batch.rows
        topic = np.zeros(max(batch.names, default=-1) + 1, dtype=np.int64)
        for number, name in batch.names.items():
            topic[number] = topic_at[name]
        source = np.array([source_at[_name_of(each)] for each in batch.sources], dtype=np.int64)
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


def _name_of(source: Source) -> tuple[str, int]:
    """Omits the topic id, which differs between clusters. That is safe because benchmarks never recreate a topic."""
    return source.topic, source.partition


def _sorted(columns: Ints) -> Ints:
    """Sorts the columns of the array lexicographically, starting with the first row."""
    found: Ints = columns[:, np.lexsort(columns[::-1])]
    return found

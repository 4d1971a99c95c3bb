"""Reads a domain's stamps as they arrive."""

import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from functools import cache
from typing import Any, NamedTuple

from kafka import TopicPartition

from totalorder.bench.harness.lifecycle import Resource, wait_until
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import StampedBatch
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

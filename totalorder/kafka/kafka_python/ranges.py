"""Reads offset ranges of the domain's internal topics on the driver, before Spark has started."""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from kafka import KafkaConsumer, TopicPartition
from kafka.errors import OffsetOutOfRangeError

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.config import ConnectionSettings
from totalorder.kafka.kafka_python import clients as kafka_clients

_POLL_MS = 200
Ranges = Mapping[TopicPartition, tuple[int, int]]
"""The start offset and exclusive end offset of each partition."""


@contextmanager
def reader(settings: ConnectionSettings) -> Iterator[KafkaConsumer]:
    """Opens a read_committed consumer. Kafka errors in the block become totalorder errors."""
    consumer: KafkaConsumer = kafka_clients.consumer(
        settings.bootstrap_servers,
        settings.kafka,
        connect_timeout_s=settings.broker_timeout_s,
        auto_offset_reset="none",
    )
    try:
        with kafka_clients.kafka_errors(settings.bootstrap_servers):
            yield consumer
    finally:
        consumer.close()


def held(consumer: KafkaConsumer, partitions: Mapping[str, int]) -> Ranges:
    """Returns the committed range of every partition. `partitions` maps each topic to its partition count."""
    sources = [TopicPartition(topic, number) for topic, count in partitions.items() for number in range(count)]
    begins, end_offsets = consumer.beginning_offsets(sources), consumer.end_offsets(sources)
    return {source: (begins[source], end_offsets[source]) for source in sources}


def records(consumer: KafkaConsumer, ranges: Ranges, silence_s: float, *, trimmed: bool = False) -> Iterator[Any]:
    """Yields the committed records of the ranges, in order within each partition.

    Set `trimmed` if a running sequencer may delete the oldest records at any time; deleted records are then skipped.
    Raises BrokerUnavailable if no record arrives for `silence_s` seconds while some are still missing.
    """
    waiting = {source: end for source, (begin, end) in ranges.items() if begin < end}
    consumer.assign(sorted(waiting))
    for source in waiting:
        consumer.seek(source, ranges[source][0])
    deadline = time.monotonic() + silence_s
    while waiting:
        for source, found in _poll(consumer, trimmed=trimmed).items():
            deadline = time.monotonic() + silence_s
            yield from (record for record in found if record.offset < ranges[source][1])
        # The position advances past aborted records and transaction markers without returning a record.
        waiting = {source: end for source, end in waiting.items() if consumer.position(source) < end}
        if waiting and time.monotonic() > deadline:
            missing = ", ".join(f"{at.topic}[{at.partition}] before offset {end}" for at, end in waiting.items())
            raise BrokerUnavailable(
                f"Read timed out: the broker sent nothing for {silence_s:g} s of {missing}",
                remedy="Check the broker, and check for a hanging transaction. It is safe to restart",
            )


def _poll(consumer: KafkaConsumer, *, trimmed: bool) -> Mapping[TopicPartition, Sequence[Any]]:
    try:
        found: Mapping[TopicPartition, Sequence[Any]] = consumer.poll(timeout_ms=_POLL_MS)
    except OffsetOutOfRangeError as error:
        if not trimmed:
            raise
        (gone,) = error.args
        consumer.seek_to_beginning(*gone)
        return {}
    return found

"""Finds the topics whose backlog needs smaller fetches, because librdkafka decompresses a whole response at once.

8 MB of compressed events can expand to gigabytes, and no setting limits that. A process therefore samples one batch of
a topic when it first has to read many of its events. A topic whose events grow later is not noticed.
"""

import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Any, NamedTuple

import zstandard
from confluent_kafka import Consumer, TopicPartition

from totalorder.jobs.reading import pool
from totalorder.jobs.reading.ranges import Range, ReadPlan
from totalorder.kafka.librdkafka.consumer import runs
from totalorder.kafka.librdkafka.defaults import headers_of

FETCH_BYTES = "fetch.max.bytes"
UNPACKED_BYTES = 32_000_000
"""The intended size of a fetch response after decompression."""
_ONE_BATCH = 1_000
"""The smallest fetch that librdkafka allows. A broker always returns at least one batch."""
_MANY, _LARGE_BYTES = 64, 4_000
"""Fewer events of a topic are not worth a sample, and smaller events are not worth another connection."""
_SAMPLE_S, _POLL_S = 5.0, 0.005


class _Sample(NamedTuple):
    """The mean size of a topic's events, and the size of a fetch that would expand to UNPACKED_BYTES."""

    event_bytes: int
    fetch_bytes: int


_samples: dict[tuple[str, str], _Sample] = {}
"""By topic name and id."""


def limited(plan: ReadPlan) -> tuple[set[str], dict[str, str]]:
    """Returns the plan's topics that need smaller fetches, if any, and the librdkafka settings for reading them."""
    counts = Counter[tuple[str, str]]()
    for part in plan.ranges:
        counts[part.topic, part.topic_id] += part.end - part.begin
    many = {key: count for key, count in counts.items() if count >= _MANY and key[0] != plan.control}
    if unknown := many.keys() - _samples.keys():
        _sample(
            plan, {part.topic: part for part in plan.ranges if part.source[:2] in unknown and part.begin < part.end}
        )
    large = {
        key[0]: sample.fetch_bytes
        for key, count in many.items()
        if (sample := _samples.get(key)) and sample.event_bytes >= max(_LARGE_BYTES, UNPACKED_BYTES / count)
    }
    settings = pool.client_settings(plan.bootstrap_servers, plan.kafka) if large else {}
    limits = {topic: size for topic, size in large.items() if size < int(settings[FETCH_BYTES])}
    return set(limits), settings | {FETCH_BYTES: str(min(limits.values(), default=0))}


def _sample(plan: ReadPlan, ranges: dict[str, Range]) -> None:
    """Samples the start of one range of each topic. The read that follows reports any error or outage."""
    settings = pool.client_settings(plan.bootstrap_servers, plan.kafka) | {FETCH_BYTES: str(_ONE_BATCH)}
    deadline = time.monotonic() + min(_SAMPLE_S, plan.silence_s)
    with closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(part.topic, part.partition, part.begin) for part in ranges.values()])
        while ranges and time.monotonic() < deadline:
            for run in runs(consumer.consume(_MANY, _POLL_S)):
                if (part := ranges.pop(run[0].topic(), None)) is not None:
                    _samples[part.topic, part.topic_id] = _measured(run)
                    consumer.pause([TopicPartition(part.topic, part.partition)])


def _measured(run: Sequence[Any]) -> _Sample:
    """Assumes that the producer compresses as well as zstd does, because librdkafka does not report a batch's size."""
    packer, size, packed = zstandard.ZstdCompressor().compressobj(), 0, 0
    for message in run:
        pieces = [message.key(), message.value()]
        with suppress(SystemError):  # A header name is not UTF-8.
            pieces += [value for _, value in headers_of(message) or ()]
        size += len(content := b"".join(filter(None, pieces)))
        packed += len(packer.compress(content))
    packed += len(packer.flush())
    return _Sample(size // len(run), max(_ONE_BATCH, UNPACKED_BYTES * packed // max(1, size)))

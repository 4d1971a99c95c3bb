"""Publishers that use librdkafka. Each runs in a process of its own, so that it does not contend for the GIL."""

import random
import time
from collections.abc import Sequence
from itertools import cycle, islice
from typing import Any

from totalorder.bench.harness.latency import SENT
from totalorder.bench.harness.worker import Task
from totalorder.bench.workload import Workload, topic_name
from totalorder.errors import EnvironmentProblem, Error

VALUE_BYTES = 200
BACKLOG_RATE = 5_000
"""The event rate implied by a backlog's timestamps. It makes topics alternate in the total order as they do live."""
_POLL_S = 0.05
_BACKLOG_S = 300.0
_DRAWN = 2_000_003
"""A longer backlog repeats the topics of this many events."""


def publish_backlog(servers: str, topics: Sequence[str], keys: Sequence[str | None], later: int = 0) -> None:
    """Publishes one event per key, round-robin over the topics, with timestamps that imply a steady rate."""
    producer, padding = fast_producer(servers), _padding()
    started_ms = round(time.time() * 1_000) - (len(keys) + later) * 1_000 // BACKLOG_RATE
    for number, key in enumerate(keys):
        value = SENT.pack(0.0) + padding[number % len(padding)]
        _send(producer, topics[number % len(topics)], value, started_ms + number * 1_000 // BACKLOG_RATE, key)
    flush(producer)


def _padding() -> list[bytes]:
    """Returns incompressible padding for enough values that a batch rarely repeats one."""
    source = random.Random(1)
    return [source.randbytes(VALUE_BYTES - SENT.size) for _ in range(4_096)]


def fast_producer(servers: str, **more: object) -> Any:
    """Returns a confluent-kafka producer with the settings `more`. Raises EnvironmentProblem if it is not installed."""
    try:
        from confluent_kafka import Producer
    except ImportError:
        raise EnvironmentProblem(
            "This benchmark needs the package confluent-kafka, which is not installed",
            remedy="Install the extra 'bench' from the checkout or URL that totalorder came from. "
            "In a checkout: pip install '.[bench]'",
        ) from None
    return Producer({"bootstrap.servers": servers, "queue.buffering.max.messages": 1_000_000, **more})


def _send(producer: Any, topic: str, value: bytes, timestamp_ms: int, key: str | None, partition: int = 0) -> None:
    while True:
        try:
            producer.produce(topic, value=value, key=key, partition=partition, timestamp=timestamp_ms)
            return
        except BufferError:
            producer.poll(_POLL_S)


def fill(servers: str, topics: Sequence[str], keys: Sequence[str | None], later: int = 0) -> None:
    """Runs `publish_backlog` in a worker and waits for it. The timestamps leave room for `later` events."""
    with Task(publish_backlog, servers, topics, keys, later) as publisher:
        publisher.receive("Publishing the backlog", _BACKLOG_S)


def publish_now(servers: str, topic: str, partitions: int, workload: Workload, events: int) -> None:
    """Publishes a workload's events as fast as possible, with their topics as keys and the current time."""
    producer = fast_producer(servers, **{"linger.ms": 50})
    values = [SENT.pack(0.0) + padding for padding in _padding()]
    keys = [topic_name(number) for number in range(workload.topics)]
    drawn = cycle([keys[number] for number in workload.events(min(events, _DRAWN)).tolist()])
    for value, key, partition in islice(zip(cycle(values), drawn, cycle(range(partitions))), events):
        _send(producer, topic, value, 0, key, partition)
    flush(producer)


def fill_now(servers: str, topic: str, partitions: int, workload: Workload, events: int) -> None:
    """Runs `publish_now` in a worker and waits for it."""
    with Task(publish_now, servers, topic, partitions, workload, events) as publisher:
        publisher.receive("Publishing the backlog", _BACKLOG_S + events / BACKLOG_RATE)


def flush(producer: Any, timeout_s: float = 30.0) -> None:
    """Waits for all acknowledgements. Raises Error on a timeout."""
    if left := producer.flush(timeout_s):
        raise Error(f"Broker did not acknowledge {left} events within {timeout_s:g} s")

"""Publishers that use librdkafka. Each runs in a process of its own, so that it does not contend for the GIL."""

import random
import time
from collections.abc import Sequence
from typing import Any

from totalorder.bench.harness.latency import SENT
from totalorder.bench.harness.worker import Task
from totalorder.errors import EnvironmentProblem, Error

VALUE_BYTES = 200
BACKLOG_RATE = 5_000
"""The event rate implied by a backlog's timestamps. It makes topics alternate in the total order as they do live."""
_POLL_S = 0.05
_BACKLOG_S = 300.0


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


def _send(producer: Any, topic: str, value: bytes, timestamp_ms: int, key: str | None = None) -> None:
    while True:
        try:
            producer.produce(topic, value=value, key=key, partition=0, timestamp=timestamp_ms)
            return
        except BufferError:
            producer.poll(_POLL_S)


def fill(servers: str, topics: Sequence[str], keys: Sequence[str | None], later: int = 0) -> None:
    """Runs `publish_backlog` in a worker and waits for it. The timestamps leave room for `later` events."""
    with Task(publish_backlog, servers, topics, keys, later) as publisher:
        publisher.receive("Publishing the backlog", _BACKLOG_S)


def flush(producer: Any, timeout_s: float = 30.0) -> None:
    """Waits for all acknowledgements. Raises Error on a timeout."""
    if left := producer.flush(timeout_s):
        raise Error(f"Broker did not acknowledge {left} events within {timeout_s:g} s")

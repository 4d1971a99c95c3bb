"""Publishers and receivers for the compared queries. Each is a separate process, so they do not contend for the GIL."""

import contextlib
import gc
import random
import struct
import time
from array import array
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import numpy.typing as npt

from totalorder.bench.worker import Worker
from totalorder.errors import EnvironmentProblem, Error
from totalorder.kafka.factory import Client
from totalorder.subscriber import Subscriber

Floats = npt.NDArray[np.float64]
VALUE_BYTES = 200
READY_TIMEOUT_S = 120.0
_SENT = struct.Struct("<d")
BACKLOG_RATE = 5_000
"""The event rate implied by a backlog's timestamps. It makes topics alternate in the total order as they do live."""
_GRAIN_S = 0.001
_POLL_S = 0.05
_AT_ONCE = 1_000
"""The maximum number of events per poll."""
_END_S = 30.0
_BACKLOG_S = 300.0


# --- publishing -------------------------------------------------------------------------------------------------------


def publish_backlog(_: Connection, servers: str, topics: Sequence[str], keys: Sequence[str | None]) -> None:
    """Publishes one event per key, round-robin over the topics, with timestamps that imply a steady rate."""
    producer, padding = fast_producer(servers), _padding()
    started_ms = round(time.time() * 1_000) - len(keys) * 1_000 // BACKLOG_RATE
    for number, key in enumerate(keys):
        value = _SENT.pack(0.0) + padding[number % len(padding)]
        _send(producer, topics[number % len(topics)], value, started_ms + number * 1_000 // BACKLOG_RATE, key)
    _flush(producer)


def publish_paced(_: Connection, servers: str, topics: Sequence[str], rate: int, seconds: float) -> None:
    """Publishes events at a steady rate, round-robin over the topics.

    Each value starts with its send time. Pacing is accurate to 1 ms, because waking up for every event would take a
    tenth of a core from the system under test.
    """
    producer, padding = fast_producer(servers), _padding()
    started = time.time()
    for number in range(round(rate * seconds)):
        producer.poll(0)
        pause_s = started + number / rate - time.time()
        if pause_s > _GRAIN_S:
            time.sleep(pause_s)
        _send(producer, topics[number % len(topics)], _SENT.pack(time.time()) + padding[number % len(padding)], 0)
    _flush(producer)


def _padding() -> list[bytes]:
    """Returns incompressible padding for enough values that a batch rarely repeats one."""
    source = random.Random(1)
    return [source.randbytes(VALUE_BYTES - _SENT.size) for _ in range(4_096)]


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


def fill(servers: str, topics: Sequence[str], keys: Sequence[str | None]) -> None:
    """Runs `publish_backlog` in a worker and waits for it to finish."""
    with Worker(publish_backlog, servers, topics, keys) as publisher:
        if not publisher.ended(_BACKLOG_S):
            raise Error(f"Publishing the backlog timed out after {_BACKLOG_S:g} s", remedy="Check the broker's machine")


def _flush(producer: Any) -> None:
    if left := producer.flush(_END_S):
        raise Error(f"Broker did not acknowledge {left} events within {_END_S:g} s")


# --- receiving --------------------------------------------------------------------------------------------------------


class Receiver(Worker):
    """A worker that records each event's arrival time. The constructor waits until it is ready."""

    def __init__(self, work: Callable[..., None], *arguments: object) -> None:
        super().__init__(work, *arguments)
        try:
            self.receive("receive", READY_TIMEOUT_S)
        except BaseException:
            self.__exit__(None, None, None)
            raise

    def all_of(self, expected: int, timeout_s: float) -> Floats:
        """Waits for `expected` events or the timeout, and returns a (sent, received) row in seconds per event so far.

        The worker keeps receiving, so this can be called again.
        """
        with contextlib.suppress(ConnectionError):  # If the worker has exited, `receive` reports it.
            self.pipe.send((expected, timeout_s))
        rows: Floats = self.receive("receive", timeout_s + _END_S)
        return rows


def receive_plain(pipe: Connection, servers: str, topics: Sequence[str]) -> None:
    """Reads topics as fast as a plain consumer can."""
    from confluent_kafka import Consumer, TopicPartition

    settings = {"bootstrap.servers": servers, "group.id": "bench", "enable.auto.commit": "false"}
    consumer = Consumer(settings | {"fetch.wait.max.ms": "5"})
    sources = [TopicPartition(topic, 0) for topic in topics]
    for source in sources:
        _, source.offset = consumer.get_watermark_offsets(source, timeout=READY_TIMEOUT_S)
    consumer.assign(sources)

    def values() -> list[bytes]:
        first = consumer.poll(_POLL_S)
        came = [] if first is None else [first, *consumer.consume(_AT_ONCE, 0)]
        return [value for record in came if record.error() is None and (value := record.value()) is not None]

    note_arrivals(pipe, values)


def receive_ordered(
    pipe: Connection,
    servers: str,
    topics: Sequence[str],
    domain: str,
    client: Client = "confluent",
    live: bool = False,
) -> None:
    """Receives the topics with a Subscriber that polls batches, like the plain consumer.

    It acknowledges each batch and saves its position once per second.
    """
    with Subscriber(
        topics,
        id="bench",
        live=live,
        domain=domain,
        bootstrap_servers=servers,
        client=client,
        start_timeout_s=90,
        save_interval_s=1,
    ) as subscriber:

        def values() -> list[bytes]:
            batch = subscriber.poll_batch(_AT_ONCE, _POLL_S)
            subscriber.ack(batch)
            return [value for value in batch.value if value is not None]

        note_arrivals(pipe, values)


def note_arrivals(pipe: Connection, values: Callable[[], Sequence[bytes]]) -> None:
    """Records each value's arrival time until the parent closes the pipe.

    Responds to each request with all rows so far, once the expected number has arrived or the request has timed out.
    """
    gc.freeze()  # Otherwise a collection scans all imported objects, which takes 0.1 s on busy cores.
    pipe.send("ready")
    sent, received = array("d"), array("d")
    expected, deadline, check_at = None, float("inf"), 0.0
    with contextlib.suppress(EOFError, ConnectionError):
        while True:
            found = values()
            now = time.time()
            sent.extend([_SENT.unpack_from(value)[0] for value in found])
            received.extend([now] * len(found))
            if expected is not None and (len(sent) >= expected or time.monotonic() >= deadline):
                pipe.send(np.column_stack((sent, received)))
                expected = None
            if expected is None and now >= check_at:
                check_at = now + _POLL_S
                if pipe.poll():
                    expected, timeout_s = pipe.recv()
                    deadline = time.monotonic() + timeout_s

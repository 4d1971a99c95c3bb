"""The worker processes that publish keyed events and read their stamps."""

import time
from collections.abc import Sequence
from multiprocessing.connection import Connection

import numpy as np

from totalorder.bench.harness.load import VALUE_BYTES, fast_producer, flush
from totalorder.bench.harness.stamps import Arrival, StampsConsumer
from totalorder.bench.workload import Floats

_VALUES = 4_096


def publish_keys(servers: str, topics: Sequence[str], keys: Sequence[str], rate: int) -> Floats:
    """Publishes one event per (Kafka topic, key) pair at a steady rate, and returns the send times."""
    values = np.random.default_rng(1).bytes(VALUE_BYTES * _VALUES)  # Random bytes do not compress.
    # Idempotent, so that retries keep the order: the n-th event sent to a topic is the one at offset n.
    producer = fast_producer(servers, **{"enable.idempotence": True})
    sent = np.empty(len(keys))
    began = time.time()
    for number, (topic, key) in enumerate(zip(topics, keys, strict=True)):
        pause_s = began + number / rate - time.time()
        if pause_s > 0:
            producer.poll(0)
            time.sleep(pause_s)
        first = number % _VALUES * VALUE_BYTES
        sent[number] = time.time()
        producer.produce(topic, value=values[first : first + VALUE_BYTES], key=key, partition=0)
    flush(producer)
    return sent


def receive_stamps(pipe: Connection, servers: str, domain: str) -> None:
    """Reads the stamps from the start. On request, reads to the end and sends all `Arrival`s over the pipe."""
    with StampsConsumer(servers, domain, fetch_max_wait_ms=5) as consumer:
        found: list[Arrival] = []
        pipe.send("ready")
        while not pipe.poll():
            found += consumer.poll()
        pipe.send(found + consumer.rest())

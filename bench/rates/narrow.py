"""Measures what a subscriber of one key downloads, beside busy Kafka topics in a domain with `topic_by="key"`."""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.java_producer import VALUE, JavaProducer
from totalorder.bench.harness.latency import READY_TIMEOUT_S, percentiles_ms
from totalorder.bench.harness.readers import Reading, opened
from totalorder.bench.harness.usage import tcp_bytes
from totalorder.bench.harness.worker import Worker
from totalorder.bench.rates.plan import RatesPlan
from totalorder.errors import Error
from totalorder.kafka.kafka_python.clients import producer as producer_of

PARTITIONS = 4
_KEY, _RATE = "narrow", 10
_BUSY_KEYS, _BUSY_RATE = 100, 10_000
_SPARE_S = 3.0
"""The busy topics get events for this much longer, so that a late delivery is still measured beside them."""


def measure(deployment: Deployment, plan: RatesPlan) -> Iterator[dict[str, Any]]:
    """Runs all ways at once, and yields their figures. The first Kafka topic carries the key."""
    own, *busy = deployment.topics
    skipped, events = round(_RATE * plan.warm_up_s), round(_RATE * (plan.warm_up_s + plan.seconds))
    readings = {
        "plain": replace(deployment.reading("plain"), topics=(own,)),
        "stamps": replace(deployment.reading("stamps-subscriber", plan.client), topics=(_KEY,)),
        "live": replace(deployment.reading("subscriber", plan.client), topics=(_KEY,)),
        "live, named": replace(deployment.reading("subscriber", plan.client), topics=(_KEY,), kafka_topics=(own,)),
    }
    with ExitStack() as stack:
        workers = {way: stack.enter_context(Worker(_receive, one, skipped, events)) for way, one in readings.items()}
        for way, worker in workers.items():
            worker.receive(f"Starting {way}", READY_TIMEOUT_S, check=deployment.processes.check)
        load = stack.enter_context(JavaProducer(deployment.servers))
        load.prime(busy, deployment.each, _BUSY_KEYS)
        with producer_of(deployment.servers) as producer:
            load.start(busy, deployment.each, _BUSY_RATE, round(_BUSY_RATE * (events / _RATE + _SPARE_S)), _BUSY_KEYS)
            started = time.monotonic()
            for number in range(events):
                time.sleep(max(0.0, started + number / _RATE - time.monotonic()))
                producer.send(own, np.array((time.time(), number), VALUE).tobytes(), _KEY.encode())
        published = load.finish(deployment.processes.check)
        for way, worker in workers.items():
            figures = worker.receive(f"Reading: {way}", READY_TIMEOUT_S, check=deployment.processes.check)
            yield {"way": way, "busy_per_s": published.events_per_s, **figures}


def _receive(pipe: Connection, reading: Reading, skipped: int, events: int) -> None:
    """Sends None when it is ready, and then the figures of the events after the first `skipped`."""
    numbers, delays, usage = list[int](), list[float](), list[tuple[float, float, int]]()
    with opened(reading) as read:
        pipe.send(None)
        while len(numbers) < events:
            if len(values := np.frombuffer(b"".join(read()), VALUE)):
                numbers += values["number"].tolist()
                delays += (time.time() - values["sent_s"]).tolist()
                usage += [(time.monotonic(), time.process_time(), tcp_bytes()[1])] * len(values)
    if numbers != list(range(events)):
        raise Error(f"Events missing or repeated: {reading.id}", remedy="Please report this as a bug")
    seconds, cpu_s, received = np.subtract(usage[-1], usage[skipped - 1]).tolist()
    seconds = seconds or float("nan")  # In a very short run, one batch of stamps may bring all events.
    p50, p99 = percentiles_ms(delays[skipped:])
    pipe.send({"kb_per_s": received / seconds / 1e3, "cores": cpu_s / seconds, "p50_ms": p50, "p99_ms": p99})

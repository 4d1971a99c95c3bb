"""Compares `sync()` of a live Subscriber with live delivery and with a bare ListOffsets request."""

import random
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from queue import SimpleQueue
from statistics import median
from typing import TYPE_CHECKING

from totalorder.bench.harness.latency import READY_TIMEOUT_S
from totalorder.bench.harness.load import fast_producer, flush
from totalorder.bench.harness.outcome import Outcome, Size, Table, progress
from totalorder.bench.harness.worker import Task
from totalorder.kafka.connection.broker import Connector, receive_all
from totalorder.kafka.connection.protocol import LIST_OFFSETS, Address, OffsetsRequest
from totalorder.subscriber import Subscriber

if TYPE_CHECKING:
    from totalorder.bench.harness.cluster import Cluster  # the worker must not load Spark

TOPICS = ("s0", "s1", "s2", "s3")
_TIMEOUT_S, _WARM_UP = 600.0, 3
_PAUSE_S = 0.02, 0.04
"""The range of the pause before each operation. It is random, so that no operation is in step with the sampler."""


def run(cluster: "Cluster", size: Size) -> Outcome:
    """Runs a job for the topics, and measures in a process of its own."""
    progress("Measuring sync()")
    with (
        cluster.sequencing(cluster.settings("sync", topics=TOPICS)),
        Task(measure, cluster.servers, TOPICS, "sync", size.pick(smoke=3, quick=120, full=400)) as worker,
    ):
        ms = worker.receive("Measuring sync()", _TIMEOUT_S)
    ratios = {"after_write": ms["sync_after_write"] / ms["live"], "idle": ms["sync_idle"] / ms["list_offsets"]}
    rows = [
        (label, f"{ms[f'sync_{name}']:.2f}", f"{ms[baseline]:.2f}", f"{ratios[name]:.2f}")
        for label, name, baseline in (
            ("a write and sync(), against live delivery", "after_write", "live"),
            ("sync() with nothing new, against one ListOffsets", "idle", "list_offsets"),
        )
    ]
    table = Table(title="Live sync(), medians", columns=("figure", "ms", "baseline, ms", "ratio"), rows=rows)
    return Outcome(data={"sync": {"median_ms": ms, "ratios": ratios}}, tables=[table])


def measure(servers: str, topics: Sequence[str], domain: str, trials: int) -> dict[str, float]:
    """Returns the median milliseconds of four operations that alternate. The two with a write include its time."""
    producer, rng, arrivals = fast_producer(servers, **{"linger.ms": 0}), random.Random(1), SimpleQueue[float]()
    host, _, port = servers.rpartition(":")
    wire = Connector(servers, {}).open(Address(host, int(port)), READY_TIMEOUT_S, lambda: None)
    request = OffsetsRequest([(topic, 0) for topic in topics]).request(wire.version(LIST_OFFSETS))
    subscriber = Subscriber(topics, id="sync", domain=domain, bootstrap_servers=servers, live=True, start_timeout_s=300)

    def write(*, syncs: bool) -> float:
        producer.produce(rng.choice(topics), bytes(200), partition=0)
        flush(producer)
        ended = sync() if syncs else 0.0
        return max(ended, arrivals.get(timeout=READY_TIMEOUT_S))

    def sync() -> float:
        subscriber.sync(READY_TIMEOUT_S)
        return time.perf_counter()

    def list_offsets() -> float:
        wire.send_request(request)
        receive_all([wire], time.monotonic() + READY_TIMEOUT_S)
        return time.perf_counter()

    operations = {
        "live": lambda: write(syncs=False),
        "sync_after_write": lambda: write(syncs=True),
        "sync_idle": sync,
        "list_offsets": list_offsets,
    }
    seconds: dict[str, list[float]] = {name: [] for name in operations}
    with closing(wire), subscriber, ThreadPoolExecutor(1) as pool:
        running = pool.submit(subscriber.run, lambda _: arrivals.put(time.perf_counter()))
        try:
            for _ in range(trials + trials // _WARM_UP):
                for name in rng.sample(list(operations), len(operations)):
                    time.sleep(rng.uniform(*_PAUSE_S))
                    began = time.perf_counter()
                    seconds[name].append(operations[name]() - began)
        finally:
            subscriber.stop()
        running.result()
    return {name: 1000 * median(each[-trials:]) for name, each in seconds.items()}

"""Measures the CPU time and latency of a live Subscriber that keeps up, beside those of another release."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import psutil

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.latency import Receiver, arrivals, delays_of, percentiles_ms
from totalorder.bench.harness.outcome import progress
from totalorder.bench.harness.readers import receive
from totalorder.bench.harness.usage import cpu_seconds
from totalorder.bench.rates.plan import RatesPlan

_LOW_RATE = 200


def measure(deployment: Deployment, producer: JavaProducer, plan: RatesPlan) -> Iterator[dict[str, Any]]:
    """Yields the medians of each release at a low and a high rate."""
    for rate in (_LOW_RATE, plan.burst_rate):
        trials = [_trial(deployment, producer, plan, rate) for _ in range(plan.trials)]
        for release, first in trials[0].items():
            medians = {key: median(trial[release][key] for trial in trials) for key in first}
            yield {"release": release, "rate": rate, **medians}


def _trial(deployment: Deployment, producer: JavaProducer, plan: RatesPlan, rate: int) -> dict[str, dict[str, float]]:
    """Runs a new process of each release at the same time, so that both see the same noise."""
    events = round(rate * plan.seconds)
    with ExitStack() as stack:
        receivers = {"this": stack.enter_context(Receiver(receive, deployment.reading("subscriber", plan.client)))}
        if plan.against is not None:
            reading = deployment.reading("subscriber", plan.client)
            with _children_importing_from(plan.against):
                receivers["other"] = stack.enter_context(Receiver(receive, reading))
        processes = {release: psutil.Process(receiver.pid) for release, receiver in receivers.items()}
        start_s = {release: cpu_seconds(process) for release, process in processes.items()}
        producer.start(deployment.topics, deployment.each, rate, events)
        seconds = events / producer.finish(deployment.processes.check).events_per_s
        total_s = {release: cpu_seconds(process) for release, process in processes.items()}
        rows = arrivals(receivers, events)
    found = {}
    for release in receivers:
        cores = (total_s[release] - start_s[release]) / seconds
        p50, p99 = percentiles_ms(delays_of(rows[release]))
        found[release] = {"cores": cores, "total_cpu_s": total_s[release], "p50_ms": p50, "p99_ms": p99}
        progress(f"{rate:,} events/s, {release} release: {cores:.3f} cores, p50 {p50:.1f} ms")
    return found


@contextmanager
def _children_importing_from(folder: Path) -> Iterator[None]:
    """A spawned process takes its parent's import path."""
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))

"""Measures the CPU time and latency of a live Subscriber that keeps up, beside those of another release."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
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
    """Yields the medians of each release at a low and a high rate.

    At the low rate they run side by side, so both see the same noise. At the high rate they take turns, because they
    would otherwise limit each other's CPU time.
    """
    releases = ("this",) if plan.against is None else ("this", "other")
    for rate, turns in ((_LOW_RATE, [releases]), (plan.burst_rate, [(release,) for release in releases])):
        trials = [_trial(deployment, producer, plan, rate, turn) for turn in turns * plan.trials]
        for release in releases:
            own = [trial[release] for trial in trials if release in trial]
            yield {"release": release, "rate": rate} | {key: median(each[key] for each in own) for key in own[0]}


def _trial(
    deployment: Deployment, producer: JavaProducer, plan: RatesPlan, rate: int, releases: Sequence[str]
) -> dict[str, dict[str, float]]:
    """Runs a new process of each of these releases."""
    events, receivers, opening_s = round(rate * plan.seconds), {}, {}
    with ExitStack() as stack:
        for release in releases:
            reading = deployment.reading("subscriber", plan.client)
            with children_importing_from(plan.against) if plan.against and release == "other" else nullcontext():
                receivers[release] = stack.enter_context(Receiver(receive, reading))
            # Read it now, or the first release would pay for idling while the second one starts.
            opening_s[release] = cpu_seconds(psutil.Process(receivers[release].pid))
        processes = {release: psutil.Process(receiver.pid) for release, receiver in receivers.items()}
        start_s = {release: cpu_seconds(process) for release, process in processes.items()}
        producer.start(deployment.topics, deployment.each, rate, events)
        seconds = events / producer.finish(deployment.processes.check).events_per_s
        total_s = {release: cpu_seconds(process) for release, process in processes.items()}
        rows = arrivals(receivers, events)
    found = {}
    for release in receivers:
        busy_s = total_s[release] - start_s[release]
        cores = busy_s / seconds
        p50, p99 = percentiles_ms(delays_of(rows[release]))
        found[release] = {"cores": cores, "total_cpu_s": opening_s[release] + busy_s, "p50_ms": p50, "p99_ms": p99}
        progress(f"{rate:,} events/s, {release} release: {cores:.3f} cores, p50 {p50:.1f} ms")
    return found


@contextmanager
def children_importing_from(folder: Path) -> Iterator[None]:
    """A spawned process takes its parent's import path."""
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))

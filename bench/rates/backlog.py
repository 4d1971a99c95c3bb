"""Measures the CPU time and memory with which each way of reading takes a stamped backlog."""

import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from statistics import median
from typing import Any

import numpy as np
import psutil

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.java_producer import VALUE
from totalorder.bench.harness.outcome import progress
from totalorder.bench.harness.readers import SUBSCRIBING, Reading
from totalorder.bench.harness.topics import records_in
from totalorder.bench.harness.usage import cpu_seconds, peak_mb
from totalorder.bench.harness.worker import Worker
from totalorder.bench.rates.cost import Cost, read_backlog
from totalorder.bench.rates.plan import RatesPlan
from totalorder.errors import Error
from totalorder.kafka.kafka_python.clients import admin, producer as producer_of
from totalorder.local.processes import StallTimer

_STALL_S, _CHECK_S = 300.0, 0.05
LARGE_PARTITIONS, _LARGE_BYTES = 8, 150_000
_LARGE_WAYS = ("plain", "stamps-subscriber", "subscriber", "export")


def measure(deployment: Deployment, plan: RatesPlan) -> list[dict[str, Any]]:
    """Publishes a backlog to empty topics while the job runs, and returns the figures of each way."""
    partitions = len(deployment.topics) * deployment.each
    events, rate = plan.backlog(partitions)
    ways = dict.fromkeys((*map(_baseline, plan.ways), *plan.ways))
    # The ways alternate, so that a change in the machine's speed affects all of them.
    readings = [deployment.reading(way, events) for _ in range(plan.trials) for way in ways]
    _subscribe(deployment, readings)

    progress(f"Publishing a backlog of {events:,} events")
    deployment.publish(events, rate, batched=plan.linger_ms != 0, linger_ms=plan.linger_ms)
    deployment.wait_until_stamped()

    trials: dict[str, list[Cost]] = {way: [] for way in ways}
    for reading in readings:
        cost = _trial(deployment, reading)
        trials[reading.way].append(cost)
        progress(f"{reading.way}: {cost.cpu_s / events * 1e6:.2f} µs per event, {cost.peak_mb:.0f} MB")
    costs = {way: median_of(found) for way, found in trials.items()}
    return [row | {"trials": _trial_figures(trials[row["way"]], events)} for row in figures(costs, events)]


def _trial_figures(trials: Sequence[Cost], events: int) -> dict[str, list[float]]:
    return {
        "cpu_us_per_event": [trial.cpu_s / events * 1e6 for trial in trials],
        "process_cpu_s": [trial.process_cpu_s for trial in trials],
        "peak_mb": [trial.peak_mb for trial in trials],
    }


def measure_large(deployment: Deployment, plan: RatesPlan) -> list[dict[str, Any]]:
    """Does the same for large events that fill one partition after another."""
    events, costs = plan.large_events, {}
    readings = {way: replace(deployment.reading(way, events), is_large=True) for way in _LARGE_WAYS}
    _subscribe(deployment, list(readings.values()))
    progress(f"Publishing {events:,} large events")
    targets, noise = list(product(deployment.topics, range(deployment.each))), os.urandom(_LARGE_BYTES - VALUE.itemsize)
    with producer_of(deployment.servers) as producer:
        for number in range(events):
            topic, partition = targets[number * len(targets) // events]
            producer.send(topic, np.array((0, number), VALUE).tobytes() + noise, partition=partition).get(_STALL_S)
    deployment.wait_until_stamped()
    for way, reading in readings.items():
        costs[way] = _trial(deployment, reading)
        progress(f"{way}: {costs[way].peak_mb:.0f} MB")
    return figures(costs, events)


def median_of(trials: Sequence[Cost]) -> Cost:
    """Returns the median of each figure."""
    return Cost(
        cpu_s=median(trial.cpu_s for trial in trials),
        seconds=median(trial.seconds for trial in trials),
        peak_mb=median(trial.peak_mb for trial in trials),
        start_cpu_s=median(trial.start_cpu_s for trial in trials),
        is_complete=all(trial.is_complete for trial in trials),
    )


def _subscribe(deployment: Deployment, readings: Sequence[Reading]) -> None:
    """Events from before a subscription would cost no receipts."""
    for reading in readings:
        if reading.way in SUBSCRIBING:
            deployment.subscribe(reading.id)
        elif reading.way == "export":
            with deployment.exporting(reading):
                pass


def _baseline(way: str) -> str:
    return "poll" if way in ("iterator", "poll") else "plain"


def _trial(deployment: Deployment, reading: Reading) -> Cost:
    if reading.way == "export":
        return _export(deployment, reading)
    with Worker(read_backlog, reading) as worker:
        heard: int | Cost = 0
        while not isinstance(heard, Cost):
            try:
                heard = worker.receive(
                    f"{reading.id}: reading on after {heard:,} of {reading.backlog:,} events", _STALL_S
                )
            finally:
                deployment.processes.check()
    if not heard.is_complete:
        raise Error(f"Events missing or repeated: {reading.id} on a backlog", remedy="Please report this as a bug")
    return heard


def _export(deployment: Deployment, reading: Reading) -> Cost:
    with deployment.exporting(reading) as (process, target):
        usage = psutil.Process(process.pid)
        started, start_cpu_s = time.monotonic(), cpu_seconds(usage)
        _wait_until_written(deployment, target)
        cpu_s, seconds = cpu_seconds(usage) - start_cpu_s, time.monotonic() - started
        checked = _trial(deployment, target)
        return replace(checked, cpu_s=cpu_s, start_cpu_s=start_cpu_s, seconds=seconds, peak_mb=peak_mb(process.pid))


def _wait_until_written(deployment: Deployment, target: Reading) -> None:
    timer = StallTimer(_STALL_S)
    with admin(target.servers) as client:
        while (written := records_in(client, target.topics, target.each)) < target.backlog:
            deployment.processes.check()
            if timer.has_stalled(written):
                raise Error(f"The export has stalled after {written:,} of {target.backlog:,} events")
            time.sleep(_CHECK_S)


def figures(costs: Mapping[str, Cost], events: int) -> list[dict[str, Any]]:
    """Returns each way's figures, with their ratios to those of its baseline."""
    return [
        {
            "way": way,
            "baseline": _baseline(way),
            "events": events,
            "events_per_s": events / cost.seconds,
            "cpu_us_per_event": cost.cpu_s / events * 1e6,
            "cpu_ratio": cost.cpu_s / costs[_baseline(way)].cpu_s,
            "process_cpu_ratio": cost.process_cpu_s / costs[_baseline(way)].process_cpu_s,
            "peak_mb": cost.peak_mb,
            "memory_ratio": cost.peak_mb / costs[_baseline(way)].peak_mb,
        }
        for way, cost in costs.items()
    ]

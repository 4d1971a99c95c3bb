"""Measures the CPU time and memory with which each way of reading takes a stamped backlog."""

import os
import time
from collections.abc import Mapping
from dataclasses import replace
from itertools import product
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
from totalorder.bench.rates.plan import SPARSE_PARTITIONS, RatesPlan
from totalorder.errors import Error
from totalorder.kafka.kafka_python.clients import admin, producer as producer_of
from totalorder.local.processes import StallTimer

_STALL_S, _CHECK_S = 300.0, 0.05
LARGE_PARTITIONS, _LARGE_BYTES = 8, 150_000
_LARGE_WAYS = ("plain", "stamps-subscriber", "subscriber", "export")


def measure(deployment: Deployment, plan: RatesPlan, compression: str) -> list[dict[str, Any]]:
    """Publishes a backlog to empty topics while the job runs, and returns the figures of each way."""
    partitions = len(deployment.topics) * deployment.each
    events, rate = plan.backlog(partitions)
    baselines = dict.fromkeys(map(_baseline, plan.ways))
    readings = {way: deployment.reading(way, plan.client, events) for way in (*baselines, *plan.ways)}
    _subscribe(deployment, readings)
    progress(f"Publishing a backlog of {events:,} events")
    batched = partitions < SPARSE_PARTITIONS or plan.linger_ms is not None
    deployment.publish(events, rate, compression, batched=batched, linger_ms=plan.linger_ms)
    deployment.wait_until_stamped()
    costs = {}
    for way, reading in readings.items():
        repeats = plan.trials if way in baselines else 1
        trials = sorted((_trial(deployment, reading) for _ in range(repeats)), key=lambda cost: cost.cpu_s)
        costs[way] = trials[repeats // 2]
        progress(f"{way}: {costs[way].cpu_s / events * 1e6:.2f} µs per event, {costs[way].peak_mb:.0f} MB")
    return figures(costs, events)


def measure_large(deployment: Deployment, plan: RatesPlan) -> list[dict[str, Any]]:
    """Does the same for large events that fill one partition after another."""
    events, costs = plan.large_events, {}
    readings = {way: replace(deployment.reading(way, plan.client, events), is_large=True) for way in _LARGE_WAYS}
    _subscribe(deployment, readings)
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


def _subscribe(deployment: Deployment, readings: Mapping[str, Reading]) -> None:
    """Events from before a subscription would cost no receipts."""
    for way, reading in readings.items():
        if way in SUBSCRIBING:
            deployment.subscribe(reading.id)
        elif way == "export":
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
        started, cpu_s = time.monotonic(), cpu_seconds(usage)
        _wait_until_written(deployment, target)
        cpu_s, seconds = cpu_seconds(usage) - cpu_s, time.monotonic() - started
        return replace(_trial(deployment, target), cpu_s=cpu_s, seconds=seconds, peak_mb=peak_mb(process.pid))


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
            "peak_mb": cost.peak_mb,
            "memory_ratio": cost.peak_mb / costs[_baseline(way)].peak_mb,
        }
        for way, cost in costs.items()
    ]

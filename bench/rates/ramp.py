"""Raises the rate until a way of reading falls behind, and measures its latency beside a plain consumer's."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.java_producer import JavaProducer, Published
from totalorder.bench.harness.latency import Receiver, arrivals, delays_of, percentiles_ms
from totalorder.bench.harness.outcome import progress
from totalorder.bench.harness.readers import BY_STAMPS, receive
from totalorder.bench.rates.plan import RatesPlan
from totalorder.bench.workload import Floats
from totalorder.streaming.source import pace

_BEHIND_S, _BEHIND_STAMPS_S = 1.0, 5.0
"""A reader is behind if the last quarter of a step has a higher median latency."""
_REACHED_SHARE = 0.9
_WARM_UP_RATE = 1_000


def measure(deployment: Deployment, plan: RatesPlan) -> Iterator[dict[str, Any]]:
    """Yields the steps of each way, in each trial."""
    with JavaProducer(deployment.servers) as producer:
        progress("Warming up")
        producer.prime(deployment.topics, deployment.each)
        _publish(deployment, producer, _WARM_UP_RATE, plan.warm_up_s)
        for way in plan.ways * plan.ramps:
            deployment.wait_until_stamped()  # A new Reader starts after the last stamp.
            steps = _steps(deployment, producer, plan, way)
            yield {"way": way, "steps": steps}


def _publish(deployment: Deployment, producer: JavaProducer, rate: int, seconds: float) -> Published:
    producer.start(deployment.topics, deployment.each, rate, max(1, round(rate * seconds)))
    return producer.finish(deployment.processes.check)


def _steps(deployment: Deployment, producer: JavaProducer, plan: RatesPlan, way: str) -> list[dict[str, Any]]:
    trigger_s = pace.INTERVAL_S if plan.trigger_ms == "auto" else (plan.trigger_ms or 0) / 1_000
    behind_s = _BEHIND_STAMPS_S + trigger_s if way in BY_STAMPS else _BEHIND_S
    readings = {name: deployment.reading(name) for name in ("plain", way)}
    with ExitStack() as stack:
        if way == "export":
            _, readings[way] = stack.enter_context(deployment.exporting(readings[way]))
        receivers = {name: stack.enter_context(Receiver(receive, reading)) for name, reading in readings.items()}
        sent = _publish(deployment, producer, min(plan.rates[0], _WARM_UP_RATE), plan.seconds / 3).events
        arrivals(receivers, sent)
        steps = []
        for rate in plan.rates:
            published = _publish(deployment, producer, rate, plan.seconds)
            rows = arrivals(receivers, sent + published.events)
            steps.append(found := step(rate, published, rows[way][sent:], rows["plain"][sent:], behind_s))
            sent += published.events
            progress(f"{way}, {rate:,} events/s: p50 {found['p50_ms']:,.1f} ms, plain {found['plain_p50_ms']:,.1f} ms")
            if found["behind"]:
                break
    return steps


def step(rate: int, published: Published, rows: Floats, plain_rows: Floats, behind_s: float) -> dict[str, Any]:
    """Returns the figures at one rate. `behind` names the first stage that did not keep up, if any."""
    (p50, p99, last), (plain_p50, plain_p99, plain_last) = _latencies_ms(rows), _latencies_ms(plain_rows)
    stages = {
        "producer": published.events_per_s < _REACHED_SHARE * rate,
        "plain": plain_last > _BEHIND_S * 1_000,
        "reader": last > behind_s * 1_000,
    }
    behind = next((name for name, is_behind in stages.items() if is_behind), None)
    return {
        "rate": rate,
        "events": published.events,
        "published_per_s": published.events_per_s,
        "p50_ms": p50,
        "p99_ms": p99,
        "plain_p50_ms": plain_p50,
        "plain_p99_ms": plain_p99,
        "p50_ratio": p50 / plain_p50,
        "behind": behind,
    }


def _latencies_ms(rows: Floats) -> tuple[float, float, float]:
    """Returns the median, the 99th percentile, and the median of the last quarter."""
    delays = delays_of(rows)
    return *percentiles_ms(delays), percentiles_ms(delays[len(rows) * 3 // 4 :])[0]

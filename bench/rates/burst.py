"""Measures whether a new live Subscriber stays live when load starts at full rate, and after it was suspended."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import numpy as np

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.latency import Receiver, arrivals, delays_of, percentiles_ms
from totalorder.bench.harness.outcome import progress
from totalorder.bench.harness.readers import receive
from totalorder.bench.rates.plan import RatesPlan
from totalorder.bench.rates.steady import children_importing_from
from totalorder.bench.workload import Floats

LATE_MS, MAX_LATE_SECONDS = 200, 2
"""A burst fails if more seconds than this have a median latency above that."""
_BATCH = 5_000
_SUSPENDED_SHARE = 0.6
"""The part of `--seconds` for which a reader is suspended."""


@contextmanager
def _receivers(deployment: Deployment, plan: RatesPlan, release: str = "this") -> Iterator[dict[str, Receiver]]:
    ours, plain = (replace(deployment.reading(way, plan.client), batch=_BATCH) for way in ("subscriber", "plain"))
    with Receiver(receive, plain) as plain_receiver, ExitStack() as stack:
        with children_importing_from(plan.against) if plan.against and release == "other" else nullcontext():
            receiver = stack.enter_context(Receiver(receive, ours))
        yield {"subscriber": receiver, "plain": plain_receiver}


def measure_bursts(deployment: Deployment, producer: JavaProducer, plan: RatesPlan) -> list[dict[str, Any]]:
    """Runs each trial with new processes. With another release, the two take turns."""
    releases = ("this", "this") if plan.against is None else ("this", "other", "other", "this")
    return [{"release": one} | _measure_burst(deployment, producer, plan, one) for one in releases * plan.trials]


def _measure_burst(deployment: Deployment, producer: JavaProducer, plan: RatesPlan, release: str) -> dict[str, Any]:
    events = round(plan.burst_rate * plan.seconds)
    with _receivers(deployment, plan, release) as receivers:
        producer.start(deployment.topics, deployment.each, plan.burst_rate, events)
        published = producer.finish(deployment.processes.check)
        rows = arrivals(receivers, events)
    found = burst_figures(rows["subscriber"], rows["plain"]) | {"published_per_s": published.events_per_s}
    progress("Median of each second, ms: " + " ".join(f"{ms:.0f}" for ms in found["seconds_ms"]))
    return found


def burst_figures(rows: Floats, plain_rows: Floats) -> dict[str, Any]:
    """Returns the figures of one burst, from the (sent, received) rows of both readers."""
    seconds, plain_seconds = _median_of_each_second(rows), _median_of_each_second(plain_rows)
    late = sum(ms > LATE_MS for ms in seconds)
    return {
        "seconds_ms": seconds,
        "plain_seconds_ms": plain_seconds,
        "p50_ms": percentiles_ms(delays_of(rows))[0],
        "plain_p50_ms": percentiles_ms(delays_of(plain_rows))[0],
        "worst_second_ms": max(seconds),
        "late_seconds": late,
        "plain_late_seconds": sum(ms > LATE_MS for ms in plain_seconds),
        "stayed_live": late <= MAX_LATE_SECONDS,
    }


def _median_of_each_second(rows: Floats) -> list[float]:
    sent, received = rows.T
    second = (sent - sent.min()).astype(int)
    return [percentiles_ms((received - sent)[second == each])[0] for each in np.unique(second)]


def measure_suspension(deployment: Deployment, producer: JavaProducer, plan: RatesPlan) -> dict[str, Any]:
    """Runs one trial with new processes. They continue half a suspension apart, so each catches up alone."""
    half_s = plan.seconds * _SUSPENDED_SHARE / 2
    events = round(plan.burst_rate * 6 * half_s)
    signalled_at = {}
    with _receivers(deployment, plan) as receivers:
        producer.start(deployment.topics, deployment.each, plan.burst_rate, events)
        for number in (signal.SIGSTOP, signal.SIGCONT):
            for way in ("plain", "subscriber"):
                time.sleep(half_s)
                signalled_at[way] = time.time()
                os.kill(receivers[way].pid, number)
        producer.finish(deployment.processes.check)
        rows = arrivals(receivers, events)
    ours, plain = (catch_up_s(rows[way], signalled_at[way]) for way in ("subscriber", "plain"))
    progress(f"Live again after {ours:.2f} s, plain {plain:.2f} s")
    return {"catch_up_s": ours, "plain_catch_up_s": plain, "ratio": ours / plain}


def catch_up_s(rows: Floats, continued_at: float) -> float:
    """Returns how long after `continued_at` the reader first lacked no event older than LATE_MS, or had them all."""
    sent, received = rows[rows[:, 0].argsort()].T
    complete_at = np.maximum.accumulate(received)
    is_recent = (complete_at > continued_at) & (complete_at - sent <= LATE_MS / 1_000)
    return float(complete_at[is_recent.argmax() if is_recent.any() else -1] - continued_at)

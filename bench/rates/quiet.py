"""Measures a service whose own topics are quiet, beside the traffic of another topic.

The README's subscriber and a plain consumer run at the same time, so they get the same events and see the same noise.
The producers do not batch, and requests are counted as TCP segments. A case's trials follow each other without a break.
"""

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from statistics import median
from typing import Any

from totalorder.bench.harness.deployment import Deployment, deployed
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.latency import delays_of, percentiles_ms
from totalorder.bench.harness.outcome import progress
from totalorder.bench.rates.plan import RatesPlan
from totalorder.bench.rates.services import Service, Usage, check_agreement

PARTITIONS = 4
CASES = ((0, 0), (1, 0), (1, 500), (20, 500), (200, 0))
"""The events per second in a service's two topics, and in another."""
_RARE_FACTOR = 3
"""A trial with one event a second is this many times longer, so that its median has enough events."""
_SETTLE_S = 2.0
_FIGURES = ("cores", "requests_per_s", "p50_ms")
Figures = dict[str, float]


class Traffic:
    """Two unbatched producers: one for the services' topics, and one for another topic."""

    def __init__(self, stack: ExitStack, deployment: Deployment) -> None:
        self._deployment = deployment
        self._own, self._other = (stack.enter_context(JavaProducer(deployment.servers, batched=False)) for _ in "12")
        self.topics = deployment.topics[:2]
        self.events = 0
        """The number of events in `topics`."""

    def publish(self, events: int, rate: int) -> None:
        """Publishes to the services' topics."""
        self._own.start(self.topics, 1, rate, events)
        self._own.finish(self._deployment.processes.check)
        self.events += events

    @contextmanager
    def flowing(self, case: tuple[int, int], seconds: float) -> Iterator[None]:
        """Keeps up a case's rates from a little before the block until `seconds` after its start."""
        own, other = (round(rate * (seconds + _SETTLE_S)) for rate in case)
        self._own.start(self.topics, 1, case[0] or 1, own)
        self._other.start(self._deployment.topics[2:3], 1, case[1] or 1, other)
        time.sleep(_SETTLE_S)
        yield
        for producer in (self._own, self._other):
            producer.finish(self._deployment.processes.check)
        self.events += own


def measure(plan: RatesPlan, flags: Sequence[str]) -> list[dict[str, Any]]:
    """Returns a row for each case, from one job."""
    progress("Starting a broker and the job for quiet services")
    with deployed(PARTITIONS) as deployment, ExitStack() as stack:
        deployment.start_job(*flags)
        traffic = Traffic(stack, deployment)
        with traffic.flowing((20, 500), plan.warm_up_s):
            progress("Warming up the producers, the broker and the job")

        own = Service(stack, deployment, "run", traffic.topics)
        plain = Service(stack, deployment, "plain", traffic.topics)
        services = [own, plain]
        check_agreement(services, traffic.events)

        rows = []
        for case in CASES:
            name = f"{case[0]} + {case[1]}"
            progress(f"Measuring {name} events/s")
            trials = _trials(services, traffic, plan, case) if any(case) else _idle_trials(services, traffic, plan)
            rows.append({"partitions": PARTITIONS, "case": name} | row_of(trials[own], trials[plain]))
    return rows


def row_of(own: Sequence[Figures], plain: Sequence[Figures]) -> dict[str, Any]:
    """Returns the trials of the service and of the plain consumer, and their medians."""
    row: dict[str, Any] = {"trials": {"this": own, "plain": plain}}
    for figure in _FIGURES:
        row[figure] = median(trial[figure] for trial in own)
        row[f"plain_{figure}"] = median(trial[figure] for trial in plain)
    return row


def _trials(
    services: Collection[Service], traffic: Traffic, plan: RatesPlan, case: tuple[int, int]
) -> dict[Service, list[Figures]]:
    seconds = plan.seconds * (_RARE_FACTOR if case[0] == 1 else 1)
    with traffic.flowing(case, seconds * plan.trials):
        marks, began = [_usages(services)], time.monotonic()
        for trial in range(1, plan.trials + 1):
            time.sleep(max(0.0, began + trial * seconds - time.monotonic()))
            marks.append(_usages(services))
    check_agreement(services, traffic.events)
    return {one: [_figures(one, first[one], last[one]) for first, last in pairwise(marks)] for one in services}


def _idle_trials(services: Collection[Service], traffic: Traffic, plan: RatesPlan) -> dict[Service, list[Figures]]:
    """The latency is that of one event, which follows each trial."""
    found: dict[Service, list[Figures]] = {service: [] for service in services}
    for _ in range(plan.trials):
        time.sleep(plan.idle_s)
        first = _usages(services)
        time.sleep(plan.seconds)
        last = _usages(services)

        time.sleep(_SETTLE_S / 10)
        traffic.publish(1, 1)
        time.sleep(_SETTLE_S / 10)
        check_agreement(services, traffic.events)
        for one in services:
            found[one].append(_figures(one, first[one], last[one], has_later_events=True))
    return found


def _usages(services: Collection[Service]) -> dict[Service, Usage]:
    return {service: service.usage() for service in services}


def _figures(service: Service, first: Usage, last: Usage, *, has_later_events: bool = False) -> Figures:
    seconds = last.at_s - first.at_s
    p50, _ = percentiles_ms(delays_of(service.arrivals, first.at_s, time.time() if has_later_events else last.at_s))
    cores, requests = (last.cpu_s - first.cpu_s) / seconds, (last.requests - first.requests) / seconds
    return dict(zip(_FIGURES, (cores, requests, p50), strict=True))

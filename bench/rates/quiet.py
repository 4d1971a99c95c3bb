"""Measures services whose own topics are quiet, beside the traffic of another topic.

The services of both releases and the plain consumer run at the same time, so they get the same events and see the same
noise. The job is of this release. A case's trials follow each other without a break.
"""

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from statistics import median
from typing import Any

import psutil

from totalorder.bench.harness.deployment import Deployment, deployed
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.latency import delays_of, percentiles_ms
from totalorder.bench.harness.outcome import progress
from totalorder.bench.harness.usage import cpu_seconds, descendants, resident_mb
from totalorder.bench.rates.plan import RatesPlan
from totalorder.bench.rates.services import Service, Usage, check_agreement

PARTITIONS = 4
CASES = ((0, 0), (1, 0), (1, 500), (20, 500), (200, 0))
"""The events per second in a service's two topics, and in another."""
BESIDE = (1, 500)
_KINDS = ("asyncio", "concurrent", "standby", "reader")
_RARE_FACTOR = 3
"""A trial with one event a second is this many times longer, so that its median has enough events."""
_SETTLE_S = 2.0
_RACE_EVENTS, _RACE_RATE = 200, 1_000
"""Events that follow each other closely enough for plain consumers to disagree."""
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


def measure(plan: RatesPlan, flags: Sequence[str]) -> dict[str, list[dict[str, Any]]]:
    """Returns the rows of those of the parts quiet, kinds, group and fifty that the plan has, from one job."""
    progress("Starting a broker and the job for quiet services")
    found = {}
    with deployed(PARTITIONS) as deployment, ExitStack() as stack:
        deployment.start_job(*flags)
        traffic = Traffic(stack, deployment)
        with traffic.flowing((20, 500), plan.warm_up_s):
            progress("Warming up the producers, the broker and the job")

        if "quiet" in plan.parts:
            found["quiet"] = list(compare(deployment, traffic, plan, ("run",), CASES))
        if "kinds" in plan.parts:
            found["kinds"] = list(compare(deployment, traffic, plan, _KINDS, (CASES[0], BESIDE)))
        if "group" in plan.parts:
            found["group"] = list(_compare_group(deployment, traffic, plan))
        if "fifty" in plan.parts:
            found["fifty"] = [_measure_many(deployment, traffic, plan)]
    return {part: [{"partitions": PARTITIONS} | row for row in rows] for part, rows in found.items()}


def compare(
    deployment: Deployment, traffic: Traffic, plan: RatesPlan, kinds: Sequence[str], cases: Sequence[tuple[int, int]]
) -> Iterator[dict[str, Any]]:
    """Yields a row for each case and kind of service."""
    releases = {"this": None} | ({} if plan.against is None else {"other": plan.against})
    with ExitStack() as stack:
        groups = {
            kind: {
                name: Service(stack, deployment, kind, traffic.topics, client=plan.client, release=release)
                for name, release in releases.items()
            }
            for kind in kinds
        }
        plain = Service(stack, deployment, "plain", traffic.topics)
        services = [*(service for group in groups.values() for service in group.values()), plain]
        check_agreement(services, traffic.events)

        for case in cases:
            progress(f"Measuring {case[0]} + {case[1]} events/s")
            trials = _trials(services, traffic, plan, case) if any(case) else _idle_trials(services, traffic, plan)
            for kind, group in groups.items():
                own = {name: trials[service] for name, service in group.items()} | {"plain": trials[plain]}
                yield {"service": kind, "case": f"{case[0]} + {case[1]}"} | row_of(own)


def _compare_group(deployment: Deployment, traffic: Traffic, plan: RatesPlan) -> Iterator[dict[str, Any]]:
    """Yields the rows of a service that commits to a consumer group. "other" is the same service without one."""
    with ExitStack() as stack:
        kinds = {"this": "group", "other": "run", "plain": "plain"}
        services = {
            name: Service(stack, deployment, kind, traffic.topics, client=plan.client) for name, kind in kinds.items()
        }
        check_agreement(services.values(), traffic.events)

        for case in (CASES[-1], CASES[-2]):
            progress(f"Measuring {case[0]} + {case[1]} events/s")
            trials = _trials(services.values(), traffic, plan, case)
            own = {name: trials[service] for name, service in services.items()}
            yield {"service": "group", "case": f"{case[0]} + {case[1]}"} | row_of(own)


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


def row_of(trials: Mapping[str, Sequence[Figures]]) -> dict[str, Any]:
    """Returns the medians of "this", "other" and "plain", and those of the trials' ratios of the first two."""
    row: dict[str, Any] = {"trials": trials}
    for figure in _FIGURES:
        for name, prefix in (("this", ""), ("other", "other_"), ("plain", "plain_")):
            row[prefix + figure] = median(trial[figure] for trial in trials[name]) if name in trials else None
        pairs = zip(trials["this"], trials.get("other", ()), strict=False)
        ratios = [this[figure] / max(other[figure], 1e-9) for this, other in pairs]
        row[f"{figure}_ratio"] = median(ratios) if ratios else None
    return row


def _measure_many(deployment: Deployment, traffic: Traffic, plan: RatesPlan) -> dict[str, Any]:
    """All services read the same two topics, so each event wakes all of them at once."""
    seconds = plan.seconds * max(plan.trials, _RARE_FACTOR)
    with traffic.flowing(BESIDE, seconds / 2):
        alone = _broker_cores(deployment, seconds / 2)

    progress(f"Starting {plan.services} services")
    with ExitStack() as stack:
        services: list[Service] = []
        for _ in range(plan.services):
            services.append(Service(stack, deployment, "run", traffic.topics, client=plan.client))
            services[max(0, len(services) - 8)].usage()  # More at once would only starve the broker and the job.
        everyone = [*services, plain := Service(stack, deployment, "plain", traffic.topics)]
        check_agreement(everyone, traffic.events)

        progress("Measuring them")
        with traffic.flowing(BESIDE, seconds):
            first, broker, last = _usages(everyone), _broker_cores(deployment, seconds), _usages(everyone)
        memory = median(resident_mb(service.pid) for service in services)
        traffic.publish(_RACE_EVENTS, _RACE_RATE)
        check_agreement(everyone, traffic.events)

    p50, p99 = percentiles_ms(*(delays_of(one.arrivals, first[one].at_s, last[one].at_s) for one in services))
    return {
        "services": plan.services,
        "p50_ms": p50,
        "p99_ms": p99,
        "plain_p50_ms": _figures(plain, first[plain], last[plain])["p50_ms"],
        "requests_per_s": median(_figures(one, first[one], last[one])["requests_per_s"] for one in services),
        "cores": sum(_figures(one, first[one], last[one])["cores"] for one in services),
        "resident_mb": memory,
        "broker_cores": broker,
        "broker_alone_cores": alone,
    }


def _broker_cores(deployment: Deployment, seconds: float) -> float:
    """Waits, and returns the broker's use of the CPU meanwhile."""
    assert deployment.broker_pid is not None
    processes = [psutil.Process(deployment.broker_pid), *descendants(deployment.broker_pid)]
    before = sum(map(cpu_seconds, processes))
    time.sleep(seconds)
    return (sum(map(cpu_seconds, processes)) - before) / seconds

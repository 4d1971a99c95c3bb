"""Measures how long a service pauses when a large transaction commits in a topic that it does not read.

Each release has a broker, a job and a service of its own. They take turns, because a second job that reads the same
transaction would lengthen the pause.
"""

import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from totalorder.bench.harness.deployment import deployed
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.load import VALUE_BYTES
from totalorder.bench.harness.outcome import progress
from totalorder.bench.rates.plan import RatesPlan
from totalorder.bench.rates.quiet import PARTITIONS
from totalorder.bench.rates.services import Service
from totalorder.bench.workload import Floats
from totalorder.errors import Error

_RATE, _ENDLESS = 500, 10**9
"""At this rate, the offset sample with the commit nearly always has an event of the service too."""
_TIMEOUT_S = 600.0
_AROUND_S = 1.0


def measure(plan: RatesPlan, flags: Sequence[str]) -> dict[str, Any]:
    """Returns the medians of each release and of the plain consumer beside it, and the releases' ratio."""
    trials = {"this": _trials(plan, flags, None)}
    if plan.against is not None:
        trials["other"] = _trials(plan, flags, plan.against)

    row: dict[str, Any] = {"partitions": PARTITIONS, "events": plan.transaction_events, "trials": trials}
    for release, prefix in (("this", ""), ("other", "other_")):
        for figure in ("pause_s", "plain_pause_s"):
            row[prefix + figure] = median(trial[figure] for trial in trials[release]) if release in trials else None
    return row | {"pause_s_ratio": row["pause_s"] / row["other_pause_s"] if "other" in trials else None}


def _trials(plan: RatesPlan, flags: Sequence[str], release: Path | None) -> list[dict[str, float]]:
    from confluent_kafka import Producer

    progress(f"Starting a broker and the job of {release or 'this release'} for a neighbour's transactions")
    trials = []
    with deployed(PARTITIONS) as deployment, ExitStack() as stack:
        deployment.start_job(*flags, release=release)
        topics, other = deployment.topics[:2], deployment.topics[2]
        service = Service(stack, deployment, "run", topics, client=plan.client, release=release)
        plain = Service(stack, deployment, "plain", topics)
        stack.enter_context(JavaProducer(deployment.servers, batched=False)).start(topics, 1, _RATE, _ENDLESS)
        neighbour = Producer({"bootstrap.servers": deployment.servers, "transactional.id": "neighbour", "log_level": 0})
        neighbour.init_transactions(_TIMEOUT_S)
        service.await_events(max(1, round(_RATE * plan.warm_up_s)))

        for _ in range(plan.trials):
            _fill_transaction(neighbour, other, plan.transaction_events)
            time.sleep(_AROUND_S)
            began = time.time()
            neighbour.commit_transaction(_TIMEOUT_S)
            time.sleep(_AROUND_S)
            deployment.wait_until_stamped()

            end = time.time()
            own, theirs = (_arrivals_through(one, end) for one in (service, plain))
            _check_events(own, theirs, end)
            trials.append({"pause_s": pause_s(own, began, end), "plain_pause_s": pause_s(theirs, began, end)})
            progress("Paused for {pause_s:.2f} s, and a plain consumer for {plain_pause_s:.2f} s".format(**trials[-1]))
    return trials


def _fill_transaction(producer: Any, topic: str, events: int) -> None:
    producer.begin_transaction()
    value = bytes(VALUE_BYTES)
    for number in range(1, events + 1):
        producer.produce(topic, value)
        if not number % 50_000:  # Its queue holds twice as many.
            producer.flush(_TIMEOUT_S)
    producer.flush(_TIMEOUT_S)


def _arrivals_through(service: Service, end: float) -> Floats:
    """Waits until the service has an event that was sent well after `end`."""

    def has_passed() -> bool:
        service.usage()
        return bool((service.arrivals[:, 0] > end + _AROUND_S).any())

    wait_until(has_passed, f"Delivering to {service.name}", _TIMEOUT_S)
    return service.arrivals


def _check_events(own: Floats, plain: Floats, end: float) -> None:
    delivered, consumed = (np.sort(rows[rows[:, 0] <= end, 0]) for rows in (own, plain))
    if not np.array_equal(delivered, consumed):
        raise Error(
            "Events missing or repeated: the service has others than the plain consumer",
            remedy="Please report this as a bug",
        )


def pause_s(arrivals: Floats, began: float, end: float) -> float:
    """Returns the longest time between two deliveries that overlaps the time from `began` to `end`."""
    received = arrivals[:, 1]
    return float(np.diff(received)[(received[1:] >= began) & (received[:-1] <= end)].max())

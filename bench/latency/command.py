"""`totalorder bench latency`: compares `trigger_ms = "auto"` with 0, and restarts the job to alternate between them.

A restart stops the job with SIGTERM and launches it again, with no standby sampler. The pause is the longest gap
between deliveries to either of two live subscribers. The run fails if they disagree or miss an event.

After each restart, a subscriber by stamps warms the job up, is measured and unsubscribes. Then the CPU time of all the
job's processes is counted.
"""

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from statistics import median
from typing import Any

import numpy as np
import psutil

from totalorder import Subscriber
from totalorder.bench.harness.deployment import Deployment, deployed
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.latency import READY_TIMEOUT_S, SENT, Receiver
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, cell, progress
from totalorder.bench.harness.readers import Reading, receive
from totalorder.bench.harness.usage import cpu_seconds, descendants
from totalorder.bench.workload import Floats
from totalorder.errors import Error

_PARTITIONS, _RATE = 4, 50
_ENDLESS = _RATE * 86_400
_FIGURES = {
    "restart": ("Live pause in a restart : time until ready, s", "pause_s", "ready_s"),
    "cpu": ("The job's cores, auto : 0", "cores_auto", "cores_0"),
    "stamps": ("Median latency by stamps, auto : 0, ms", "p50_ms_auto", "p50_ms_0"),
}
"""Each figure's label, and the two measurements that it compares."""


@dataclass(frozen=True, kw_only=True)
class OutagePlan:
    """The size of a run. `phase_s` should be a multiple of the interval of "auto"."""

    trials: int
    warm_up_s: float
    settle_s: float
    phase_s: float


PLANS = {
    Size.SMOKE: OutagePlan(trials=1, warm_up_s=0, settle_s=0, phase_s=1),
    Size.QUICK: OutagePlan(trials=1, warm_up_s=6, settle_s=3, phase_s=9),
    Size.FULL: OutagePlan(trials=5, warm_up_s=6, settle_s=3, phase_s=9),
}


def run(request: Request) -> Outcome:
    """Measures all trials in one domain, while a producer publishes without a pause."""
    progress("Starting a broker and the job")
    with deployed(_PARTITIONS) as deployment, JavaProducer(deployment.servers) as producer:
        producer.start(deployment.topics, deployment.each, _RATE, _ENDLESS)
        trials = _Trials(PLANS[request.size], deployment)
        trials.measure()

    figures = summary(trials.measured)
    return Outcome(data={"outages": figures}, tables=[table(figures)])


class _Service(Receiver):
    """A process that reads all topics."""

    def __init__(self, reading: Reading) -> None:
        super().__init__(receive, reading)

    def rows_through(self, time_s: float) -> Floats:
        """Waits for an event that was sent after `time_s`, and returns all (sent, received) rows."""
        wait_until(lambda: (self.all_of(0, 0)[:, 0] > time_s).any(), "Receiving a new event", READY_TIMEOUT_S)
        return self.all_of(0, 0)


class _Trials:
    """The trials of one run. `measured` has each measurement's values in the order of the trials."""

    def __init__(self, plan: OutagePlan, deployment: Deployment) -> None:
        self._plan, self._deployment = plan, deployment
        self._job = deployment.start_job("--trigger-ms", "auto")
        self.measured: dict[str, list[float]] = defaultdict(list)

    def _note(self, name: str, value: float) -> None:
        self.measured[name].append(value)
        progress(f"{name}: {value:.2f}")

    def measure(self) -> None:
        """Runs the job once with each trigger in each trial."""
        with ExitStack() as stack:
            readings = map(self._deployment.reading, ("plain", "subscriber", "subscriber"))
            plain, *live = (stack.enter_context(_Service(reading)) for reading in readings)
            started_s = time.time()

            for trigger in ("0", "auto") * self._plan.trials:
                self._restart(trigger, live)
                self._note(f"p50_ms_{trigger}", self._latency_by_stamps_ms())
                self._note(f"cores_{trigger}", self._job_cores())

            ended_s = time.time()
            require_complete([each.rows_through(ended_s + 1) for each in (plain, *live)], started_s, ended_s)

    def _restart(self, trigger: str, live: Sequence[_Service]) -> None:
        received = [len(service.rows_through(time.time())) for service in live]
        self._deployment.stop(self._job)

        launched_s = time.time()
        self._job = self._deployment.start_job("--trigger-ms", trigger)
        ready_s = time.time()

        arrivals = [each.rows_through(ready_s)[count - 1 :, 1] for each, count in zip(live, received, strict=True)]
        self._note("pause_s", max(float(np.diff(times).max()) for times in arrivals))
        self._note("ready_s", ready_s - launched_s)

    def _latency_by_stamps_ms(self) -> float:
        reading = self._deployment.reading("stamps-subscriber")
        options = {"start_timeout_s": READY_TIMEOUT_S, "save_interval_s": 1, **reading.options}
        latencies_s: list[float] = []

        with Subscriber(reading.topics, id=reading.id, **options) as subscriber:
            from_s = time.time() + self._plan.warm_up_s

            def is_over() -> bool:
                batch = subscriber.poll_batch(timeout_s=1)
                now_s = time.time()
                sent = [SENT.unpack_from(value)[0] for value in batch.value if value]
                latencies_s.extend(now_s - sent_s for sent_s in sent if sent_s >= from_s)
                subscriber.ack(batch)
                return bool(max(sent, default=0) >= from_s + self._plan.phase_s)

            wait_until(is_over, "Receiving events by stamps", READY_TIMEOUT_S, every_s=0)
            subscriber.unsubscribe(drain=False)
        return 1_000 * median(latencies_s)

    def _job_cores(self) -> float:
        time.sleep(self._plan.settle_s)
        before_s, started_s = self._job_cpu_s(), time.monotonic()
        time.sleep(self._plan.phase_s)
        return (self._job_cpu_s() - before_s) / (time.monotonic() - started_s)

    def _job_cpu_s(self) -> float:
        """Returns the CPU time of all the job's processes, including those that have exited and were waited for."""
        family = [psutil.Process(self._job.pid), *descendants(self._job.pid)]
        return sum(cpu_seconds(process, children=True) for process in family if process.is_running())


def require_complete(received: Sequence[Floats], from_s: float, until_s: float) -> None:
    """Raises Error unless the later receivers have the first one's events of that time, once each and in one order."""
    plain, *live = (rows[(from_s <= rows[:, 0]) & (rows[:, 0] < until_s), 0].tolist() for rows in received)
    if not plain or any(sent != live[0] or sorted(sent) != sorted(plain) for sent in live):
        raise Error("The live subscribers missed, repeated or reordered events", remedy="Please report this as a bug")


def summary(measured: Mapping[str, Sequence[float]]) -> dict[str, dict[str, Any]]:
    """Returns the medians of each figure's measurements, its ratio in each trial, and the median of those."""
    figures = {}
    for name, (_, first, second) in _FIGURES.items():
        if first in measured:
            ratios = [one / other for one, other in zip(measured[first], measured[second], strict=True)]
            medians = {key: median(measured[key]) for key in (first, second)}
            figures[name] = {**medians, "ratio": median(ratios), "ratios": ratios}
    return figures


def table(figures: Mapping[str, Mapping[str, Any]]) -> Table:
    """Formats the summary."""
    rows = []
    for name, found in figures.items():
        label, first, second = _FIGURES[name]
        spread = f"{min(found['ratios']):.2f} to {max(found['ratios']):.2f}"
        rows.append((label, f"{found[first]:.2f} : {found[second]:.2f}", cell(found["ratio"], 2), spread))
    return Table(title=f"Restarts and pace at {_RATE} events/s", columns=("", "medians", "ratio", "range"), rows=rows)

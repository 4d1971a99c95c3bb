"""`totalorder bench latency`: compares live delivery with a plain consumer of the same events.

The job and a standby sampler run as separate processes, as in production. The method and results are in
docs/performance/subscriber.md.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import numpy as np
import psutil

from totalorder.bench.harness.deployment import SPARING_JOB, Deployment, deployed
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.latency import Receiver, arrivals, delays_of, percentiles_ms
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, progress
from totalorder.bench.harness.readers import receive
from totalorder.bench.harness.usage import cpu_seconds, descendants
from totalorder.bench.latency import outages
from totalorder.bench.workload import Floats
from totalorder.errors import Error
from totalorder.kafka.factory import CLIENTS, Client
from totalorder.local.processes import Process
from totalorder.streaming.standby import READY as SAMPLER_READY

_PARTS = ("delivery", *outages.PARTS)
_PARTITIONS = 4
_PLAIN, _LIVE = "plain", ("live-1", "live-2")
_READERS, _READERS_RATE = (1, 6), 500


@dataclass(frozen=True, kw_only=True)
class LatencyPlan:
    """The size of a run. Each case is measured for `phase_s` seconds at each rate, `rounds` times."""

    rates: tuple[int, ...]
    rounds: int
    warm_up_s: float
    phase_s: float
    idle_s: float


PLANS = {
    Size.SMOKE: LatencyPlan(rates=(200,), rounds=1, warm_up_s=1, phase_s=1, idle_s=1),
    Size.QUICK: LatencyPlan(rates=(200, 2_000), rounds=1, warm_up_s=30, phase_s=8, idle_s=10),
    Size.FULL: LatencyPlan(rates=(200, 2_000), rounds=2, warm_up_s=120, phase_s=15, idle_s=30),
}


def run(request: Request) -> Outcome:
    """Runs the parts that `--only` names, or all."""
    parts = request.parts(_PARTS)
    outcomes = [_delivery(request.size)] if "delivery" in parts else []
    if set(parts) & set(outages.PARTS):
        outcomes.append(outages.run(request.size, parts))
    return Outcome(
        data={key: value for each in outcomes for key, value in each.data.items()},
        tables=[table for each in outcomes for table in each.tables],
    )


def _delivery(size: Size) -> Outcome:
    """Measures with the job running, while it is killed and restarted, with the standby alone, and with neither."""
    plan = PLANS[size]
    progress("Starting a broker, the job and a standby sampler")
    with deployed(_PARTITIONS) as deployment, JavaProducer(deployment.servers) as producer:
        data = _Phases(plan, deployment, producer).measured()
    return Outcome(data=data, tables=tables(data))


class _Phases:
    """The phases of one run."""

    def __init__(self, plan: LatencyPlan, deployment: Deployment, producer: JavaProducer) -> None:
        self._plan, self._deployment, self._producer = plan, deployment, producer
        self._delays: dict[tuple[str, int, str], list[Floats]] = {}
        """The latencies by case, rate and kind of receiver."""
        self._cpu: dict[tuple[str, int, str], list[float]] = {}
        """The share of a core that each receiver took in each phase, by the same keys."""
        self._receivers: dict[str, Receiver] = {}
        self._sent = 0

    def measured(self) -> dict[str, Any]:
        """Runs all phases and returns the JSON output."""
        plan = self._plan
        job = self._deployment.start_job()
        sampler = self._deployment.start("sample", SAMPLER_READY)
        for number, client_name in enumerate(CLIENTS[::-1]):
            with self._receiving(len(_LIVE), client=client_name):
                self._publish(plan.rates[-1], plan.warm_up_s if number == 0 else plan.phase_s / 4)
                self._phases(client_name, plan.rates)
        idle = {"job": self._idle(job), "passive_standby": self._idle(sampler)}
        self._deployment.stop(job)
        job = self._deployment.start_job(*SPARING_JOB)
        for count in _READERS:
            self._deployment.wait_until_stamped()  # A new Reader starts after the last stamp.
            with self._receiving(count, "live"):
                self._publish(_READERS_RATE, plan.phase_s)
                self._phases(f"readers_{count}", [_READERS_RATE])
        with self._receiving(len(_LIVE)):
            pause_s, job = self._restart(job)
            self._deployment.stop(job)
            self._phases("standby", plan.rates)
        idle["active_standby"] = self._idle(sampler)
        self._deployment.stop(sampler)
        with self._receiving(0):
            self._phases("nothing", sorted({*plan.rates, _READERS_RATE}))
        return summary(self._delays, self._cpu, idle, pause_s)

    @contextmanager
    def _receiving(self, count: int, way: str = "subscriber", client: Client = "confluent") -> Iterator[None]:
        """Starts a plain consumer, and `count` new live receivers."""
        readings = {f"live-{number + 1}": self._deployment.reading(way, client) for number in range(count)}
        readings = {_PLAIN: self._deployment.reading("plain"), **readings}
        with ExitStack() as stack:
            self._receivers = {name: stack.enter_context(Receiver(receive, one)) for name, one in readings.items()}
            self._sent = 0
            yield

    # --- measurements -------------------------------------------------------------------------------------------------

    def _publish(
        self, rate: int, seconds: float, meanwhile: Callable[[], None] = lambda: None
    ) -> tuple[float, dict[str, Floats]]:
        """Publishes events. Returns the start time, and each receiver's rows so far once all have arrived."""
        started = time.time()
        self._producer.start(self._deployment.topics, self._deployment.each, rate, round(rate * seconds))
        meanwhile()
        self._sent += self._producer.finish().events
        rows = arrivals(self._receivers, self._sent)
        if _LIVE[1] in rows and not np.array_equal(rows[_LIVE[0]][:, 0], rows[_LIVE[1]][:, 0]):
            raise Error("The live subscribers disagree on the order", remedy="Please report this as a bug")
        return started, rows

    def _phases(self, case: str, rates: Sequence[int]) -> None:
        for _ in range(self._plan.rounds):
            for rate in rates:
                before = self._receivers_cpu_s()
                started, rows = self._publish(rate, self._plan.phase_s)
                after = self._receivers_cpu_s()
                delays = {name: delays_of(found, started) for name, found in rows.items()}
                for name, found in delays.items():
                    key = case, rate, name.partition("-")[0]
                    self._delays.setdefault(key, []).append(found)
                    self._cpu.setdefault(key, []).append((after[name] - before[name]) / self._plan.phase_s)
                medians = ", ".join(f"{name} {percentiles_ms(found)[0]:.1f} ms" for name, found in delays.items())
                progress(f"{case}, {rate} events/s: {medians}")

    def _receivers_cpu_s(self) -> dict[str, float]:
        return {name: _cpu_s([psutil.Process(receiver.pid)]) for name, receiver in self._receivers.items()}

    def _restart(self, job: Process) -> tuple[float, Process]:
        """Kills and restarts the job under load. Returns the longest pause of a live subscriber, and the new job."""
        progress("Killing and restarting the job")
        rate, jobs = self._plan.rates[0], []
        self._publish(rate, self._plan.phase_s / 4)

        def restart() -> None:
            time.sleep(2)
            self._deployment.processes.crash(job)
            jobs.append(self._deployment.start_job())

        started, rows = self._publish(rate, 4 + 3 * self._plan.phase_s, restart)
        return max(longest_pause_s(rows[name], started) for name in _LIVE), jobs[0]

    def _idle(self, process: Process) -> float:
        """Returns the share of a core that a process and its children use while no events arrive."""
        time.sleep(min(3.0, self._plan.idle_s))
        family = [psutil.Process(process.pid), *descendants(process.pid)]
        before, started = _cpu_s(family), time.monotonic()
        time.sleep(self._plan.idle_s)
        return (_cpu_s(family) - before) / (time.monotonic() - started)


def _cpu_s(family: Iterable[Any]) -> float:
    return float(sum(cpu_seconds(process) for process in family if process.is_running()))


def longest_pause_s(rows: Floats, started: float) -> float:
    """Returns the longest time between two arrivals, among the (sent, received) rows that were sent since `started`."""
    return float(np.diff(rows[rows[:, 0] >= started, 1]).max(initial=0.0))


# --- results ----------------------------------------------------------------------------------------------------------

_CASES = {
    "confluent": "job, confluent",
    "kafka-python": "job, kafka-python",
    "readers_1": "job every 5 s, one Reader",
    "readers_6": "job every 5 s, six Readers",
    "standby": "standby only, confluent",
    "nothing": "no sampler, no subscribers",
}


def summary(
    delays: Mapping[tuple[str, int, str], Sequence[Floats]],
    cpu: Mapping[tuple[str, int, str], Sequence[float]],
    idle: Mapping[str, float],
    pause_s: float,
) -> dict[str, Any]:
    """Returns the JSON output."""
    cases: dict[str, dict[str, dict[str, float]]] = {}
    for (case, rate, kind), found in delays.items():
        p50, p99 = percentiles_ms(*found)
        figures = cases.setdefault(case, {}).setdefault(str(rate), {})
        figures |= {f"{kind}_p50_ms": p50, f"{kind}_p99_ms": p99, f"{kind}_core_share": fmean(cpu[case, rate, kind])}
    for rates in cases.values():
        for rate_name, figures in rates.items():
            figures["plain_slowdown"] = figures["plain_p50_ms"] / cases["nothing"][rate_name]["plain_p50_ms"]
            if "live_core_share" in figures and figures["plain_core_share"]:
                figures["cpu_ratio"] = figures["live_core_share"] / figures["plain_core_share"]
    return {"cases": cases, "longest_pause_s": pause_s, "idle_core_share": dict(idle)}


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the summary as tables."""
    keys = ("live_p50_ms", "plain_p50_ms", "live_p99_ms", "plain_p99_ms", "plain_slowdown", "cpu_ratio")
    rows = [
        (label, rate, *(f"{figures[key]:.1f}" if key in figures else "" for key in keys))
        for case, label in _CASES.items()
        for rate, figures in data["cases"].get(case, {}).items()
    ]
    idle = [(f"idle CPU, {name.replace('_', ' ')}", f"{share:.1%}") for name, share in data["idle_core_share"].items()]
    return [
        Table(
            title="Latency from publishing to receiving, ms",
            columns=(
                "",
                "events/s",
                "live p50",
                "plain p50",
                "live p99",
                "plain p99",
                "plain : alone",
                "CPU, live : plain",
            ),
            rows=rows,
        ),
        Table(
            title="Failover and idle cost",
            columns=("", ""),
            rows=[("longest live pause while the job restarts", f"{data['longest_pause_s']:.2f} s"), *idle],
        ),
    ]

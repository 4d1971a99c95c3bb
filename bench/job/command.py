"""`totalorder bench job`: compares the sequencer job with Spark queries that only copy the same topics.

The baseline uses Spark's and Kafka's default settings, and the tuned baseline uses the job's settings. All three run in
alternating trials in one Spark session, with the same JVM, file system and local broker.

The baselines copy four topics in four tasks, and the job has one shard in one task. Values are 200 random bytes, and
producers and receivers are separate processes. Throughput excludes the first and the last partial batch. The backlog's
timestamps are spaced as if it were published at 5,000 events/s, so the topics interleave in the order.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from totalorder.bench.harness.batches import (
    PARTS,
    WHOLE,
    Batches,
    BatchTime,
    BatchTimes,
    events_per_s,
    parts_ms,
    stages_and_tasks,
    state_bytes,
    whole_batches,
)
from totalorder.bench.harness.cluster import Cluster, copies_of
from totalorder.bench.harness.latency import Receiver, delays_of, percentiles_ms
from totalorder.bench.harness.load import fill, publish_phase
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, cell, progress
from totalorder.bench.harness.readers import SHORT_FETCH
from totalorder.bench.harness.topics import TOPICS
from totalorder.bench.workload import Floats
from totalorder.errors import Error

KINDS = {"copy": "baseline", "tuned": "tuned baseline", "job": "job"}
"""The compared queries: their JSON keys and printed names."""
LIVE = "live"
"""The job with a live subscriber. Only its latency is measured."""
_PARTS = ("throughput", "latency")
_NAMES = KINDS | {LIVE: "job, live"}
SLOWEST = 200
"""The event rate per second of the headline latency figures."""
BACKLOG_TIMEOUT_S = 400.0
_ARRIVAL_TIMEOUT_S = 60.0


@dataclass(frozen=True, kw_only=True)
class JobPlan:
    """The size of a run.

    A trial publishes for `settle_s` seconds at the first of `rates`, then for `phase_s` seconds at each rate. Round 0
    uses `warm_up_s` instead of `settle_s`. Latency has `rounds` more rounds, and throughput has `backlog_rounds`.
    """

    events: int
    batch: int
    rounds: int
    backlog_rounds: int = 1
    rates: tuple[int, ...]
    warm_up_s: float
    settle_s: float = 0
    phase_s: float


PLANS = {
    Size.SMOKE: JobPlan(events=4_000, batch=1_000, rounds=1, rates=(SLOWEST,), warm_up_s=1, settle_s=1, phase_s=2),
    Size.QUICK: JobPlan(events=200_000, batch=50_000, rounds=1, rates=(SLOWEST,), warm_up_s=15, settle_s=5, phase_s=12),
    Size.FULL: JobPlan(
        events=10**6,
        batch=100_000,
        rounds=2,
        backlog_rounds=5,
        rates=(SLOWEST, 1_000, 5_000),
        warm_up_s=180,
        settle_s=20,
        phase_s=20,
    ),
}


@dataclass
class Measured:
    """The measurements of one kind of query over all rounds. `delays` has the latencies in seconds, by rate."""

    backlog: list[BatchTime] = field(default_factory=list)
    speeds: list[float] = field(default_factory=list)
    """The events per second of each trial on the backlog."""
    small: list[BatchTime] = field(default_factory=list)
    delays: dict[int, list[Floats]] = field(default_factory=dict)
    stages: int = 0
    tasks: int = 0
    state_bytes: int = 0


def run(request: Request) -> Outcome:
    """Measures latency, then throughput. Round 0 of each is discarded, because the JVM takes minutes to warm up."""
    plan, parts = PLANS[request.size], request.parts(_PARTS)
    measured = {kind: Measured() for kind in KINDS}
    live = Measured()
    progress("Starting a broker and Spark")
    with Cluster(TOPICS, max_events_per_batch=plan.batch) as cluster:
        if "throughput" in parts:
            progress(f"Publishing a backlog of {plan.events} events")
            fill(cluster.servers, TOPICS, [None] * plan.events)
        if "latency" in parts:
            _latencies(cluster, plan, measured, live)
        if "throughput" in parts:
            _backlogs(cluster, plan, measured)
    data = summary(measured, live)
    return Outcome(data=data, tables=tables(data))


# --- throughput -------------------------------------------------------------------------------------------------------


def _backlogs(cluster: Cluster, plan: JobPlan, measured: Mapping[str, Measured]) -> None:
    for number in range(plan.backlog_rounds + 1):
        for kind in KINDS:
            settings = cluster.settings(f"backlog-{kind}-{number}")
            if kind == "job":
                cluster.subscribe(settings, [TOPICS])
            with cluster.running(kind, settings) as query:
                batches = BatchTimes(query).until_read(plan.events, BACKLOG_TIMEOUT_S)
            counted = whole_batches(batches)
            if number:
                measured[kind].backlog += counted
                measured[kind].speeds.append(events_per_s(counted))
            progress(f"Backlog, round {number}, {KINDS[kind]}: {events_per_s(counted):,.0f} events/s")


# --- latency ----------------------------------------------------------------------------------------------------------


def _latencies(cluster: Cluster, plan: JobPlan, measured: Mapping[str, Measured], live: Measured) -> None:
    for number in range(plan.rounds + 1):
        for kind in KINDS:
            _latency(cluster, plan, kind, number, measured[kind] if number else Measured())
        if number:
            _latency(cluster, plan, LIVE, number, live)


def _latency(cluster: Cluster, plan: JobPlan, kind: str, number: int, measured: Measured) -> None:
    settings = cluster.settings(f"delay-{kind}-{number}", starting_offsets="latest")
    name, warm_up_s = f"Latency, round {number}, {_NAMES[kind]}", plan.settle_s if number else plan.warm_up_s
    with cluster.running(kind, settings) as query, _receiver(cluster, kind, settings.domain) as receiver:

        def count_tasks() -> None:
            measured.stages, measured.tasks = stages_and_tasks(cluster.spark, query)

        measure_latency(name, cluster.servers, plan, measured, BatchTimes(query), receiver, warm_up_s, count_tasks)
        if kind == "job":
            measured.state_bytes = state_bytes(cluster.folder / settings.domain)


def _receiver(cluster: Cluster, kind: str, domain: str) -> Receiver:
    if kind in ("job", LIVE):
        return cluster.receiver("subscriber" if kind == LIVE else "stamps-subscriber", domain)
    return cluster.receiver("plain", topics=copies_of(TOPICS), kafka=SHORT_FETCH)


def measure_latency(
    name: str,
    servers: str,
    plan: JobPlan,
    measured: Measured,
    batches: Batches,
    receiver: Receiver,
    warm_up_s: float,
    after_first_rate: Callable[[], object] = lambda: None,
) -> None:
    """Publishes a warm-up and a phase at each rate, and adds their latencies to `measured` once all have arrived."""
    progress(f"{name}: warming up for {warm_up_s:g} s at {plan.rates[0]} events/s")
    phases, begins = [(plan.rates[0], warm_up_s), *((rate, plan.phase_s) for rate in plan.rates)], []
    for number, (rate, seconds) in enumerate(phases):
        skipped = len(batches.poll())
        begins.append(time.time())
        publish_phase(servers, TOPICS, rate, seconds, batches.check)
        if number == 1:
            measured.small += batches.poll()[skipped:]
            after_first_rate()
    rows = receiver.all_of(sum(round(rate * seconds) for rate, seconds in phases), _ARRIVAL_TIMEOUT_S)
    for number, (rate, seconds) in enumerate(phases):
        delays, count = delays_of(rows, *begins[number : number + 2]), round(rate * seconds)
        if len(delays) != count:
            raise Error(
                f"{name}: {len(delays)} of {count} events arrived at {rate} events/s",
                remedy=f"It did not catch up in {_ARRIVAL_TIMEOUT_S:g} s. This machine is too slow for that rate",
            )
        if number:
            measured.delays.setdefault(rate, []).append(delays)
            p50, p99 = percentiles_ms(delays)
            progress(f"{name} at {rate} events/s: p50 {p50:.0f} ms, p99 {p99:.0f} ms")


# --- results ----------------------------------------------------------------------------------------------------------


def summary(measured: Mapping[str, Measured], live: Measured) -> dict[str, Any]:
    """Returns the JSON output. Ratios compare the job with the baseline, or with the tuned baseline in `tuned_*`."""
    phases = {
        f"{kind}_{name}": parts_ms(batches)
        for name in ("small", "backlog")
        for kind, each in measured.items()
        if (batches := getattr(each, name))
    }
    return {
        **(_throughput_summary(measured) if measured["job"].backlog else {}),
        **(_latency_summary(measured, live) if measured["job"].delays else {}),
        "phases": phases,
    }


def _throughput_summary(measured: Mapping[str, Measured]) -> dict[str, Any]:
    speeds = {kind: events_per_s(each.backlog) for kind, each in measured.items()}
    return {
        "throughput_ratio": speeds["job"] / speeds["copy"],
        "tuned_throughput_ratio": speeds["job"] / speeds["tuned"],
        **{_key(kind, "events_per_s"): speed for kind, speed in speeds.items()},
        "throughput_trials": {kind: each.speeds for kind, each in measured.items()},
    }


def _latency_summary(measured: Mapping[str, Measured], live: Measured) -> dict[str, Any]:
    rates = {
        str(rate): _compared({kind: percentiles_ms(*each.delays[rate]) for kind, each in measured.items()})
        for rate in measured["job"].delays
    }
    for rate, delays in live.delays.items():
        rates[str(rate)] |= dict(zip(("live_p50_ms", "live_p99_ms"), percentiles_ms(*delays), strict=True))
    return {
        **rates[str(SLOWEST)],
        "rates": rates,
        "plans": {kind: {"stages": each.stages, "tasks": each.tasks} for kind, each in measured.items()},
        "state_bytes": measured["job"].state_bytes,
    }


def _key(kind: str, name: str) -> str:
    return name if kind == "job" else f"{kind}_{name}"


def _compared(found: Mapping[str, tuple[float, float]]) -> dict[str, float]:
    """Returns the figures for one rate, given each kind's median and 99th percentile."""
    figures = {}
    for index, part in enumerate(("p50", "p99")):
        figures[f"{part}_ratio"] = found["job"][index] / found["copy"][index]
        figures[f"tuned_{part}_ratio"] = found["job"][index] / found["tuned"][index]
        figures |= {_key(kind, f"{part}_ms"): both[index] for kind, both in found.items()}
    return figures


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the parts that were measured."""
    compared, found = (*KINDS.values(), "job : baseline", "job : tuned"), []
    if "events_per_s" in data:
        speeds = [f"{data[_key(kind, 'events_per_s')]:,.0f}" for kind in KINDS]
        ratios = [f"{data[key]:.2f}" for key in ("throughput_ratio", "tuned_throughput_ratio")]
        rows = [("events/s", *speeds, *ratios)]
        found.append(Table(title="Backlog of 200-byte events, events/s", columns=("", *compared), rows=rows))
    if "rates" in data:
        found += [
            Table(
                title=f"Latency from publishing to receiving, ms: {title}",
                columns=("events/s", *compared, _NAMES[LIVE]),
                rows=[_delay_row(rate, figures, part) for rate, figures in data["rates"].items()],
            )
            for part, title in (("p50", "median"), ("p99", "99th percentile"))
        ]
    return [*found, _phases_table(data)]


def _phases_table(data: Mapping[str, Any]) -> Table:
    columns = [data["phases"].get(f"{kind}_{name}", {}) for name in ("small", "backlog") for kind in KINDS]
    rows = [[part, *(cell(column.get(part), 0) for column in columns)] for part in (WHOLE, *PARTS, "rest")]
    if plans := data.get("plans"):
        rows += [[what, *(str(plans[kind][what]) for kind in KINDS), "", "", ""] for what in ("stages", "tasks")]
        rows.append(["state bytes written", "0", "0", str(data["state_bytes"]), "", "", ""])
    return Table(
        title=f"Median time per batch, ms: at {SLOWEST} events/s (left three) and on the backlog (right three)",
        columns=("", *KINDS.values(), *KINDS.values()),
        rows=rows,
    )


def _delay_row(rate: str, figures: Mapping[str, float], part: str) -> list[str]:
    delays = [f"{figures[_key(kind, f'{part}_ms')]:.0f}" for kind in KINDS]
    live = f"{figures[f'live_{part}_ms']:.0f}"
    return [rate, *delays, *(f"{figures[f'{name}{part}_ratio']:.2f}" for name in ("", "tuned_")), live]

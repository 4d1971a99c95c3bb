"""`totalorder bench job`: compares the sequencer job with Spark queries that only copy the same topics.

The baseline uses Spark's and Kafka's default settings, and the tuned baseline uses the job's settings. All three run in
alternating trials in one Spark session, with the same JVM, file system and local broker.

The baselines copy four topics in four tasks, and the job takes one cut for each core. Values are 200 random bytes.
Throughput excludes the first and the last partial batch. The backlog's timestamps are spaced as if it were published at
5,000 events/s, so the topics interleave in the order.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, product
from typing import Any

from totalorder.bench.harness.batches import BatchTime, BatchTimes, events_per_s, whole_batches
from totalorder.bench.harness.cluster import Cluster, subscribe
from totalorder.bench.harness.load import fill
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, cell, progress
from totalorder.bench.harness.topics import TOPICS

KINDS = {"copy": "baseline", "tuned": "tuned baseline", "job": "job"}
"""The compared queries: their JSON keys and printed names."""
_TIMEOUT_S = 400.0


@dataclass(frozen=True, kw_only=True)
class JobPlan:
    """The size of a run. Each round has one trial of each query."""

    events: int
    batch: int
    rounds: int


PLANS = {
    Size.SMOKE: JobPlan(events=4_000, batch=1_000, rounds=1),
    Size.QUICK: JobPlan(events=200_000, batch=50_000, rounds=1),
    Size.FULL: JobPlan(events=10**6, batch=100_000, rounds=5),
}

Trials = Mapping[str, Sequence[Sequence[BatchTime]]]
"""The batches of each trial, by kind of query."""


def run(request: Request) -> Outcome:
    """Measures the throughput on a backlog. Round 0 is discarded, because the JVM must warm up."""
    plan = PLANS[request.size]
    trials: dict[str, list[list[BatchTime]]] = {kind: [] for kind in KINDS}
    progress("Starting a broker and Spark")
    with Cluster(TOPICS, max_events_per_batch=plan.batch) as cluster:
        progress(f"Publishing a backlog of {plan.events} events")
        fill(cluster.servers, TOPICS, [None] * plan.events)

        for number, kind in product(range(plan.rounds + 1), KINDS):
            batches = _trial(cluster, plan, kind, number)
            progress(f"Backlog, round {number}, {KINDS[kind]}: {events_per_s(batches):,.0f} events/s")
            if number:
                trials[kind].append(batches)

    data = summary(trials)
    return Outcome(data=data, tables=tables(data))


def _trial(cluster: Cluster, plan: JobPlan, kind: str, number: int) -> list[BatchTime]:
    settings = cluster.settings(f"backlog-{kind}-{number}")
    if kind == "job":
        subscribe(settings, [TOPICS])
    with cluster.running(kind, settings) as query:
        return whole_batches(BatchTimes(query).until_read(plan.events, _TIMEOUT_S))


def summary(trials: Trials) -> dict[str, Any]:
    """Returns the JSON output. Ratios compare the job with the baseline, or with the tuned baseline in `tuned_*`."""
    batches = {kind: list(chain.from_iterable(own)) for kind, own in trials.items()}
    speeds = {kind: events_per_s(own) for kind, own in batches.items()}
    return {
        "throughput_ratio": speeds["job"] / speeds["copy"],
        "tuned_throughput_ratio": speeds["job"] / speeds["tuned"],
        **{_speed_key(kind): speed for kind, speed in speeds.items()},
        "throughput_trials": {kind: list(map(events_per_s, own)) for kind, own in trials.items()},
    }


def _speed_key(kind: str) -> str:
    return "events_per_s" if kind == "job" else f"{kind}_events_per_s"


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the summary."""
    speeds = [cell(data[_speed_key(kind)], 0) for kind in KINDS]
    ratios = [cell(data[key], 2) for key in ("throughput_ratio", "tuned_throughput_ratio")]
    return [
        Table(
            title="Backlog of 200-byte events",
            columns=("", *KINDS.values(), "job : baseline", "job : tuned"),
            rows=[("events/s", *speeds, *ratios)],
        ),
    ]

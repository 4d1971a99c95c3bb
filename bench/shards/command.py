"""`totalorder bench shards`: runs the same events through the job with 1, 2 and 4 shards, on separate executors.

Every shard count must produce the same stamps. Throughput is measured in alternating trials, in which the executors,
the broker and Spark's driver share this machine's cores. The CPU time of a reader and of a shard is also measured in
isolation, and a model uses it to predict the throughput on more cores.

The executors are two single-core processes. The workload has 1,000 keyed topics (shape 0.349) and 500 subscribers of
ten topics each. Every shard decodes, merges and counts all events, and more shards do not reduce that cost. Its Python
part is the CPU time of a shard that owns almost no topics. Its JVM part is that of a whole stateful task, which is
mostly Spark's set-up, so it falls as batches grow.

The model has four CPU times per event: a to count it in every shard (0.57 µs on the two-core machine), b to stamp it in
one of the K shards (3.37), r to read it (1.49) and s to send it to one shard (0.15). Its upper bound is 1/(a + b/K)
events per second. The corrected estimate is fitted to one shard's task time and the time outside it. With C cores and
batches of B events, an event there took 1.83 * (a + b/K + (r + sK)/C) + 467 ms / B.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from statistics import median
from typing import Any

import numpy as np

from totalorder.bench.harness.batches import WHOLE, BatchTime, BatchTimes, events_per_s, whole_batches
from totalorder.bench.harness.cluster import Cluster
from totalorder.bench.harness.load import fill
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, progress
from totalorder.bench.harness.stamps import Stamps, read_stamps
from totalorder.bench.harness.topics import TOPICS
from totalorder.bench.shards.alone import TOPIC_BY, chunks, reading_s, stamping_s, subscribed
from totalorder.bench.shards.model import Costs, carried, fitted
from totalorder.bench.shards.stages import Stages, stage_times
from totalorder.bench.workload import SHAPES, Ints, Workload, topic_name
from totalorder.config import Settings
from totalorder.errors import Error
from totalorder.sequencer.state import State

SHARDS = (1, 2, 4)
CORES = 100
_NOTHING_OWN = 256
"""With this many shards, each owns almost no topics, so its CPU time is the cost of ingesting events."""
_MASTER = "local-cluster[2,1,2048]"
_SUBSCRIBED, _ALONE_BATCHES = 10, 4
_TIMEOUT_S = 300.0
_LOCAL = {"spark.driver.host": "127.0.0.1", "spark.driver.bindAddress": "127.0.0.1"}
_SETTINGS: dict[str, Any] = {"master": _MASTER, "topic_by": TOPIC_BY, "spark": _LOCAL}


@dataclass(frozen=True, kw_only=True)
class ShardsPlan:
    """The size of a run: `turns` trials, each with a backlog of `events` events. `batch` is the limit per shard."""

    events: int
    turns: int
    batch: int
    topics: int
    subscribers: int

    @property
    def workload(self) -> Workload:
        return Workload(topics=self.topics, shape=SHAPES[0])

    @cached_property
    def names(self) -> list[str]:
        """All pub/sub topics."""
        return [topic_name(topic) for topic in range(self.topics)]

    def subscriptions(self) -> list[list[str]]:
        """Returns the topics of each subscriber."""
        names, rows = self.names, self.workload.subscriptions(self.subscribers, _SUBSCRIBED).tolist()
        return [[names[topic] for topic in row] for row in rows]

    def drawn(self) -> list[Ints]:
        """Returns the topics of each trial's events."""
        return list(np.split(self.workload.events(self.events * self.turns), self.turns))


PLANS = {
    Size.SMOKE: ShardsPlan(events=6_000, turns=1, batch=500, topics=20, subscribers=5),
    Size.QUICK: ShardsPlan(events=300_000, turns=2, batch=25_000, topics=200, subscribers=100),
    Size.FULL: ShardsPlan(events=1_200_000, turns=2, batch=100_000, topics=1_000, subscribers=500),
}


@dataclass(frozen=True, kw_only=True)
class TaskCosts:
    """Task times of the full batches.

    Attributes:
        reading_s: Seconds per event of all reading tasks together. It is 0 with one shard, whose stateful task reads.
        stateful_s: Seconds per event of the slowest stateful task.
        java_reading_s: The CPU seconds per event of the reading tasks' JVM threads.
        java_stateful_s: The highest CPU seconds per event of a stateful task's JVM thread.
        around_s: Seconds per batch during which none of its tasks ran.
    """

    reading_s: float
    stateful_s: float
    java_reading_s: float
    java_stateful_s: float
    around_s: float


@dataclass(frozen=True, kw_only=True)
class ShardRun:
    """The results for one shard count. `stamping_s` is the engine's CPU time per event in the slowest shard."""

    events_per_s: float
    tasks: TaskCosts
    stamping_s: float
    stamps: Stamps


@dataclass(frozen=True, kw_only=True)
class Alone:
    """CPU seconds per event in isolation: for reading in Python, and for a shard that owns almost no topics."""

    reading_s: float
    intake_s: float


def run(request: Request) -> Outcome:
    """Subscribes in one domain per shard count, then runs every domain over each backlog."""
    plan = PLANS[request.size]
    drawn = plan.drawn()
    progress(f"Starting a broker and Spark with two executors ({_MASTER})")
    with Cluster(TOPICS, **_SETTINGS) as cluster:
        domains = {shards: cluster.settings(f"shards-{shards}", **_limits(plan, shards)) for shards in SHARDS}
        for shards, settings in domains.items():
            progress(f"Subscribing, {shards} shards")
            cluster.subscribe(settings, plan.subscriptions())
            with cluster.sequencing(settings) as query:
                BatchTimes(query).until_read(plan.subscribers, _TIMEOUT_S)
        trials: dict[int, list[BacklogTrial]] = {shards: [] for shards in SHARDS}
        for trial, topics in enumerate(drawn, 1):
            progress(f"Publishing a backlog of {plan.events} events ({trial} of {plan.turns})")
            # If timestamps went back, the order of a backlog would depend on where its batches end.
            later = (plan.turns - trial) * plan.events
            fill(cluster.servers, TOPICS, [plan.names[topic] for topic in topics.tolist()], later)
            for shards, settings in domains.items():
                trials[shards].append(_trial(cluster, settings, plan))
                progress(f"{shards} shards: {events_per_s(trials[shards][-1].whole):,.0f} events/s")
        progress("Measuring reading and stamping in isolation")
        alone, some = _alone(cluster.servers, plan, drawn[0]), drawn[0][: _ALONE_BATCHES * plan.batch]
        runs = {shards: _run(trials[shards], settings, plan, some) for shards, settings in domains.items()}
    data = summary(runs, alone)
    return Outcome(data=data, tables=tables(data))


def _limits(plan: ShardsPlan, shards: int) -> dict[str, int]:
    is_default = plan.batch == Settings.model_fields["max_events_per_batch"].default
    return {"shards": shards} | ({} if is_default else {"max_events_per_batch": plan.batch * shards})


# --- measuring --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class BacklogTrial:
    """The batches of one backlog, with the tasks of each."""

    batches: Sequence[BatchTime]
    stages: Sequence[Stages]

    @property
    def whole(self) -> list[BatchTime]:
        """See `whole_batches`."""
        return whole_batches(self.batches)

    @property
    def whole_with_stages(self) -> list[tuple[BatchTime, Stages]]:
        """The full batches with their tasks."""
        whole = {id(batch) for batch in self.whole}
        return [each for each in zip(self.batches, self.stages, strict=True) if id(each[0]) in whole]


def _trial(cluster: Cluster, settings: Settings, plan: ShardsPlan) -> BacklogTrial:
    with cluster.sequencing(settings) as query:
        batches = BatchTimes(query).until_read(plan.events, _TIMEOUT_S)
        return BacklogTrial(batches=batches, stages=stage_times(cluster.spark, query))


def _run(trials: Sequence[BacklogTrial], settings: Settings, plan: ShardsPlan, drawn: Ints) -> ShardRun:
    packed = list(chunks(plan.names, drawn, plan.batch, TOPICS))
    stamping = [
        stamping_s(_state(plan, settings.shards, shard, settings.stamps_partitions), packed)
        for shard in range(settings.shards)
    ]
    return ShardRun(
        events_per_s=events_per_s([batch for trial in trials for batch in trial.whole]),
        tasks=task_costs(trials),
        stamping_s=max(stamping),
        stamps=read_stamps(settings),
    )


def _alone(servers: str, plan: ShardsPlan, drawn: Ints) -> Alone:
    state = _state(plan, _NOTHING_OWN, 0, _NOTHING_OWN)
    return Alone(
        reading_s=reading_s(servers, TOPICS, events=_ALONE_BATCHES * plan.batch, size=plan.batch),
        intake_s=stamping_s(state, list(chunks(plan.names, drawn, plan.batch * max(SHARDS), TOPICS))),
    )


def _state(plan: ShardsPlan, shards: int, shard: int, stamps_partitions: int) -> State:
    return subscribed(plan.subscriptions(), shards=shards, shard=shard, stamps_partitions=stamps_partitions)


def task_costs(trials: Sequence[BacklogTrial]) -> TaskCosts:
    """Computes the task costs. In a batch with a single stage, the stateful task also reads."""
    found = [each for trial in trials for each in trial.whole_with_stages]
    rows = sum(batch.rows for batch, _ in found)
    reading = [task for _, stages in found if len(stages) > 1 for task in stages[0]]
    return TaskCosts(
        reading_s=sum(task.ms for task in reading) / rows / 1_000,
        stateful_s=sum(max(task.ms for task in stages[-1]) for _, stages in found) / rows / 1_000,
        java_reading_s=sum(task.java_ms for task in reading) / rows / 1_000,
        java_stateful_s=sum(max(task.java_ms for task in stages[-1]) for _, stages in found) / rows / 1_000,
        around_s=median(
            batch.ms[WHOLE] - sum(max(task.ms for task in stage) for stage in stages) for batch, stages in found
        )
        / 1_000,
    )


# --- results ----------------------------------------------------------------------------------------------------------


def summary(runs: Mapping[int, ShardRun], alone: Alone) -> dict[str, Any]:
    """Returns the JSON output. Raises Error if two shard counts gave an event different stamps."""
    least, *others = runs
    for shards in others:
        if not runs[shards].stamps.equals(runs[least].stamps):
            raise Error(
                f"Stamps differ between shard counts: {shards} and {least}",
                remedy="This is a bug in totalorder. Please report it with the software versions on this machine",
            )
    stamps = runs[least].stamps
    return {
        "identical": True,
        "events": len(stamps.g),
        "entries": len(stamps.entry_g),
        "shards": {str(shards): _figures(run, runs[least]) for shards, run in runs.items()},
        "model": _model(runs, alone),
    }


def _model(runs: Mapping[int, ShardRun], alone: Alone) -> dict[str, Any]:
    """Predicts the throughput on more cores from CPU times. With one shard, the task's JVM time includes reading."""
    several = {shards: run.tasks for shards, run in runs.items() if run.tasks.reading_s}
    shipping = fitted({shards: tasks.java_reading_s for shards, tasks in several.items()})
    reading = Costs(each=alone.reading_s + shipping.each, share=shipping.share)
    java_s = min(tasks.java_stateful_s for tasks in several.values())
    share_s = runs[1].stamping_s - alone.intake_s
    best, speed = carried(CORES, reading, Costs(each=java_s + alone.intake_s, share=share_s))
    return {
        "reading_us": _us(reading),
        "java_us": 1e6 * java_s,
        "intake_us": 1e6 * (java_s + alone.intake_s),
        "engine_us": {"intake": 1e6 * alone.intake_s, "share": 1e6 * share_s},
        "cores": CORES,
        "shards": best,
        "events_per_s": speed,
        "engine_events_per_s": 1 / (alone.intake_s + share_s / CORES),
    }


def _figures(run: ShardRun, one: ShardRun) -> dict[str, float]:
    return {
        "events_per_s": run.events_per_s,
        "speedup": run.events_per_s / one.events_per_s,
        "stamping_us": 1e6 * run.stamping_s,
        "stamping_speedup": one.stamping_s / run.stamping_s,
        "stateful_us": 1e6 * run.tasks.stateful_s,
        "java_stateful_us": 1e6 * run.tasks.java_stateful_s,
        "reading_us": 1e6 * run.tasks.reading_s,
        "java_reading_us": 1e6 * run.tasks.java_reading_s,
        "around_ms": 1e3 * run.tasks.around_s,
    }


def _us(costs: Costs) -> dict[str, float]:
    return {name: 1e6 * value for name, value in vars(costs).items()}


_COLUMNS = {
    "events_per_s": "events/s",
    "speedup": "ratio",
    "stamping_us": "engine",
    "stamping_speedup": "ratio",
    "stateful_us": "state task",
    "java_stateful_us": "JVM CPU",
    "reading_us": "reading",
    "java_reading_us": "JVM CPU",
    "around_ms": "overhead, ms/batch",
}


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the summary as tables."""
    model = data["model"]
    return [
        Table(
            title=f"All shard counts gave the same {data['events']:,} stamps; times in microseconds per event",
            columns=("shards", *_COLUMNS.values()),
            rows=[
                [shards, *(f"{run[name]:,.{0 if name == 'events_per_s' else 2}f}" for name in _COLUMNS)]
                for shards, run in data["shards"].items()
            ],
        ),
        Table(
            title=f"Upper bound on {CORES} cores. Every shard pays for every event: "
            f"{model['engine_us']['intake']:.3f} µs in Python and {model['java_us']:.2f} µs in the JVM",
            columns=("", "shards", "reading cores", "events/s"),
            rows=[
                ["the job", str(model["shards"]), str(CORES - model["shards"]), f"{model['events_per_s']:,.0f}"],
                ["the engine alone", str(CORES), "", f"{model['engine_events_per_s']:,.0f}"],
            ],
        ),
    ]

"""`totalorder bench shards`: runs the same events through the job with 1, 2 and 4 shards, on separate executors.

Every shard count must produce the same stamps. Throughput is measured in alternating trials, in which the executors,
the broker and Spark's driver share this machine's cores.

The executors are two single-core processes. The workload has 1,000 keyed topics (shape 0.349) and 500 subscribers of
ten topics each.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from totalorder.bench.harness.batches import BatchTime, BatchTimes, events_per_s, whole_batches
from totalorder.bench.harness.cluster import Cluster
from totalorder.bench.harness.load import fill
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, cell, progress
from totalorder.bench.harness.stamps import Stamps, read_stamps
from totalorder.bench.harness.topics import TOPICS
from totalorder.bench.workload import SHAPES, Ints, Workload, topic_name
from totalorder.config import Settings
from totalorder.errors import Error

SHARDS = (1, 2, 4)
_MASTER = "local-cluster[2,1,2048]"
_SUBSCRIBED = 10
_TIMEOUT_S = 300.0
_LOCAL = {"spark.driver.host": "127.0.0.1", "spark.driver.bindAddress": "127.0.0.1"}
_SETTINGS: dict[str, Any] = {"master": _MASTER, "topic_by": "key", "spark": _LOCAL}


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
class ShardRun:
    """The results for one shard count."""

    events_per_s: float
    stamps: Stamps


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
        batches: dict[int, list[BatchTime]] = {shards: [] for shards in SHARDS}
        for trial, topics in enumerate(drawn, 1):
            progress(f"Publishing a backlog of {plan.events} events ({trial} of {plan.turns})")
            # If timestamps went back, the order of a backlog would depend on where its batches end.
            later = (plan.turns - trial) * plan.events
            fill(cluster.servers, TOPICS, [plan.names[topic] for topic in topics.tolist()], later)
            for shards, settings in domains.items():
                with cluster.sequencing(settings) as query:
                    whole = whole_batches(BatchTimes(query).until_read(plan.events, _TIMEOUT_S))
                batches[shards] += whole
                progress(f"{shards} shards: {events_per_s(whole):,.0f} events/s")
        runs = {
            shards: ShardRun(events_per_s=events_per_s(batches[shards]), stamps=read_stamps(settings))
            for shards, settings in domains.items()
        }
    data = summary(runs)
    return Outcome(data=data, tables=[table(data)])


def _limits(plan: ShardsPlan, shards: int) -> dict[str, int]:
    is_default = plan.batch == Settings.model_fields["max_events_per_batch"].default
    return {"shards": shards} | ({} if is_default else {"max_events_per_batch": plan.batch * shards})


def summary(runs: Mapping[int, ShardRun]) -> dict[str, Any]:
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
        "shards": {
            str(shards): {"events_per_s": run.events_per_s, "speedup": run.events_per_s / runs[least].events_per_s}
            for shards, run in runs.items()
        },
    }


def table(data: Mapping[str, Any]) -> Table:
    """Formats the summary."""
    return Table(
        title=f"All shard counts gave the same {data['events']:,} stamps",
        columns=("shards", "events/s", "ratio"),
        rows=[
            (shards, cell(run["events_per_s"], 0), cell(run["speedup"], 2)) for shards, run in data["shards"].items()
        ],
    )

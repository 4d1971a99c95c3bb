"""The events and subscriptions of the two workloads. They share one backlog, in one Kafka topic."""

import math
from dataclasses import dataclass
from typing import Any

from totalorder.bench.harness.load import fill_now
from totalorder.bench.harness.outcome import Size, progress
from totalorder.bench.workload import SHAPES, Workload, topic_name

TOPIC, PARTITIONS = "events", 4
WORKLOADS = {"paper": "the paper's workload", "single": "a single topic"}
_SUBSCRIBED = 10


@dataclass(frozen=True, kw_only=True)
class ScalePlan:
    """The size of a run.

    Attributes:
        ks: The numbers of tasks.
        cuts: The events for each task: of the sequencer on each workload, and of the lineage job.
        triggers: The measured triggers at the largest k. A smaller k gets more, because they are shorter.
        topics: The number of topics in the paper's workload.
        subscribers: The number of its subscribers, who have ten topics each.
        trials: The trials of each installation in a comparison of two.
    """

    ks: tuple[int, ...]
    cuts: dict[str, int]
    triggers: int
    topics: int = 1_000
    subscribers: int = 10_000
    trials: int = 1

    @property
    def workload(self) -> Workload:
        return Workload(topics=self.topics, shape=SHAPES[0])

    @property
    def first_cut(self) -> int:
        """The size of a cut before it grows."""
        return min(100_000, self.cuts["paper"])

    def triggers_at(self, k: int) -> int:
        """Returns the number of measured triggers."""
        return round(self.triggers * math.sqrt(min(16, max(self.ks)) / min(16, k)))

    def events(self, workload: str, k: int) -> int:
        """Returns the size of a domain's backlog, including its first trigger."""
        return (1 + self.triggers_at(k)) * k * self.cuts[workload]

    def subscriptions(self, workload: str) -> list[list[str]]:
        """Returns the topics of each subscriber."""
        if workload == "single":
            return [[TOPIC]]
        return [list(map(topic_name, row)) for row in self.workload.subscriptions(self.subscribers, _SUBSCRIBED)]

    def settings(self, workload: str) -> dict[str, Any]:
        """Returns the sequencer's settings for a workload."""
        return {"topic_by": "key" if workload == "paper" else "topic", "max_events_per_batch": self.cuts[workload]}

    def publish(self, servers: str, events: int) -> None:
        """Writes the backlog. Subscribe first, so that the requests precede all events."""
        progress(f"Publishing a backlog of {events:,} events")
        fill_now(servers, TOPIC, PARTITIONS, self.workload, events)


_CUTS = {"paper": 300_000, "single": 1_000_000, "lineage": 500_000}
"""The sizes that the jobs' tasks have in a large backlog by default."""
PLANS = {
    Size.SMOKE: ScalePlan(ks=(1, 4, 8), cuts=dict.fromkeys(_CUTS, 2_000), triggers=1, topics=20, subscribers=5),
    Size.QUICK: ScalePlan(ks=(1, 4, 16), cuts=_CUTS, triggers=1),
    Size.FULL: ScalePlan(ks=(1, 4, 16), cuts=_CUTS, triggers=3, trials=2),
}

"""Runs the sequencer at each k, in a domain of its own, on the end of one backlog."""

import json
from collections import Counter
from collections.abc import Sequence

from totalorder.bench.harness.cluster import Cluster, subscribe
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.outcome import progress
from totalorder.bench.scale.account import Run, Trigger, account, warm_triggers
from totalorder.bench.scale.backlog import PARTITIONS, TOPIC, WORKLOADS, ScalePlan
from totalorder.bench.scale.meter import Meter
from totalorder.config import Settings
from totalorder.streaming.runner import Sequencer

_TIMEOUT_S = 3_600.0


def measure(plan: ScalePlan, workloads: Sequence[str]) -> dict[str, list[Run]]:
    """Returns the runs of each workload. All share one JVM, which discarded runs warm up."""
    total = max(plan.events(workload, k) for workload in workloads for k in plan.ks)
    found: dict[str, list[Run]] = {workload: [] for workload in workloads}
    progress("Starting a broker and Spark")
    with Meter() as meter, Cluster([TOPIC], partitions=PARTITIONS, master="local[2]", spark=meter.conf) as cluster:

        def domain(name: str, workload: str, events: int, **more: object) -> Settings:
            starts = {TOPIC: dict.fromkeys(range(PARTITIONS), (total - events) // PARTITIONS)}
            settings = cluster.settings(name, starting_offsets=json.dumps(starts), **plan.settings(workload) | more)
            subscribe(settings, plan.subscriptions(workload))
            return settings

        few = min(total, 4 * plan.first_cut)
        warm_up = domain("warm-up", "single", few, max_events_per_batch=max(1_000, few // 100))
        whole = domain("page-cache", "single", total)
        domains = {(one, k): domain(f"{one}-{k}", one, plan.events(one, k)) for one in workloads for k in plan.ks}
        plan.publish(cluster.servers, total)

        progress("Warming up")
        _run(meter, cluster, warm_up, min(4, max(plan.ks)), few)
        # Reading from a cold page cache can double a task's CPU time, which only the first measured run would pay.
        _run(meter, cluster, whole, min(4, max(plan.ks)), total)
        for (workload, k), settings in reversed(domains.items()):
            run = _run(meter, cluster, settings, k, plan.events(workload, k))
            progress(
                f"Sequencer, {WORKLOADS[workload]}, k = {k}: work {run['work_s']:.2f} s, span {run['span_s']:.2f} s"
            )
            found[workload].insert(0, run)
    return found


def _run(meter: Meter, cluster: Cluster, settings: Settings, k: int, backlog: int) -> Run:
    events = Counter[int]()
    sequencer = Sequencer(settings, spark=cluster.spark)
    sequencer.on_batch.append(lambda batch: events.update({batch.planned: batch.figures["events"]}))
    with meter.recording(cluster.spark, k) as recording, sequencer:
        what = f"Stamping {backlog:,} events"
        wait_until(lambda: sequencer.processed.events >= backlog, what, _TIMEOUT_S, check=lambda: sequencer.wait(0))

    times = recording.triggers
    triggers = [Trigger(start_s=times[at][0], end_s=times[at][1], events=events[at]) for at in sorted(+events)]
    return {"k": k} | account(warm_triggers(triggers), recording.tasks, recording.samples)

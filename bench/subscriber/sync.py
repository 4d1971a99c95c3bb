"""Compares `sync()` of a live Subscriber with live delivery and with a bare ListOffsets request."""

from totalorder.bench.harness.cluster import Cluster
from totalorder.bench.harness.outcome import Outcome, Size, Table, progress
from totalorder.bench.harness.worker import Task
from totalorder.bench.subscriber.sync_trials import measure

TOPICS = ("s0", "s1", "s2", "s3")
_TIMEOUT_S = 600.0


def run(cluster: Cluster, size: Size) -> Outcome:
    """Runs a job for the topics, and measures in a process of its own."""
    progress("Measuring sync()")
    with (
        cluster.sequencing(cluster.settings("sync", topics=TOPICS)),
        Task(measure, cluster.servers, TOPICS, "sync", size.pick(smoke=3, quick=150, full=400)) as worker,
    ):
        ms = worker.receive("Measuring sync()", _TIMEOUT_S)
    ratios = {"after_write": ms["sync_after_write"] / ms["live"], "idle": ms["sync_idle"] / ms["list_offsets"]}
    rows = [
        (label, f"{ms[f'sync_{name}']:.2f}", f"{ms[baseline]:.2f}", f"{ratios[name]:.2f}")
        for label, name, baseline in (
            ("a write and sync(), against live delivery", "after_write", "live"),
            ("sync() with nothing new, against one ListOffsets", "idle", "list_offsets"),
        )
    ]
    table = Table(title="Live sync(), medians", columns=("figure", "ms", "baseline, ms", "ratio"), rows=rows)
    return Outcome(data={"sync": {"median_ms": ms, "ratios": ratios}}, tables=[table])

"""Runs the lineage job at each k. Its events are those of `bench lineage`: four topics and one subscriber."""

import shutil
import sys
from itertools import pairwise
from operator import itemgetter
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from totalorder.bench.harness.cluster import log_only_warnings
from totalorder.bench.harness.deployment import DOMAIN, Deployment, deployed
from totalorder.bench.harness.outcome import progress
from totalorder.bench.lineage.command import order, subscribe
from totalorder.bench.scale.account import Run, Trigger, account
from totalorder.bench.scale.against import output_of
from totalorder.bench.scale.backlog import ScalePlan
from totalorder.bench.scale.meter import Meter
from totalorder.errors import Error
from totalorder.sinks.runner import SPARK, Lineage
from totalorder.sinks.session import end_session, start_delta_session
from totalorder.sinks.settings import LineageSettings

_PARTITIONS, _TIMEOUT_S = 8, 600.0


def measure(plan: ScalePlan) -> dict[str, Any]:
    """Returns a run for each k, and one at the largest k with a quarter of the events.

    All record the end of one backlog, in one JVM. Of a run's repeats, the one with the median serial time counts.
    """
    cut, most = plan.cuts["lineage"], max(plan.ks)
    sizes = [*((k, k * cut) for k in plan.ks), (most, most * cut // 4)]
    runs: dict[tuple[int, int], list[Run]] = {size: [] for size in sizes}
    progress("Starting a broker, the sequencer and Spark")
    log_only_warnings()
    with Meter() as meter, deployed(_PARTITIONS) as deployment:
        subscribe(deployment)
        folder = deployment.processes.folder
        spark = start_delta_session("lineage", SPARK | meter.conf, root=str(folder))
        try:
            # Recording the backlog in parts warms the JVM, and leaves tables that lack each size's events.
            lacking = sorted({events for _, events in sizes}, reverse=True)
            for before, after in pairwise([lacking[0] + cut, *lacking, 0]):
                order(deployment, before - after)
                _run(meter, spark, deployment, folder / "tables", 2, before - after)
                shutil.copytree(folder / "tables", folder / f"lacking-{after}")

            for number, (k, events) in enumerate(sizes * plan.triggers):
                root = shutil.copytree(folder / f"lacking-{events}", folder / f"run-{number}")
                runs[k, events].append(run := _run(meter, spark, deployment, root, k, events))
                progress(f"Lineage, k = {k}, {events:,} events: serial {run['serial_s']:.2f} s")
        finally:
            end_session(spark)

    *whole, quarter = (sorted(repeats, key=itemgetter("serial_s"))[len(repeats) // 2] for repeats in runs.values())
    return {"lineage": whole, "lineage_quarter": quarter}


def _run(meter: Meter, spark: SparkSession, deployment: Deployment, root: Path, k: int, events: int) -> Run:
    settings = LineageSettings(domain=DOMAIN, bootstrap_servers=deployment.servers, tables=str(root))
    with meter.recording(spark, k) as recording, Lineage(settings, until_caught_up=True, spark=spark) as lineage:
        if not lineage.wait(_TIMEOUT_S * k) or not lineage.written.events == lineage.written.deliveries == events:
            raise Error(f"The lineage job has not recorded {events:,} events: {lineage.written}")

    starts, ends = zip(*recording.triggers.values(), strict=True)
    whole = Trigger(start_s=min(starts), end_s=max(ends), events=events)
    return {"k": k} | account([whole], recording.tasks, recording.samples)


def largest_audit_share(events: int, k: int) -> float:
    """Returns the largest share of the rows in any audit's task, with one topic and one subscriber."""
    progress(f"Recording and auditing {events:,} events")
    with deployed(1) as deployment:
        subscribe(deployment)
        order(deployment, events)

        root = str(deployment.processes.folder / "tables")
        lineage = deployment.launch("lineage", "--tables", root, "--until-caught-up")
        deployment.processes.dismiss([lineage], timeout_s=_TIMEOUT_S)
        lines = output_of(sys.executable, "-m", "totalorder.bench.lineage.audit_shares", root, str(k)).splitlines()
    # The first read of the files is reported in parentheses. It is no audit, and follows the tables' row groups.
    return max(float(share) for share, name in (line.split(maxsplit=1) for line in lines) if not name.startswith("("))

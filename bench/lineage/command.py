"""`totalorder bench lineage`: the commands `lineage` and `audit`, compared with ordering the same backlog.

One domain with one subscriber gets three backlogs: a small one, a large one and another small one. Each is ordered,
delivered, recorded and audited incrementally. Every command has its default settings, and its time includes its start.

The part `steady` runs only on request, and has its own module.
"""

import json
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass
from typing import Any

from totalorder.bench.harness.deployment import DOMAIN, Deployment, deployed
from totalorder.bench.harness.outcome import Outcome, Request, Table, progress
from totalorder.bench.lineage import backlog, steady
from totalorder.bench.lineage.usage import CommandUsage
from totalorder.config import make_settings
from totalorder.errors import SettingsError
from totalorder.jobs.spark.process_io import configure_logging
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.sinks.runner import SPARK
from totalorder.sinks.session import end_session, start_delta_session
from totalorder.sinks.settings import load_lineage_settings

CORES = 100
PARTS = ("backlogs", "steady")


@dataclass(frozen=True, kw_only=True)
class Backlog:
    """The measurements of one backlog.

    Attributes:
        order_s: From the start of `totalorder sequence` until the subscriber has acknowledged every event.
        lineage_s: `totalorder lineage --until-caught-up`. The next three fields are its `CommandUsage`.
        incremental_s: `totalorder audit --incremental`.
    """

    events: int
    order_s: float
    lineage_s: float
    driver_cpu_s: float
    executors_cpu_s: float
    driver_mb: float
    incremental_s: float


def run(request: Request) -> Outcome:
    """Runs the parts that `--only` names, or `backlogs`."""
    parts = request.parts(PARTS) if request.flags.get("only") else ["backlogs"]
    config = request.flags.get("config")
    if config is not None:
        if "steady" not in parts:
            raise SettingsError("--config applies only to the part steady", remedy="Add --only steady")
        load_lineage_settings(config, {"tables": "unused"})

    data: dict[str, Any] = {}
    shown: list[Table] = []
    events = request.size.pick(smoke=2_000, quick=1_000_000, full=2_000_000)
    if "backlogs" in parts:
        data |= _measure_backlogs(events)
        shown += tables(data)
    if "steady" in parts:
        data["steady"] = steady.measure(config, request.size.pick(smoke=10, quick=300, full=1_800))
        shown.append(steady.table(data["steady"]))
    return Outcome(data=data, tables=shown)


def _measure_backlogs(large: int) -> dict[str, Any]:
    """Measures the three backlogs, and then a full audit."""
    backlogs = []
    progress("Starting a broker and the job")
    with deployed(backlog.PARTITIONS) as deployment:
        backlog.subscribe(deployment)
        for events in (large // 10, large, large // 10):
            progress(f"Ordering, recording and auditing a backlog of {events:,} events")
            begins = _ends(deployment)
            backlogs.append(_backlog(deployment, events))
            progress(", ".join(f"{name} {value:,.1f}" for name, value in asdict(backlogs[-1]).items()))
            if events == large:
                copy_s = _copy(deployment, begins)
        backlog.check_rows(deployment.processes.folder / "tables", sum(one.events for one in backlogs))
        return summary(backlogs, copy_s=copy_s, audit_s=_timed(deployment, "audit").seconds)


def _backlog(deployment: Deployment, events: int) -> Backlog:
    order_s = backlog.order(deployment, events)
    lineage = _timed(deployment, *backlog.catch_up_words(deployment))
    return Backlog(
        events=events,
        order_s=order_s,
        lineage_s=lineage.seconds,
        driver_cpu_s=lineage.driver_cpu_s,
        executors_cpu_s=lineage.executors_cpu_s,
        driver_mb=lineage.driver_mb,
        incremental_s=_timed(deployment, "audit", "--incremental").seconds,
    )


def _timed(deployment: Deployment, *words: str) -> CommandUsage:
    return CommandUsage(*words, "--tables", str(deployment.processes.folder / "tables"))


def _ends(deployment: Deployment) -> dict[str, Mapping[int, int]]:
    """Returns the end offsets of the topics that the lineage job reads."""
    settings = make_settings(
        domain=DOMAIN, bootstrap_servers=deployment.servers, topics=deployment.topics, checkpoint_dir="none"
    )
    own = settings.own_topics
    with closing(TopicAdmin(settings)) as admin:
        facts = admin.facts((*deployment.topics, own.cuts, own.stamps, own.grants, own.receipts))
    return {topic: dict(found.latest) for topic, found in facts.items()}


def _copy(deployment: Deployment, begins: Mapping[str, Mapping[int, int]]) -> float:
    """Returns the time to start Spark and copy these topics from these offsets into one Delta table."""
    options = {
        "kafka.bootstrap.servers": deployment.servers,
        "subscribe": ",".join(begins),
        "startingOffsets": json.dumps(begins),
    }
    configure_logging("console")
    began = time.monotonic()
    spark = start_delta_session("copy", SPARK)
    try:
        records = spark.read.format("kafka").options(**options).load()
        records.write.format("delta").save(str(deployment.processes.folder / "copy"))
    finally:
        end_session(spark)
    return time.monotonic() - began


def summary(backlogs: Sequence[Backlog], *, copy_s: float, audit_s: float) -> dict[str, Any]:
    """Returns the measurements and their ratios. The model assumes that only the executors' time divides by cores."""
    early, large, late = backlogs
    return {
        "backlogs": [asdict(one) for one in backlogs],
        "copy_s": copy_s,
        "audit_s": audit_s,
        "throughput_to_copy": copy_s / large.lineage_s,
        "driver_share": large.driver_cpu_s / (large.driver_cpu_s + large.executors_cpu_s),
        "memory_large_to_small": large.driver_mb / early.driver_mb,
        "model_events_per_s": large.events / (large.driver_cpu_s + large.executors_cpu_s / CORES),
        "lineage_to_order": large.lineage_s / large.order_s,
        "incremental_late_to_early": late.incremental_s / early.incremental_s,
        "audit_to_order": audit_s / sum(one.order_s for one in backlogs),
    }


def tables(data: Mapping[str, Any]) -> list[Table]:
    """Formats the summary."""
    rows = [[f"{one['events']:,}", *(f"{value:,.1f}" for value in list(one.values())[1:])] for one in data["backlogs"]]
    columns = ("events", "order s", "lineage s", "driver CPU s", "executors CPU s", "driver MB", "incremental audit s")
    ratios = [
        ("Copying the same topics into Delta : lineage", f"{data['throughput_to_copy']:.2f}"),
        ("Lineage : ordering and delivering, for the large backlog", f"{data['lineage_to_order']:.2f}"),
        ("Incremental audit after the large backlog : before it", f"{data['incremental_late_to_early']:.2f}"),
        ("A full audit : ordering and delivering all backlogs", f"{data['audit_to_order']:.2f}"),
    ]
    return [
        Table(title="Backlogs, in order", columns=columns, rows=rows),
        Table(title="Ratios of times", columns=("figure", "value"), rows=ratios),
    ]

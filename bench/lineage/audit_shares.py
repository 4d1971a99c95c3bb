"""Measures how evenly Spark divides the audits: the largest task's share of the rows, from Spark's event log.

A task's rows are the most that it read, or that one of its operators returned. They are divided by the rows of its
whole stage, or by the number of events if that is larger, so that a stage with a few rows does not count as uneven.
The result does not depend on the machine, because the tasks need not run at the same time.
"""

import json
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from totalorder.errors import Error
from totalorder.sinks.audit.auditor import Auditor, audits
from totalorder.sinks.audit.query.spark_engine import shuffle_conf
from totalorder.sinks.session import end_session, start_delta_session

READING = "(reading the tables)"
"""The name under which the first read of the files is reported. Spark cannot divide a row group of a Parquet file."""
_GROUP = "spark.jobGroup.id"
_ANY_DELIVERY = "SELECT subscriber, topic, CAST(n AS STRING) AS n FROM deliveries LIMIT 1"


def audit_shares(root: str | Path, parallelism: int = 16) -> dict[str, float]:
    """Runs every audit and report in a new Spark session. No other session may be active in this process.

    Args:
        root: Lineage tables with deliveries. Spark leaves few rows in one task, so use a million events or more.
        parallelism: The number of cores for which Spark plans.

    Returns:
        The largest task's share of the rows for each audit, and for `READING`. A view counts for its first user.

    Raises:
        Error: An audit is violated.
    """
    with tempfile.TemporaryDirectory() as folder:
        conf = {
            "spark.driver.memory": "4g",
            "spark.default.parallelism": str(parallelism),
            "spark.eventLog.enabled": "true",
            "spark.eventLog.dir": folder,
            "spark.eventLog.compress": "false",
            "spark.eventLog.rolling.enabled": "false",
            "spark.sql.ui.explainMode": "simple",
        }
        spark = start_delta_session("audit shares", conf, root=str(root))
        try:
            events = _run_audits(spark, str(root))
        finally:
            end_session(spark)

        (log,) = Path(folder).glob("local-*")
        with log.open(encoding="utf-8") as lines:
            return shares_of(map(json.loads, lines), events)


def _run_audits(spark: SparkSession, root: str) -> int:
    """Runs each audit as a job group with its name, and returns the number of events."""
    for name, value in shuffle_conf(spark, {}).items():
        spark.conf.set(name, value)

    spark.sparkContext.setLocalProperty(_GROUP, READING)
    auditor = Auditor(spark, root)
    auditor.count(lambda _: nullcontext())
    ((events,),) = auditor.query("SELECT count(*) FROM events")[1]
    names, (delivery,) = auditor.query(_ANY_DELIVERY)

    for audit in (audit for audit in audits() if not audit.view):
        spark.sparkContext.setLocalProperty(_GROUP, audit.name)
        if auditor.ask(audit, dict(zip(names, delivery, strict=True))).verdict == "violated":
            raise Error(f"The audit {audit.name} is violated")
    return int(events)


def shares_of(log: Iterable[Mapping[str, Any]], events: int) -> dict[str, float]:
    """Returns the largest task's share of the rows for each job group of an event log."""
    outputs: dict[int, tuple[str, int]] = {}
    stages: dict[tuple[str, int], list[int]] = defaultdict(list)
    for entry in log:
        if entry["Event"] == "SparkListenerStageSubmitted":
            # A query with a limit runs its last stage in several parts, which compute the same RDD.
            rdd = max(one["RDD ID"] for one in entry["Stage Info"]["RDD Info"])
            outputs[entry["Stage Info"]["Stage ID"]] = entry["Properties"][_GROUP], rdd
        elif entry["Event"] == "SparkListenerTaskEnd":
            stages[outputs[entry["Stage ID"]]].append(_rows(entry["Task Info"]["Accumulables"]))

    shares: dict[str, float] = {}
    for (group, _), rows in stages.items():
        shares[group] = max(shares.get(group, 0.0), max(rows) / max(sum(rows), events))
    return shares


def _rows(metrics: Iterable[Mapping[str, Any]]) -> int:
    names = ("number of output rows", "internal.metrics.input.recordsRead", "internal.metrics.shuffle.read.recordsRead")
    return max((int(metric["Update"]) for metric in metrics if metric.get("Name") in names), default=0)


def main(root: str, parallelism: str = "16") -> None:
    """Prints the shares, with the largest first."""
    for name, share in sorted(audit_shares(root, int(parallelism)).items(), key=lambda item: -item[1]):
        sys.stdout.write(f"{share:.4f}  {name}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])

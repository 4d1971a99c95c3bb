"""Runs the tasks on Spark, and commits all their rows at once. A task that fails leaves the table unchanged."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial, reduce
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import (
    DataFrame,
    SparkSession,
    functions as F,  # noqa: N812
)

from totalorder.jobs.spark.cores import count_tasks
from totalorder.jobs.spark.worker_errors import SESSION_ERRORS
from totalorder.sinks.reading.contents import CONTENTS
from totalorder.sinks.reading.damage import AcceptedDamage
from totalorder.sinks.reading.events import TaskClient
from totalorder.sinks.reading.headings import Heading
from totalorder.sinks.schema import REPLICA_COLUMNS, TABLES
from totalorder.sinks.settings import LineageSettings
from totalorder.sinks.tables import LineageTables
from totalorder.sinks.tasks import rows
from totalorder.sinks.tasks.plan import BatchPlace, Plan
from totalorder.sinks.tasks.rows import Report
from totalorder.sinks.tasks.worker import IS_STORED, Expand, Reports, Worker

_GROUP_ROWS, _GROUP_ROWS_WITH_CONTENTS = 65_536, 256
"""The number of consecutive keys whose rows are compared at once."""


class _Stored(NamedTuple):
    """The columns of `Plan.stored` for a table."""

    equal: tuple[str, ...]
    within: str


_STORED = {
    "events": _Stored(equal=("stamps_partition",), within="batch"),
    "deliveries": _Stored(equal=("subscriber", "nonce"), within="delivery_index"),
}


def start_workers(spark: SparkSession) -> None:
    """Starts the executors' Python workers, which takes seconds. The first real task reports any failure."""
    with suppress(*SESSION_ERRORS):
        spark.range(1, numPartitions=1).mapInArrow(lambda batches: batches, "id long").toArrow()


class Executors:
    """Appends rows that this process never sees."""

    def __init__(
        self, spark: SparkSession, settings: LineageSettings, tables: LineageTables, damage: AcceptedDamage
    ) -> None:
        self._spark, self._tables, self._damage = spark, tables, damage
        of_job = settings.of_sequencer()
        self._own, self._contents = of_job.own_topics, settings.contents
        self._connect = partial(TaskClient, of_job, settings.contents, damage)
        # Spark never releases an accumulator, so all commits share one.
        self._reports = spark.sparkContext.accumulator(Report(), Reports())

    @property
    def cores(self) -> int:
        """The number of tasks into which a commit is divided now."""
        return count_tasks(self._spark.sparkContext)

    def append_events(self, plan: Plan[BatchPlace]) -> Report:
        """Appends the events of the plan's batches."""
        unused = [name for name in CONTENTS if name not in self._contents]
        group_rows = _GROUP_ROWS_WITH_CONTENTS if self._contents else _GROUP_ROWS
        return self._append("events", unused, plan, partial(rows.event_rows, self._own), group_rows)

    def append_deliveries(self, plan: Plan[Heading]) -> Report:
        """Appends the deliveries of the plan's records."""
        has_replicas = any(one.deliveries and one.deliveries.has_replica_columns for task in plan.new for one in task)
        expand = partial(rows.delivery_rows, self._own, self._damage)
        return self._append("deliveries", () if has_replicas else REPLICA_COLUMNS, plan, expand, _GROUP_ROWS)

    def _append[T](self, name: str, unused: Sequence[str], plan: Plan[T], expand: Expand[T], group_rows: int) -> Report:
        self._reports.value = Report()
        # Rows are compared in all columns.
        worker, frames = Worker(name, () if plan.compared else unused, self._connect, self._reports), []
        if plan.new:
            frames.append(self._rows(worker, plan.new, expand, are_new=True))
        if plan.compared:
            compared = self._rows(worker, plan.compared, expand, are_new=False)
            frames.append(self._not_stored(worker, compared, self._stored(name, plan), group_rows))

        if frames:
            self._tables.commit(name, reduce(lambda one, other: one.unionByName(other), frames))
        return self._reports.value

    def _rows[T](self, worker: Worker, tasks: Sequence[Sequence[T]], expand: Expand[T], *, are_new: bool) -> DataFrame:
        run = partial(worker.expanding, tasks, expand, are_new=are_new)
        return self._spark.range(len(tasks), numPartitions=len(tasks)).mapInArrow(run, worker.schema)

    def _stored[T](self, name: str, plan: Plan[T]) -> DataFrame:
        """Returns the stored rows that the plan's rows may repeat."""
        equal, within = _STORED[name]
        ranges = pa.table(list(zip(*plan.stored, strict=True)), names=[*equal, "low", "high"])
        bounds = pc.min(ranges.column("low")).as_py(), pc.max(ranges.column("high")).as_py()
        near = self._tables.frame(name).where(F.col(within).between(*bounds))  # This lets Delta skip whole files.
        joined = near.join(F.broadcast(self._spark.createDataFrame(ranges)), list(equal))
        return joined.where(F.col(within).between(F.col("low"), F.col("high"))).select(*TABLES[name].compared)

    def _not_stored(self, worker: Worker, new: DataFrame, stored: DataFrame, group_rows: int) -> DataFrame:
        """Brings the rows with equal keys together, and keeps one for each key that is not stored."""
        marked = stored.withColumn(IS_STORED, F.lit(True))
        both = new.withColumn(IS_STORED, F.lit(False)).unionByName(marked, allowMissingColumns=True)

        *equal, last = TABLES[worker.table].key
        blocks = both.withColumn("block", F.expr(f"{last} div {group_rows}")).repartition(self.cores, *equal, "block")
        groups = blocks.groupBy(*equal, "block")
        return groups.applyInArrow(lambda group: worker.not_stored(group), worker.schema)

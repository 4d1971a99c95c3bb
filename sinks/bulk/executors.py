"""Runs the tasks on Spark. Each one reads its events from Kafka and writes one Delta file, without a shuffle."""

import pickle
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import structlog
from pyspark.sql import SparkSession

from totalorder.errors import Contradiction
from totalorder.jobs.reading import pool
from totalorder.jobs.reading.ranges import Range, ReadPlan, SliceEnd
from totalorder.jobs.spark.session import quietly
from totalorder.sinks.bulk import plan, rows
from totalorder.sinks.bulk.plan import BatchPlan, EventsTask, ReceiptsPlan
from totalorder.sinks.delta_api import DELTA_ERRORS
from totalorder.sinks.reading.damage import replaced
from totalorder.sinks.reading.events import EventLog
from totalorder.sinks.schema import TABLES
from totalorder.sinks.settings import LineageSettings
from totalorder.sinks.tables import LineageTables

_RAISED = re.compile(r"^[\w.]+: .+$", re.MULTILINE)
"""The line of a Python traceback that has the exception."""


class Executors:
    """Appends many new rows atomically, without building them in this process."""

    def __init__(self, spark: SparkSession, settings: LineageSettings, tables: LineageTables, log: EventLog) -> None:
        self._spark, self._settings, self._tables, self._log = spark, settings, tables, log

    def append_events(self, plans: Sequence[BatchPlan]) -> int | None:
        """Returns the number of events whose record is missing, or None if it cannot read them and wrote nothing.

        The driver then handles them, as it does for payloads and for deleted or damaged records.
        """
        if self._settings.payload or not self._log.has_all(plan.ranges_of(plans)):
            return None
        of_job, context = self._settings.of_sequencer(), self._spark.sparkContext
        reader = ReadPlan(
            bootstrap_servers=of_job.bootstrap_servers,
            kafka=of_job.kafka,
            control=of_job.own_topics.control,
            topic_by="topic",
            cut=0,
            topic_order=(),
            ranges=(),
            silence_s=of_job.broker_timeout_s,
        )
        unread = context.accumulator(0)
        tasks = plan.events_tasks(plans, context.defaultParallelism)
        expand = partial(_events, of_job.domain, self._settings.contents, reader, unread)
        is_written = self._append("events", tasks, expand)
        return int(unread.value) if is_written else None

    def append_deliveries(self, plans: Sequence[ReceiptsPlan]) -> bool:
        """Appends all deliveries of these records, or returns False and writes nothing."""
        tasks = plan.deliveries_tasks(plans, self._spark.sparkContext.defaultParallelism)
        return self._append("deliveries", tasks, partial(rows.delivery_rows, self._settings.domain))

    def _append[T](self, name: str, tasks: Sequence[T], expand: Callable[[T], Iterable[pa.Table]]) -> bool:
        """Commits the rows of all tasks at once, or returns False if Spark fails, as on executors without totalorder.

        The driver then appends under the same transaction number, so the rows cannot be written twice.
        """
        if not tasks:
            return True
        shared = self._spark.sparkContext.broadcast([pickle.dumps(task) for task in tasks])

        def run(numbers: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
            for number in (number for batch in numbers for number in batch.column(0).to_pylist()):
                for table in expand(pickle.loads(shared.value[number])):  # noqa: S301 (pickled by the driver above)
                    yield from table.to_batches()

        columns = ", ".join(f"`{column.name}` {column.type}" for column in TABLES[name].columns)
        try:
            self._tables.commit(name, self._spark.range(len(tasks), numPartitions=len(tasks)).mapInArrow(run, columns))
        except DELTA_ERRORS as error:
            reason = next(iter(_RAISED.findall(str(error))), str(error).strip().partition("\n")[0])
            structlog.get_logger().warning("building the rows on the driver", table=name, reason=reason[:300])
            return False
        finally:
            with quietly("release the tasks"):
                shared.destroy()
        return True


def _events(
    domain: str, contents: Sequence[str], reader: ReadPlan, unread: Any, task: EventsTask
) -> Iterator[pa.Table]:
    ranges = tuple(
        Range(topic=topic, topic_id=topic_id, partition=partition, begin=first, end=end, slices=(SliceEnd(0, end),))
        for (topic, topic_id, partition), (first, end) in task.ranges.items()
    )
    blocks = ((ranges[at].source, block) for at, block in pool.of(reader).read(replace(reader, ranges=ranges)))
    for table in rows.event_rows(domain, task, blocks, contents):
        if pc.any(replaced(table)).as_py():  # The driver takes over, and logs the offsets.
            raise Contradiction("Events do not match their stamps")
        unread.add(table.column("read_crc32").null_count)
        yield table

"""The functions that Spark calls in its Python workers. They import nothing that only the driver needs."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import pyarrow as pa
import pyarrow.compute as pc
from pyspark import Accumulator, AccumulatorParam

from totalorder.errors import Error
from totalorder.jobs.spark.worker_errors import WorkerFailure
from totalorder.sinks.decode import SCHEMAS
from totalorder.sinks.reading.events import TaskClient
from totalorder.sinks.schema import TABLES
from totalorder.sinks.tasks import rows
from totalorder.sinks.tasks.rows import Kafka, Report

IS_STORED = "is_stored"
"""The column that tells a table's stored rows from the new ones."""
_BATCH_ROWS = 8_192
"""The JVM writes rows faster from batches that fit in the processor's cache."""
type Expand[T] = Callable[[Sequence[T], Kafka, Report], Iterable[pa.Table]]


class Reports(AccumulatorParam[Report]):
    """Adds up the tasks' reports."""

    def zero(self, _value: Report) -> Report:
        """Returns the report of no task."""
        return Report()

    def addInPlace(self, value1: Report, value2: Report) -> Report:  # noqa: N802
        """Adds the second report to the first."""
        value1 += value2
        return value1


@dataclass(frozen=True)
class Worker:
    """What the workers need to build the rows of one table.

    Spark's writer spends time on each null too, so the rows lack the `unused` columns. Delta reads those as null.
    """

    table: str
    unused: Collection[str]
    connect: Callable[[], TaskClient]
    reports: Accumulator[Report]

    @property
    def schema(self) -> str:
        """The columns of the rows, in Spark's notation."""
        columns = (column for column in TABLES[self.table].columns if column.name not in self.unused)
        return ", ".join(f"`{column.name}` {column.type}" for column in columns)

    def expanding[T](
        self, tasks: Sequence[Sequence[T]], expand: Expand[T], numbers: Iterable[pa.RecordBatch], *, are_new: bool
    ) -> Iterator[pa.RecordBatch]:
        """Yields the rows of the tasks with these numbers. Unless they `are_new`, `not_stored` counts them."""
        with self._reporting() as report, self.connect() as kafka:
            for number in (number for batch in numbers for number in batch.column(0).to_pylist()):
                for table in expand(tasks[number], kafka, report):
                    yield from self._narrowed(report.counted(table) if are_new else table).to_batches(_BATCH_ROWS)

    def not_stored(self, group: pa.Table) -> pa.Table:
        """Returns one row for each key that has only new rows."""
        is_stored, both = group.column(IS_STORED), group.select(SCHEMAS[self.table].names)
        with self._reporting() as report:
            found = rows.not_stored(self.table, both.filter(is_stored), both.filter(pc.invert(is_stored)), report)
            return report.counted(found)

    def _narrowed(self, table: pa.Table) -> pa.Table:
        assert all(table.column(name).null_count == len(table) for name in self.unused), "an unused column has values"
        return table.drop_columns(list(self.unused))

    @contextmanager
    def _reporting(self) -> Iterator[Report]:
        """Passes a task's report, or its error, to the driver."""
        report = Report()
        try:
            yield report
        except Error as error:
            raise WorkerFailure(error) from error
        self.reports.add(report)

"""Opens windows of the Delta tables under one root, on the engine that suits their size."""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from functools import cached_property
from pathlib import Path

import pyarrow as pa
import structlog
from pyspark.sql import SparkSession

from totalorder.errors import Error, SettingsError, StateError
from totalorder.jobs.storage.commit_lock import LOCK_FILE, CommitLock, FileLock, TicketLock
from totalorder.jobs.storage.files import HadoopStore, LocalStore, files_of
from totalorder.sinks.audit import auditor as auditors, boundary
from totalorder.sinks.audit.definitions import words_used
from totalorder.sinks.audit.failures import spark_errors
from totalorder.sinks.audit.progress import FOLDER, ProgressFiles
from totalorder.sinks.audit.query.duckdb_engine import DuckDBEngine, open_duckdb
from totalorder.sinks.audit.query.engine import StepReporter
from totalorder.sinks.audit.query.root import READ_ORDER
from totalorder.sinks.audit.query.spark_engine import open_table
from totalorder.sinks.audit.verdicts import AuditRunner
from totalorder.sinks.audit.window import Boundary, Window
from totalorder.sinks.schema import TABLES

EMBEDDED_ROWS = 10_000_000
"""The most rows of a window in a local directory that DuckDB audits. Spark takes larger ones."""
COLLECTED_ROWS = 300_000
"""The same for tables that only Spark can read, whose rows must pass through its driver."""
Point = int | datetime
"""A position in the total order, or a batch time."""
_BOUNDS = "SELECT batch, g, cut, partitions, batch_time FROM batches"
_EVENT_TIMES = "SELECT batch, event_time FROM events"
_OUTAGE_MS = 10_000
"""A time that is this long after the last batch before it may lie in an outage of the job."""
_LATE = "SELECT subscriber, g, receipts_partition, receipts_offset FROM deliveries"


def _silently(_message: str) -> contextlib.AbstractContextManager[None]:
    return contextlib.nullcontext()


class Evidence:
    """The lineage tables under `root`, which is a directory or a URI.

    Args:
        root: The root of the tables.
        spark: Returns a session with Delta support, whose views and settings may be changed. It is called only if
            Spark is needed, and must then return the same session each time.
        on_spark: Whether Spark runs all queries. Set it for SQL other than the built-in audits.
        report_step: Shows progress messages.
    """

    def __init__(
        self,
        root: str,
        spark: Callable[[], SparkSession],
        *,
        on_spark: bool = False,
        report_step: StepReporter = _silently,
    ) -> None:
        self.root = root.rstrip("/") if "://" in root else os.path.abspath(root)
        self.spark, self.on_spark, self._report_step = spark, on_spark, report_step
        self.any_size = False
        """Whether DuckDB takes local tables of any size, as it does for reports."""
        self._embedded: DuckDBEngine | None = None

    @cached_property
    def files(self) -> LocalStore | HadoopStore:
        """The files under the root."""
        return files_of(self.root, self.spark)

    @cached_property
    def progress(self) -> ProgressFiles:
        """The state of the incremental audits."""
        return ProgressFiles(self.files)

    @contextlib.contextmanager
    def locked(self, on_wait: Callable[[], None] = lambda: None) -> Iterator[None]:
        """Excludes other incremental audits and retention. `on_wait` is called while it waits, and may raise."""
        lock: CommitLock
        if isinstance(self.files, HadoopStore) and self.files.scheme != "file":
            lock = TicketLock(HadoopStore(self.spark(), f"{self.root}/{FOLDER}"))
        else:
            lock = FileLock(Path(getattr(self.files, "path", self.root), FOLDER, LOCK_FILE))
        waits: list[bool] = []

        def waiting() -> None:
            if not waits:
                waits.append(True)
                structlog.get_logger().info("waiting for another incremental audit", tables=self.root)
            on_wait()

        try:
            with lock.held(waiting):
                yield
        except BrokenPipeError:  # from printing the results
            raise
        except OSError as error:
            raise StateError(
                f"Cannot record the audits under {self.root}: {error.strerror or error}",
                remedy="Incremental audits need write access to the root and free space there",
            ) from error

    @contextlib.contextmanager
    def open(self, window: Window, sql: Iterable[str] | None = None) -> Iterator[AuditRunner]:
        """Yields an auditor on which these queries, or by default all built-in ones, see the window."""
        sql = None if sql is None else list(sql)
        with self._report_step("Opening the tables …"):
            self._embedded = None if self.on_spark else self._on_duckdb(window, sql)
        if self._embedded is None:
            auditor: AuditRunner = auditors.Auditor(self.spark(), self.root, sql=sql, window=window)
        else:
            auditor = AuditRunner(self._embedded, window)
        try:
            yield auditor
        finally:
            self._embedded = None
            with contextlib.suppress(Error):  # If Spark has failed, that must not hide the first error.
                auditor.close()

    def interrupt(self) -> None:
        """Ends a query that DuckDB runs in another thread."""
        if (embedded := self._embedded) is not None:
            with contextlib.suppress(Exception):  # It may just have been closed.
                embedded.interrupt()

    def _on_duckdb(self, window: Window, sql: Sequence[str] | None) -> DuckDBEngine | None:
        """Returns DuckDB with the window's rows, or None if they are too many for it."""
        words = words_used(sql)
        names = [name for name in READ_ORDER if name in words]
        if (engine := open_duckdb(self.root, sql=sql, window=window)) is None:
            tables = self._collected(window, names, words)
            return None if tables is None else DuckDBEngine(tables, window)

        with contextlib.ExitStack() as unused:
            unused.enter_context(engine)
            try:
                rows = sum(engine.query(f"SELECT count(*) FROM {name}")[1][0][0] for name in names)
            except SettingsError:  # Spark reads the file, or explains what is wrong with it.
                return None
            if rows > EMBEDDED_ROWS and not self.any_size:
                return None
            unused.pop_all()
        return engine

    def _collected(self, window: Window, names: Sequence[str], words: set[str]) -> dict[str, pa.Table] | None:
        """Reads the columns that the queries name with Spark. Returns None if there are too many rows."""
        tables, room = {}, COLLECTED_ROWS
        for name in names:
            columns = [column for column in TABLES[name].names if column in words]
            frame = open_table(self.spark(), self.root, name, window).select(*(columns or ["domain"]))
            with spark_errors(f"the table {name}"):
                tables[name] = frame.limit(room + 1).toArrow()
            room -= len(tables[name])
            if room < 0:
                return None
        return tables

    def between(self, first: Point | None, last: Point | None) -> Window:
        """Returns the window of the batches from the one at `first` to the one at `last`. None means no limit.

        The job stamps the events of an outage after it, so a window that ends in one extends to their batches.

        Raises SettingsError if its start has been deleted, or if it ends before it starts.
        """
        retained = self.progress.retained()
        if first is None and last is None:
            return retained
        with self.open(retained, [_BOUNDS]) as auditor:
            after = retained.after if first is None else boundary.last_boundary(auditor, before(first))
            until = None if last is None else _end(auditor, last)
            is_between_batches = isinstance(first, datetime) and until == after
            ends_in_outage = isinstance(last, datetime) and (is_between_batches or _is_in_outage(auditor, last))
            ((first_batch,),) = auditor.query("SELECT min(batch) FROM batches")[1]
        if ends_in_outage and isinstance(last, datetime) and until is not None and until.batch:
            with self.open(Window(after=until), [_BOUNDS, _EVENT_TIMES]) as auditor:
                until = _end_of_backlog(auditor, until, last)

        floor = retained.after
        if floor.batch and (after is None or (until is not None and until.batch <= floor.batch)):
            raise SettingsError(
                f"The window's start has been deleted: retention has removed the positions up to {floor.g:,}",
                remedy=f"Start at position {floor.g + 1} or later, or audit a backup of the tables",
            )
        if _is_reversed(first, last) or (until is not None and until.batch <= (after or floor).batch):
            is_early = until is not None and not until.batch and not _is_reversed(first, last)
            raise SettingsError(
                f"The window has no batch: --until is before {'the first batch' if is_early else '--from'}"
            )
        if after is None or after == floor:
            return replace(retained, until=until)
        late = retained.baseline.column("began_late").drop_null().to_pylist() or [first_batch > 1]
        return Window.bare(after, until, began_late=late[0])

    def check_retained(self, window: Window) -> None:
        """Raises StateError if retention has cut into the window. Call it after the rows have been read."""
        floor = self.progress.read().floor
        if floor is not None and floor.at.batch > window.after.batch:
            raise StateError("Retention deleted rows while the audit was reading them", remedy="Run the audit again")

    def too_late(self, floor: Window) -> list[str]:
        """Describes the deliveries that arrived after retention had deleted their positions."""
        if not floor.after.batch:
            return []
        marks = [row for row in floor.baseline.to_pylist() if row["kind"] == "receipts"]
        audited = [f"(receipts_partition = {row['partition']} AND receipts_offset <= {row['offset']})" for row in marks]
        with self.open(Window(until=floor.after), [_LATE]) as auditor:
            _, rows = auditor.query(
                f"SELECT subscriber, count(*) FROM deliveries WHERE NOT ({' OR '.join(audited) or 'false'}) "
                "GROUP BY subscriber ORDER BY subscriber"
            )
        return [f"{count:,} late deliveries of subscriber {name}" for name, count in rows]


def before(point: Point) -> str:
    """Returns the SQL condition for the batches that end before a point."""
    if isinstance(point, int):
        return f"g < {point}"
    return f"unix_millis(batch_time) < {_ms(point)}"


def _ms(time: datetime) -> int:
    return round(time.timestamp() * 1000)


def _is_reversed(first: Point | None, last: Point | None) -> bool:
    if isinstance(first, int) and isinstance(last, int):
        return last < first
    return isinstance(first, datetime) and isinstance(last, datetime) and last < first


def _end(auditor: AuditRunner, last: Point) -> Boundary | None:
    """Returns the end of the batch at `last`, or None if the tables end earlier."""
    if isinstance(last, int):
        found: Sequence[tuple[int, ...]] = auditor.query(
            f"SELECT batch, g, cut FROM batches WHERE g >= {last} ORDER BY batch LIMIT 1"
        )[1]
        return next((Boundary(batch=batch, g=g, cut=cut) for batch, g, cut in found), None)
    return boundary.last_boundary(auditor, f"unix_millis(batch_time) <= {_ms(last)}") or Boundary()


def _is_in_outage(auditor: AuditRunner, time: datetime) -> bool:
    """Returns whether a time lies between two batches, and long after the earlier one."""
    ((earlier_ms, newest_ms),) = auditor.query(
        f"SELECT max(ms) FILTER (WHERE ms <= {_ms(time)}), max(ms) "
        "FROM (SELECT unix_millis(batch_time) AS ms FROM batches)"
    )[1]
    return bool(earlier_ms is not None and earlier_ms + _OUTAGE_MS <= _ms(time) < newest_ms)


def _end_of_backlog(auditor: AuditRunner, before: Boundary, time: datetime) -> Boundary | None:
    """Returns the end of the last batch with an event that was published between the batch `before` and `time`.

    That is at least the next batch. Returns None if the tables end earlier.
    """
    ((batch,),) = auditor.query(f"""
        SELECT coalesce(max(batch), {before.batch + 1}) FROM events
        WHERE batch > {before.batch} AND unix_millis(event_time) <= {_ms(time)}
          AND event_time >= (SELECT max(batch_time) FROM batches WHERE batch = {before.batch})""")[1]
    return boundary.last_boundary(auditor, f"batch = {batch}")

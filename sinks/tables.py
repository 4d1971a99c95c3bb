"""Creates, reads, appends to and compacts the Delta tables under one root.

Appends are fenced. Each one carries the job's next transaction number (Delta's txnAppId and txnVersion) and a unique
marker. If two jobs write at once, Delta accepts that number from only one. The other sees that the commit lacks its
marker and stops. That needs atomic commits, so every commit is made under a `CommitLock`.
"""

import contextlib
import re
import uuid
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial
from itertools import pairwise
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import structlog
from pyspark.sql import (
    DataFrame,
    Row,
    SparkSession,
    functions as F,  # noqa: N812
)

from totalorder.errors import RUN_UPGRADE, SettingsError, StateError
from totalorder.jobs.spark.supplied import isolated
from totalorder.jobs.storage.commit_lock import commit_lock
from totalorder.jobs.storage.files import HadoopStore
from totalorder.sinks import chunking, delta_api, local_reader, resume
from totalorder.sinks.audit.query.sql_text import literal
from totalorder.sinks.decode import SCHEMAS
from totalorder.sinks.delta_api import DELTA_ERRORS, LOG, in_sql
from totalorder.sinks.groups import CHANGE, Interval
from totalorder.sinks.local_reader import TableState
from totalorder.sinks.schema import DOMAIN_PROPERTY, RETENTION, TABLES, VERSION, VERSION_PROPERTY, Table, check_version
from totalorder.sinks.session import INTERPRETED, to_frame

APP_ID = "totalorder-lineage"
DEFAULT_RETENTION_DAYS = 30
_ROWS_PER_FILE = 100_000
_FEW_ROWS = 20_000
_PROPERTIES = {
    "delta.enableChangeDataFeed": "true",
    # Each append is a commit, and a checkpoint of the Delta log costs more than several appends.
    "delta.checkpointInterval": "100",
    "delta.parquet.format.version": "2.12.0",
}
ENCODINGS = {
    f"parquet.enable.dictionary#{column.name}": "false"
    for table in (TABLES["events"], TABLES["deliveries"])
    for column in table.columns
    if column.type in ("INT", "BIGINT", "TIMESTAMP")
}
"""Session settings with which Parquet 2 stores numbers as differences. Most of them count up, or stay the same."""
_CONFLICT = "DELTA_CONCURRENT"
_ALTERED = "DELTA_METADATA_CHANGED"
_MADE_MEANWHILE = "DELTA_PROTOCOL_CHANGED"
"""The error that Delta gives the loser when two jobs write a table's first commit."""
_NO_TABLE = ("DELTA_CREATE_TABLE_WITH_NON_EMPTY_LOCATION", "DELTA_MISSING_DELTA_TABLE", "DELTA_TABLE_NOT_FOUND")
"""The errors for a location with files but no table. It also looks like that just before its first commit."""
_ATTEMPTS = 3


class Stopped(Exception):
    """A stop was requested while the job was opening the tables or waiting for its turn to commit."""


class LineageTables:
    """The tables of one domain under `root`, which is a directory or a URI."""

    def __init__(
        self, spark: SparkSession, root: str, domain: str, *, is_stopping: Callable[[], bool] = lambda: False
    ) -> None:
        """`is_stopping` is checked before each start-up query, which raises Stopped if it returns True."""
        self._spark = spark
        self._is_stopping = is_stopping
        self._root = root.rstrip("/")
        self._domain = domain
        self._driver = uuid.uuid4().hex
        self._files = HadoopStore(spark, self._root)
        self._lock = commit_lock(self._files, self._files.scheme, self._files.path)
        self.is_waiting = False
        """Whether a commit is waiting for another process, such as a compaction."""
        self._numbers: dict[str, int] = {}
        """The job's last transaction number in each table, or 0."""
        self._versions: dict[str, int] = {}
        """Each table's version when the job opened it or last appended to it."""
        self.writes: dict[str, int] = {}
        """Each table's version when the job opened it, plus the job's writes since."""
        self._empty: set[str] = set()
        """Tables that were empty when they were opened, and still are. Any other writer would fence this job."""

    def open(self, retention_days: float | None = None) -> None:
        """Creates missing tables. Raises StateError if an existing one belongs to another domain or has other columns.

        From now on only this job may append. Another writer is detected at the next append, or here if both create a
        table at the same time. With `retention_days`, every table gets that retention.
        """
        retention = {} if retention_days is None else retention_properties(retention_days)
        for name, table in TABLES.items():
            self.check_stop()
            if delta_api.is_table(self._spark, self.path(name)):
                self._open(name, table, retention)
            else:
                self._create(name, table, retention)
                self._numbers[name] = self._versions[name] = 0
                self._empty.add(name)
        self.writes = dict(self._versions)

    def check_stop(self) -> None:
        """Raises Stopped if a stop has been requested."""
        if self._is_stopping():
            raise Stopped

    @contextlib.contextmanager
    def turn(self) -> Iterator[None]:
        """Keeps other processes from committing during the block. Raises Stopped on a stop request while it waits."""

        def waiting() -> None:
            if not self.is_waiting:
                self.is_waiting = True
                structlog.get_logger().info("waiting for another writer of the tables", tables=self._root)
            self.check_stop()

        try:
            with self._lock.held(waiting):
                self.is_waiting = False
                yield
        finally:
            self.is_waiting = False

    def _open(self, name: str, table: Table, retention: Mapping[str, str]) -> None:
        state = local_reader.state(self._root, name, APP_ID) or self._state(name)
        self._add_columns(name, table, self._require_own(name, table, state.properties))
        if not retention.items() <= state.properties.items():
            self._set_properties(name, retention)
        self._numbers[name], self._versions[name] = state.number, state.version
        if not state.has_files:
            self._empty.add(name)

    def _set_properties(self, name: str, wanted: Mapping[str, str]) -> None:
        try:
            with self.turn():
                delta_api.set_properties(self._spark, self.path(name), wanted)
        except DELTA_ERRORS as error:
            if _CONFLICT not in str(error) and _ALTERED not in str(error):
                raise
            raise self._fenced(name) from None

    def has_retention(self, name: str, days: float) -> bool:
        """Returns whether a table keeps its replaced files and its log for this long."""
        return retention_properties(days).items() <= self._properties(name).items()

    def set_retention(self, name: str, days: float) -> None:
        """Sets the retention of a table that `open` does not cover. No other process may be writing to it."""
        self._set_properties(name, retention_properties(days))

    def _state(self, name: str) -> TableState:
        """Reads the number before the rest, so that anything stale implies a stale number, which fences this job."""
        version = delta_api.version(self._spark, self.path(name))
        number = delta_api.last_number(self._files, name, version, APP_ID)
        return TableState(version, number, *delta_api.details(self._spark, self.path(name)))

    def _properties(self, name: str) -> Mapping[str, str]:
        state = local_reader.state(self._root, name, APP_ID)
        return state.properties if state else delta_api.details(self._spark, self.path(name))[0]

    def _add_columns(self, name: str, table: Table, found: list[str]) -> None:
        """Adds the columns that an earlier release lacked. The version rises first, so it is never too low."""
        if not (missing := table.to_add(found)):
            return
        alter = f"ALTER TABLE {in_sql(self.path(name))}"
        columns = ", ".join(f"`{one.name}` {one.type} COMMENT {literal(one.comment)}" for one in missing)
        with self.turn():
            self._spark.sql(f"{alter} SET TBLPROPERTIES ('{VERSION_PROPERTY}' = '{VERSION}')")
            self._spark.sql(f"{alter} ADD COLUMNS ({columns})")

    def _require_own(self, name: str, table: Table, properties: Mapping[str, str]) -> list[str]:
        """Returns the names of the table's columns. Raises StateError if this job may not write to it."""
        domain = properties.get(DOMAIN_PROPERTY, "(none)")
        if domain != self._domain:
            raise StateError(
                f"Table belongs to another domain: {self.path(name)} is for domain {domain}",
                remedy=f"Give each domain its own root (--tables). This is domain {self._domain}",
            )
        check_version(self.path(name), properties.get(VERSION_PROPERTY))
        found = {field.name: field.dataType.simpleString() for field in delta_api.schema(self._spark, self.path(name))}
        wanted = {column.name: column.type.lower() for column in table.columns if column not in table.to_add(found)}
        if list(found.items()) != list(wanted.items()):
            differing = sorted(dict(found.items() ^ wanted.items()))
            raise StateError(
                f"Incompatible table: {self.path(name)} was written by another version of totalorder and differs in "
                f"{', '.join(differing) or 'the order of its columns'}",
                remedy=RUN_UPGRADE,
            )
        return list(found)

    def _create(self, name: str, table: Table, retention: dict[str, str]) -> None:
        path = self.path(name)
        properties = _PROPERTIES | table.properties | retention | {DOMAIN_PROPERTY: self._domain}
        try:
            with self.turn():
                delta_api.create(self._spark, path, table, properties)
        except DELTA_ERRORS as error:
            if any(code in str(error) for code in _NO_TABLE):
                raise self._occupied(name) from None
            if _MADE_MEANWHILE not in str(error) and _CONFLICT not in str(error):
                raise
            raise self._fenced(name) from None
        self._require_own(name, table, self._properties(name))  # another job may have created it first

    def _occupied(self, name: str) -> SettingsError | StateError:
        path = self.path(name)
        if LOG not in self._files.names(name):
            return SettingsError(
                f"Cannot create a table: {path} has other files", remedy="Set --tables to a new or empty directory"
            )
        return StateError(
            f"Tables are in use: another lineage job writes to {path}, or was killed while creating that table",
            remedy=f"Run only one lineage job per domain. If no other one runs and {path}/{LOG} has no commit, delete "
            "that directory",
        )

    def path(self, name: str) -> str:
        """Returns the location of a table."""
        return f"{self._root}/{name}"

    def frame(self, name: str) -> DataFrame:
        """Returns the current contents of a table."""
        return self._spark.read.format("delta").load(self.path(name))

    def marks(self) -> resume.Marks:
        """Returns the point that the tables have reached in each topic."""
        return resume.marks(self._query)

    def orphans(self) -> set[tuple[int, int]]:
        """Returns the stamps partition and number of the batches that have events, but no row in `batches`."""
        return resume.orphans(self._query)

    def _query(self, sql: str) -> pa.Table | None:
        """See `resume.Query`."""
        self.check_stop()
        names = re.findall(r"\{(\w+)\}", sql)
        if names[0] in self._empty:
            return None
        if (found := local_reader.query(self._root, sql, names)) is not None:
            return found
        frames: dict[str, Any] = {name: self.frame(name) for name in names}
        return self._spark.sql(sql, **frames).toArrow()

    def known(self, name: str, rows: pa.Table) -> pa.Table:
        """Returns at least the compared columns of the stored rows that share a key with one of `rows`."""
        key, columns = list(TABLES[name].key), TABLES[name].compared
        schema = pa.schema([SCHEMAS[name].field(column) for column in columns])
        if name in self._empty:
            return schema.empty_table()
        if (near := local_reader.read_near(self._root, name, rows.select(key), schema)) is not None:
            return near
        found = self.frame(name)
        for column in key:  # these filters let Delta skip whole files
            ends = pc.min_max(rows.column(column)).as_py()
            found = found.where(F.col(column).between(ends["min"], ends["max"]))
        keys = to_frame(self._spark, rows.select(key))
        return found.join(F.broadcast(keys), key, "left_semi").select(*columns).toArrow().cast(schema)

    def changes(self) -> Iterator[pa.Table]:
        """Yields the grant and end rows of `subscriptions`, in chunks of ascending g."""
        kinds = ["granted", "ended"]
        if (small := self._small("subscriptions")) is not None:
            return iter([small.filter(pc.field("kind").isin(kinds)).select(CHANGE)])
        changes = self.frame("subscriptions").where(F.col("kind").isin(kinds)).select(*CHANGE)
        return self._in_parts("subscriptions", changes, "g", "100 + coalesce(octet_length(array_join(topics, '')), 0)")

    def groups(self) -> Iterator[pa.Table]:
        """Yields the rows of `sequencing_groups` in chunks."""
        columns = ["topic", "member", "valid_from_g", "valid_to_g"]
        if (small := self._small("sequencing_groups")) is not None:
            return iter([small.select(columns)])
        groups = self.frame("sequencing_groups").select(columns)
        return self._in_parts(
            "sequencing_groups", groups, "valid_from_g", "100 + octet_length(topic) + octet_length(member)"
        )

    def _small(self, name: str) -> pa.Table | None:
        """Returns a local table that fits in one part, with 100 more bytes for each row's Python objects."""
        rows = local_reader.read_small(self._root, name)
        return None if rows is None or rows.nbytes + 100 * len(rows) > chunking.AT_ONCE_BYTES else rows

    def _in_parts(self, name: str, frame: DataFrame, by: str, row_bytes: str) -> Iterator[pa.Table]:
        """Yields rows in ranges of column `by` that roughly fit in memory. An empty table yields nothing."""
        self.check_stop()
        if name in self._empty:
            return
        rows_bytes = _only(frame.selectExpr(f"sum({row_bytes}) as bytes"))["bytes"] or 0
        parts = -(-rows_bytes // chunking.AT_ONCE_BYTES)
        cuts = ", ".join(str(part / parts) for part in range(1, parts))
        ends = _only(frame.selectExpr(f"percentile_approx({by}, array({cuts})) as ends"))["ends"] if cuts else []
        edges = [None, *sorted(set(ends)), None] if parts else []
        for after, through in pairwise(edges):
            self.check_stop()
            part = frame if after is None else frame.where(F.col(by) > after)
            yield (part if through is None else part.where(F.col(by) <= through)).toArrow()

    def append(self, name: str, rows: pa.Table) -> None:
        """Appends rows in one commit. Raises StateError if another job has written to the table since it was opened."""
        if len(rows):
            self.commit(name, self._frame_of(rows))

    def commit(self, name: str, rows: DataFrame) -> None:
        """Like `append`, for rows that the executors compute."""
        number, mark = self._numbers[name] + 1, f"{APP_ID} {self._driver} {self._numbers[name] + 1}"
        writer = rows.write.format("delta").mode("append").option("userMetadata", mark)
        writer = writer.option("txnAppId", APP_ID).option("txnVersion", number)
        try:
            self._write(name, lambda: writer.save(self.path(name)))
        except DELTA_ERRORS as error:
            if _CONFLICT not in str(error):
                raise
            raise self._fenced(name) from None
        self._versions[name], self._numbers[name] = self._version_with(name, mark), number
        self._empty.discard(name)

    def _write(self, name: str, commit: Callable[[], None], retried: tuple[str, ...] = (_ALTERED,)) -> None:
        """Commits in this job's turn, and again after a `retried` error, by default a change of the properties.

        Where no lock is needed, a compaction may set the retention at any time.
        """
        for attempt in range(_ATTEMPTS):
            try:
                with self.turn():
                    commit()
                self.writes[name] += 1
                return
            except DELTA_ERRORS as error:
                if not any(code in str(error) for code in retried) or attempt == _ATTEMPTS - 1:
                    raise
            self._require_own(name, TABLES[name], self._properties(name))

    def _frame_of(self, rows: pa.Table) -> DataFrame:
        files = -(-len(rows) // _ROWS_PER_FILE)
        spark = self._interpreting if len(rows) <= _FEW_ROWS else self._spark
        return to_frame(spark, rows).coalesce(files)

    @cached_property
    def _interpreting(self) -> SparkSession:
        """A session for small commits. Delta's queries differ each time, so Spark would compile them for each one."""
        return isolated(self._spark, INTERPRETED)

    def _fenced(self, name: str) -> StateError:
        return StateError(
            f"Tables are in use: another lineage job writes to {self.path(name)}, so this job stopped without "
            "changing them",
            remedy="Run only one lineage job per domain. Stop the other job before restarting this one",
        )

    def _version_with(self, name: str, mark: str) -> int:
        """Returns the version that this job has just committed. Raises StateError if Delta skipped the append."""
        known = self._versions[name]
        if mark in (delta_api.commit(self._files, name, known + 1) or ""):
            return known + 1
        newest = delta_api.version(self._spark, self.path(name))  # There was another commit, such as a compaction.
        for version, text in delta_api.commits(self._files, name, after=known, through=newest):
            if mark in text:
                return version
        raise self._fenced(name)

    def merge_groups(self, intervals: Mapping[Interval, int | None]) -> None:
        """Inserts new intervals into `sequencing_groups`, and sets the end of existing ones."""
        if not intervals:
            return
        topics, members, begins = zip(*intervals, strict=True)
        columns = [[self._domain] * len(intervals), topics, members, begins, list(intervals.values())]
        rows = pa.table(columns, schema=SCHEMAS["sequencing_groups"])
        if "sequencing_groups" in self._empty:  # A merge costs as much as two appends.
            self.append("sequencing_groups", rows)
            return
        changed = to_frame(self._spark, rows)
        same = " and ".join(f"old.{name} = new.{name}" for name in TABLES["sequencing_groups"].key)
        update = {"valid_to_g": "new.valid_to_g"}
        path = self.path("sequencing_groups")
        upsert = partial(delta_api.upsert, path, changed, on=same, update_if="old.valid_to_g is null", update=update)
        self._write("sequencing_groups", upsert, (_ALTERED, _CONFLICT))  # a compaction may have run concurrently

    def delete(self, name: str, condition: str) -> int:
        """Deletes rows for retention, and returns their number."""
        path = self.path(name)
        # The commit's marker is a setting of the session.
        session = isolated(self._spark, {"spark.databricks.delta.commitInfo.userMetadata": RETENTION})
        for _ in range(_ATTEMPTS):
            try:
                with self.turn():
                    return int(_only(session.sql(f"DELETE FROM {in_sql(path)} WHERE {condition}"))[0])  # noqa: S608
            except DELTA_ERRORS as error:  # Where no lock is needed, the job may append in the meantime.
                if _CONFLICT not in str(error) and _ALTERED not in str(error):
                    raise
        raise StateError(
            f"Cannot delete old rows: other commits to {path} keep conflicting with the deletion",
            remedy="Run the command again while the lineage job is stopped. The tables are consistent",
        )


def compact(spark: SparkSession, root: str, retention_days: float | None) -> Iterator[tuple[str, int, int]]:
    """Merges small files in each table's layout order, and deletes expired files. See `store_retention`.

    Yields (table, files before, files after). It is safe to run while the lineage job is running. On storage without
    atomic commits, the job waits while a table is compacted.
    """
    tables = LineageTables(spark, root, domain="")
    for name in TABLES:
        path = tables.path(name)
        if not delta_api.is_table(spark, path):
            raise absent(path)
        with tables.turn():
            before, after = compact_table(spark, path, retention_days)
        yield name, before, after


def compact_table(spark: SparkSession, path: str, retention_days: float | None) -> tuple[int, int]:
    """Compacts one table, whose lock the caller holds. Returns its number of files before and after."""
    store_retention(spark, path, retention_days)
    before = delta_api.file_count(spark, path)
    if before > 1:
        spark.sql(f"optimize {in_sql(path)}")
    delta_api.vacuum(spark, path)
    return before, delta_api.file_count(spark, path)


def store_retention(spark: SparkSession, path: str, days: float | None) -> None:
    """Sets the properties by which Delta expires files. Without `days`, only missing ones are set, to the default."""
    wanted = retention_properties(DEFAULT_RETENTION_DAYS if days is None else days)
    if days is None:
        stored, _ = delta_api.details(spark, path)
        wanted = {name: value for name, value in wanted.items() if name not in stored}
    delta_api.set_properties(spark, path, wanted)


def retention_properties(days: float) -> dict[str, str]:
    """Returns the properties with which a table keeps its replaced files and its log for this long."""
    interval = f"interval {round(days * 24)} hours"
    return dict.fromkeys(("delta.deletedFileRetentionDuration", "delta.logRetentionDuration"), interval)


def absent(path: str) -> SettingsError:
    """Returns the error for a missing table or root."""
    return SettingsError(
        f"Lineage table not found: {path}", remedy="Set --tables to the root that the lineage job writes to"
    )


def _only(frame: DataFrame) -> Row:
    (row,) = frame.collect()
    return row

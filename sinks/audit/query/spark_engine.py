"""The engine that runs SQL on Spark. It accepts every query and every store, but needs Java and starts slowly."""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set

from pyspark.sql import (
    Column,
    DataFrame,
    SparkSession,
    functions as F,  # noqa: N812
)
from pyspark.sql.types import (
    ArrayType,
    BinaryType,
    CalendarIntervalType,
    DataType,
    DateType,
    MapType,
    StringType,
    StructField,
    StructType,
    TimestampNTZType,
    TimestampType,
    VariantType,
    YearMonthIntervalType,
)
from pyspark.sql.udtf import UserDefinedTableFunction

from totalorder.jobs.spark.cores import count_tasks
from totalorder.jobs.storage.files import files_of
from totalorder.sinks.audit.cycles import CycleFinder
from totalorder.sinks.audit.definitions import audits, words_used
from totalorder.sinks.audit.failures import spark_errors
from totalorder.sinks.audit.query.engine import Engine, Row, StepReporter, with_times
from totalorder.sinks.audit.query.root import READ_ORDER, check_columns, no_table, table_path
from totalorder.sinks.audit.query.sql_text import Value, bound
from totalorder.sinks.audit.window import Window
from totalorder.sinks.decode import RECORD_KEY
from totalorder.sinks.delta_api import is_table
from totalorder.sinks.local_reader import read_small
from totalorder.sinks.schema import PROOFS_NAME, TABLES
from totalorder.sinks.session import INTERPRETED, to_frame

SHUFFLE_PARTITIONS = "spark.sql.shuffle.partitions"
FEW_ROWS = INTERPRETED | {SHUFFLE_PARTITIONS: "1", "spark.sql.adaptive.enabled": "false"}
"""Spark settings for tiny tables, where adaptive replanning and extra tasks cost more than the rows do."""
STREAMING_CONF = {
    "spark.sql.files.maxPartitionBytes": "8m",
    "spark.sql.adaptive.advisoryPartitionSizeInBytes": "8m",
    "spark.sql.adaptive.coalescePartitions.initialPartitionNum": "512",
}
"""Spark settings for `stream` without a limit. They keep the partitions small, which the driver holds in turn."""
_FEW = 20_000
"""The maximum total number of rows for which FEW_ROWS applies."""
_TIME_ZONE = "spark.sql.session.timeZone"
_TASKS_PER_CORE = 3
_LARGE = ("events", "deliveries")
_FIND_CYCLE = "find_circle"
_NESTED = (ArrayType, MapType, StructType)
_CAST_TO_STRING = (
    TimestampType,
    TimestampNTZType,
    DateType,
    YearMonthIntervalType,
    CalendarIntervalType,
    VariantType,
)


class SparkEngine(Engine):
    """An `Engine` in a Spark session, whose temporary views and settings it changes.

    Args:
        spark: A session with Delta support.
        root: The directory or URI of the tables, or None if the window's rows already exist as views.
        window: The part of the tables that the queries see.
        sql: The queries that will run. By default, all tables and views are opened. Large tables are not read yet.

    Raises:
        SettingsError: A table is missing.
    """

    def __init__(
        self, spark: SparkSession, root: str | None, window: Window, *, sql: Iterable[str] | None = None
    ) -> None:
        self._spark, self._window = spark, window
        self._cached: Sequence[str] = ()
        """The tables that Spark will cache when it first reads them."""
        words = words_used(sql)
        if root is not None:
            # Hadoop cannot parse the relative path "a:b/events".
            self._open_tables(root if "://" in root else os.path.abspath(root), words)
        self._create_views(words)

    def _open_tables(self, root: str, words: Set[str]) -> None:
        names = [name for name in READ_ORDER if name in words]
        if not self._read_if_small(root, names):
            for name in names:
                frame = open_table(self._spark, root, name, self._window)
                if name in _LARGE and "complete" in words:
                    # Every audit then gets even tasks, however few the files are.
                    frame = frame.repartition(*RECORD_KEY)
                frame.createOrReplaceTempView(name)
            if len(names) > 1:  # Cache them, so that all queries see the same rows.
                self._cached = names
                for name in names:
                    self._spark.table(name).cache()

        proofs = table_path(root, PROOFS_NAME)
        if PROOFS_NAME in words and is_table(self._spark, proofs):
            self._spark.read.format("delta").load(proofs).createOrReplaceTempView(PROOFS_NAME)

    def _read_if_small(self, root: str, names: Sequence[str]) -> bool:
        """Loads the tables if all are small, in the given order so that none is older than an earlier one."""
        total = 0
        for name in names:
            rows = read_small(root, name)
            if rows is None:
                return False
            check_columns(root, name, rows.column_names)
            if (wanted := self._window.filter(name)) is not None:
                rows = rows.filter(wanted)
            to_frame(self._spark, rows).createOrReplaceTempView(name)
            total += len(rows)

        for key, value in (FEW_ROWS if total <= _FEW else INTERPRETED).items():
            self._spark.conf.set(key, value)
        return True

    def _create_views(self, words: Set[str]) -> None:
        if _FIND_CYCLE in words:
            self._spark.udtf.register(_FIND_CYCLE, UserDefinedTableFunction(CycleFinder, CycleFinder.RETURNS))
        if "baseline" in words:
            to_frame(self._spark, self._window.baseline).createOrReplaceTempView("baseline")
        for audit in audits():
            if audit.view and audit.view in words:
                with spark_errors(f"the view {audit.view}"):
                    self._spark.sql(audit.sql).cache().createOrReplaceTempView(audit.view)

    def stream(
        self, sql: str, values: Mapping[str, Value] = {}, *, max_rows: int | None = None, where: str = "the query"
    ) -> tuple[tuple[str, ...], Iterator[Row]]:
        """Returns the column names and rows. Without a limit, the driver holds one partition at a time."""
        with spark_errors(where):
            frame = self._spark.sql(bound(sql, values))
            columns = tuple(frame.columns)

        def rows() -> Iterator[Row]:
            with spark_errors(where):
                if max_rows is None:
                    yield from with_times(_readable(frame).toLocalIterator(), _time_columns(frame))
                else:
                    yield from with_times(_readable(frame.limit(max_rows)).collect(), _time_columns(frame))

        return columns, rows()

    def query(
        self, sql: str, values: Mapping[str, Value] = {}, *, max_rows: int | None = None, where: str = "the query"
    ) -> tuple[tuple[str, ...], list[Row]]:
        """Returns the column names and rows, with one Spark job for all partitions."""
        with spark_errors(where):
            frame = self._spark.sql(bound(sql, values))
            limited = frame if max_rows is None else frame.limit(max_rows)
            return tuple(frame.columns), list(with_times(_readable(limited).collect(), _time_columns(frame)))

    def check(self, sql: str, values: Mapping[str, Value] = {}, *, where: str = "the query") -> None:
        """Raises SettingsError if Spark cannot analyze a query."""
        with spark_errors(where):
            self._spark.sql(bound(sql, values))

    def load(self, report_step: StepReporter) -> None:
        """Fills the cache with the tables that are not in memory yet."""
        for at, name in enumerate(self._cached, 1):
            step = f"Reading table {name}, {at} of {len(self._cached)} …"
            with report_step(step), spark_errors(f"the table {name}"):
                self._spark.table(name).count()

    def close(self) -> None:
        """Removes the views, and frees the rows that are cached for them."""
        with spark_errors("the views"):
            for name in (*(audit.view for audit in audits() if audit.view), *TABLES):
                self._spark.catalog.dropTempView(name)


def shuffle_conf(spark: SparkSession, chosen: Mapping[str, str]) -> dict[str, str]:
    """Returns the settings that divide the audits among the cores. Values that the user has `chosen` come first."""
    own = {
        SHUFFLE_PARTITIONS: str(_TASKS_PER_CORE * count_tasks(spark.sparkContext)),
        # Spark would not broadcast a table with few keys, such as one subscriber's grants. One task would then join all
        # of that subscriber's rows.
        "spark.sql.adaptive.nonEmptyPartitionRatioForBroadcastJoin": "0",
        # Otherwise a cached view whose last join turns into a broadcast keeps the partitions of that join's key.
        "spark.sql.optimizer.canChangeCachedPlanOutputPartitioning": "true",
        # Sequence numbers compress so well that the default of 1 MB would leave 200,000 rows in one task.
        "spark.sql.adaptive.coalescePartitions.minPartitionSize": "128k",
    }
    return {name: chosen.get(name, value) for name, value in own.items()}


def _readable(frame: DataFrame) -> DataFrame:
    """Casts types that Python may not represent, such as the year 58881, to strings. Column names may repeat."""
    plain = frame.toDF(*(f"column{at}" for at in range(len(frame.columns))))
    columns = []
    for field in plain.schema:
        kind = _as_text(field.dataType)
        column = F.col(field.name) if kind == field.dataType else F.col(field.name).cast(kind)
        columns.append(_with_text_keys(column, kind))

    # A cast keeps the zone that the session has when Spark analyzes it. The query itself keeps the user's zone.
    conf = frame.sparkSession.conf
    users_zone = str(conf.get(_TIME_ZONE))
    conf.set(_TIME_ZONE, "UTC")
    try:
        return plain.select(*columns)
    finally:
        conf.set(_TIME_ZONE, users_zone)


def _time_columns(frame: DataFrame) -> list[int]:
    return [at for at, field in enumerate(frame.schema) if isinstance(field.dataType, TimestampType)]


def _with_text_keys(column: Column, kind: DataType) -> Column:
    """Converts the map keys that a Python dictionary may not take: bytes to Base64, and nested values to JSON."""
    if not _has_such_keys(kind):
        return column
    if isinstance(kind, ArrayType):
        return F.transform(column, lambda item: _with_text_keys(item, kind.elementType))
    if isinstance(kind, StructType):
        fields = (_with_text_keys(column[field.name], field.dataType).alias(field.name) for field in kind)
        return F.when(column.isNotNull(), F.struct(*fields))

    assert isinstance(kind, MapType)
    if isinstance(kind.keyType, BinaryType):
        column = F.transform_keys(column, lambda key, _: F.translate(F.base64(key), "\r\n", ""))
    elif isinstance(kind.keyType, _NESTED):
        column = F.transform_keys(column, lambda key, _: F.to_json(key))
    return F.transform_values(column, lambda _, value: _with_text_keys(value, kind.valueType))


def _has_such_keys(kind: DataType) -> bool:
    if isinstance(kind, MapType):
        return isinstance(kind.keyType, (BinaryType, *_NESTED)) or _has_such_keys(kind.valueType)
    if isinstance(kind, StructType):
        return any(_has_such_keys(field.dataType) for field in kind)
    return isinstance(kind, ArrayType) and _has_such_keys(kind.elementType)


def _as_text(kind: DataType) -> DataType:
    if isinstance(kind, ArrayType):
        return ArrayType(_as_text(kind.elementType), kind.containsNull)
    if isinstance(kind, MapType):
        return MapType(_as_text(kind.keyType), _as_text(kind.valueType), kind.valueContainsNull)
    if isinstance(kind, StructType):
        fields = [StructField(field.name, _as_text(field.dataType), field.nullable) for field in kind]
        return StructType(fields)
    return StringType() if isinstance(kind, _CAST_TO_STRING) else kind


def open_table(spark: SparkSession, root: str, name: str, window: Window) -> DataFrame:
    """Returns a table's rows in the window. Raises SettingsError if it is missing or lacks a column."""
    path = table_path(root, name)
    with spark_errors(f"the table {path}"):
        if not is_table(spark, path):
            # Delta also says so if it may not read the log. Listing the log then raises the real cause.
            files_of(root, lambda: spark).names(f"{name}/_delta_log")
            raise no_table(root, name)
        frame = spark.read.format("delta").load(path)
        frame = frame.withColumns(
            {each.name: F.lit(None).cast(each.type) for each in TABLES[name].to_add(frame.columns)}
        )
        check_columns(root, name, frame.columns)
        if (wanted := window.where(name)) is None:
            return frame
        return frame.where(wanted)

"""Calls Delta Lake's JVM library (delta-spark) through its public Java API.

Delta's Python package wraps the same API, but it cannot be installed beside the newest pyspark (docs/adr/0026). The API
does not report transactions, so those are read from the files of a table's log, which Delta's protocol specifies.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from py4j.java_gateway import JavaPackage
from py4j.protocol import Py4JJavaError
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from totalorder.errors import EnvironmentProblem
from totalorder.jobs.storage.files import HadoopStore
from totalorder.sinks.schema import Table

LOG = "_delta_log"
DELTA_ERRORS = (PySparkException, Py4JJavaError)
"""What a Delta call raises. pyspark has no classes for Delta's own exceptions, such as commit conflicts."""


def is_table(spark: SparkSession, path: str) -> bool:
    """Returns whether there is a Delta table at `path`."""
    return bool(_api(spark).isDeltaTable(spark._jsparkSession, path))


def create(spark: SparkSession, path: str, table: Table, properties: Mapping[str, str]) -> None:
    """Creates a table that is clustered by its layout columns, unless there already is a table at `path`."""
    api, session = _api(spark), spark._jsparkSession
    jvm: Any = spark._jvm
    if "://" in path:  # Delta compares the name with Hadoop's spelling of the location, file:/a for file:///a.
        path = str(jvm.org.apache.hadoop.fs.Path(path).toString())
    # Given only a location, Delta would put it between backticks without escaping it.
    builder = api.createIfNotExists(session).tableName(in_sql(path)).location(path).comment(table.comment)
    for column in table.columns:
        field = api.columnBuilder(session, column.name).dataType(column.type).nullable(column.nullable)
        builder = builder.addColumn(field.comment(column.comment).build())
    for key, value in properties.items():
        builder = builder.property(key, value)
    builder.clusterBy(jvm.PythonUtils.toSeq(list(table.layout))).execute()


def upsert(path: str, rows: DataFrame, *, on: str, update_if: str, update: Mapping[str, str]) -> None:
    """Merges rows into a table. The SQL expressions call the table `old` and the rows `new`.

    Args:
        path: The table's location.
        rows: The rows. Those that match no row of the table are inserted.
        on: The condition under which two rows match.
        update_if: The condition under which a matching row of the table is updated.
        update: The new value of each updated column.
    """
    merge = _at(rows.sparkSession, path).alias("old").merge(rows.alias("new")._jdf, on)
    merge.whenMatched(update_if).updateExpr(dict(update)).whenNotMatched().insertAll().execute()


def vacuum(spark: SparkSession, path: str) -> None:
    """Deletes the files that no table version within the table's retention needs."""
    _at(spark, path).vacuum()


def file_count(spark: SparkSession, path: str) -> int:
    """Returns the number of data files in the table's current version."""
    return int(_at(spark, path).detail().head().getAs("numFiles"))


def version(spark: SparkSession, path: str) -> int:
    """Returns the table's current version, at the cost of a Spark job."""
    return int(_at(spark, path).history(1).head().getAs("version"))


def schema(spark: SparkSession, path: str) -> StructType:
    """Returns the table's columns."""
    return DataFrame(_at(spark, path).toDF(), spark).schema


def details(spark: SparkSession, path: str) -> tuple[dict[str, str], bool]:
    """Returns the table's properties, and whether it has data files."""
    row = DataFrame(_at(spark, path).detail(), spark).collect()[0]
    return row["properties"], bool(row["numFiles"])


def set_properties(spark: SparkSession, path: str, wanted: Mapping[str, str]) -> None:
    """Sets table properties, unless they have these values. A change makes every concurrent commit fail."""
    found, _ = details(spark, path)
    if not wanted.items() <= found.items():
        pairs = ", ".join(f"'{key}' = '{value}'" for key, value in wanted.items())
        spark.sql(f"ALTER TABLE {in_sql(path)} SET TBLPROPERTIES ({pairs})")


def in_sql(path: str) -> str:
    """Returns the SQL identifier for the table at a path."""
    escaped = path.replace("`", "``")
    return f"delta.`{escaped}`"


def commit(files: HadoopStore, table: str, version: int) -> str | None:
    """Returns the text of a commit, or None if it has expired or does not exist yet."""
    return files.read(f"{table}/{LOG}/{version:020d}.json")


def commits(files: HadoopStore, table: str, *, after: int, through: int) -> Iterator[tuple[int, str]]:
    """Yields the versions and texts of the commits in this range, from the newest back to the first expired one."""
    for version in range(through, after, -1):
        if (text := commit(files, table, version)) is None:
            return
        yield version, text


def last_number(files: HadoopStore, table: str, version: int, app_id: str) -> int:
    """Returns a writer's last transaction number, at this version of the table or later, or 0."""
    for at, text in commits(files, table, after=-1, through=version):
        if numbers := _numbers(text.encode(), app_id):
            return max(numbers)
        if checkpoint := files.read_bytes(f"{table}/{LOG}/{at:020d}.checkpoint.parquet"):
            return max(_numbers(checkpoint, app_id), default=0)
    # Other kinds of checkpoint have names that only a listing gives, which is slow for the log of a busy table.
    names = (name for name in files.names(f"{table}/{LOG}") if ".checkpoint." in name and name[0].isdecimal())
    found = (files.read_bytes(f"{table}/{LOG}/{name}") or b"" for name in names)
    return max((number for data in found for number in _numbers(data, app_id)), default=0)


def _numbers(data: bytes, app_id: str) -> list[int]:
    """Returns the writer's transaction numbers in a file of the log, which is Parquet or has one JSON object a line."""
    if data.startswith(b"PAR1"):
        actions = pq.ParquetFile(pa.BufferReader(data)).read(["txn"]).drop_null().to_pylist()
    else:
        actions = [json.loads(line) for line in data.splitlines() if b'"txn"' in line]
    return [txn["version"] for action in actions if (txn := action.get("txn")) and txn["appId"] == app_id]


def _api(spark: SparkSession) -> Any:
    jvm: Any = spark._jvm
    if isinstance(api := jvm.io.delta.tables.DeltaTable, JavaPackage):  # py4j's value for an unknown class
        raise EnvironmentProblem(
            "The Spark session has no Delta Lake",
            remedy="Start it with Delta's package, extension and catalog, or let the job start its own session",
        )
    return api


def _at(spark: SparkSession, path: str) -> Any:
    return _api(spark).forPath(spark._jsparkSession, path)

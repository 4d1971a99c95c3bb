"""Calls Delta Lake's JVM library (delta-spark) through its public Java API.

Delta's Python package wraps the same API, but it cannot be installed beside the newest pyspark (docs/adr/0026).
"""

from collections.abc import Mapping
from typing import Any

from py4j.java_gateway import JavaPackage
from py4j.protocol import Py4JJavaError
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructType

from totalorder.errors import EnvironmentProblem
from totalorder.sinks.schema import Table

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


def vacuum(spark: SparkSession, path: str, hours: float) -> None:
    """Deletes the files that no table version of the last `hours` needs."""
    _at(spark, path).vacuum(float(hours))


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

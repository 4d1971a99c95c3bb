"""Reads a domain's order as a Spark DataFrame (docs/guides/dataframes.md)."""

from typing import TYPE_CHECKING

from totalorder.errors import EnvironmentProblem

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

__all__ = ["register"]


def register(spark: "SparkSession") -> None:
    """Make `spark.read.format("totalorder")` and `spark.readStream.format("totalorder")` available in a session.

    Args:
        spark: The session. Its executors need this package too.

    Raises:
        EnvironmentProblem: Spark is older than 4.2.
    """
    if tuple(map(int, spark.version.split(".")[:2])) < (4, 2):
        raise EnvironmentProblem(f"Unsupported Spark: {spark.version}", remedy="The source needs Spark 4.2 or newer")
    from totalorder.spark.source import OrderSource

    spark.dataSource.register(OrderSource)

"""Reads a domain's order as a Spark DataFrame (docs/guides/dataframes.md)."""

from typing import TYPE_CHECKING

from totalorder.local.spark_versions import check_version

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

__all__ = ["register"]


def register(spark: "SparkSession") -> None:
    """Make `spark.read.format("totalorder")` and `spark.readStream.format("totalorder")` available in a session.

    Args:
        spark: The session. Its executors, and the server of Spark Connect, need this package too.

    Raises:
        EnvironmentProblem: The session is one of Spark 3.
    """
    check_version()
    from totalorder.spark.source import OrderSource

    spark.dataSource.register(OrderSource)

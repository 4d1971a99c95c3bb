"""Reads a domain's order as a Spark DataFrame (docs/guides/dataframes.md)."""

from typing import TYPE_CHECKING

from totalorder.spark_versions import check_session

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

__all__ = ["register"]


def register(spark: "SparkSession") -> None:
    """Make `spark.read.format("totalorder")` and `spark.readStream.format("totalorder")` available in a session.

    Args:
        spark: The session. Its executors need this package too.

    Raises:
        EnvironmentProblem: The session is one of Spark 3 or of Spark Connect.
    """
    check_session(spark)
    from totalorder.spark.source import OrderSource

    spark.dataSource.register(OrderSource)

"""Counts the cores of a Spark application's executors."""

from typing import Any

from py4j.protocol import Py4JError
from pyspark import SparkContext


def count_cores(context: SparkContext) -> int:
    """Returns how many tasks can run at once, and at least 1.

    `defaultParallelism` is only the fallback, because `spark.default.parallelism` overrides it, and platforms set that
    to a multiple of the cores.
    """
    java: Any = context._jsc
    try:
        scala = java.sc()
        return max(1, int(scala.maxNumConcurrentTasks(scala.resourceProfileManager().defaultResourceProfile())))
    except Py4JError:  # Spark has no public call for this, and a platform may withhold it.
        return int(context.defaultParallelism)

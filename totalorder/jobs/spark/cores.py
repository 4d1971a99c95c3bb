"""Counts the cores of a Spark application's executors, and the tasks that they should get."""

from typing import Any

from py4j.protocol import Py4JError
from pyspark import SparkContext

from totalorder.errors import SettingsError

PARALLELISM = "spark.default.parallelism"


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


def check_parallelism(chosen: str | None) -> None:
    """Raises SettingsError for an invalid value of PARALLELISM. Spark checks it only in some of its jobs."""
    if chosen is not None and not (chosen.strip().isdecimal() and int(chosen) > 0):
        raise SettingsError(
            f"Invalid Spark setting: {PARALLELISM}={chosen!r}",
            remedy="Give a number of tasks from 1 on, or remove it to use the executors' cores",
        )


def count_tasks(context: SparkContext) -> int:
    """Returns how many tasks a stage should have.

    Dynamic allocation adds executors only for tasks that have to wait, so it gets more tasks than there are cores.
    """
    if (chosen := context._conf.get(PARALLELISM)) is not None:  # `getConf` would copy all settings.
        return int(chosen)
    return count_cores(context) * (2 if may_grow(context) else 1)


def may_grow(context: SparkContext) -> bool:
    """Returns whether dynamic allocation applies. Spark ignores it without a cluster."""
    is_enabled = (context._conf.get("spark.dynamicAllocation.enabled") or "").lower() == "true"
    return is_enabled and not context._jsc.isLocal()

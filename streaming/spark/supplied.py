"""Borrows a session that was running before the job started, as in a notebook or on Databricks."""

import sys
from collections.abc import Mapping
from weakref import WeakSet

from pyspark import SparkContext
from pyspark.sql import SparkSession

from totalorder.spark_versions import connect_refused

OWN: WeakSet[SparkContext] = WeakSet()
"""The contexts that totalorder has started."""
_FORMER: dict[str, str | None] = {}
"""The values that the session's settings had before any job changed them."""
_BORROWED: list[SparkSession] = []


def find() -> SparkSession | None:
    """Returns the running session, unless totalorder started it. Raises EnvironmentProblem for Spark Connect."""
    connect = sys.modules.get("pyspark.sql.connect.session")
    if connect is not None and connect.SparkSession.getActiveSession() is not None:
        raise connect_refused("the active session is a remote one")
    context = SparkContext._active_spark_context
    if context is None or context in OWN:
        return None
    return SparkSession.builder.getOrCreate()


def borrow(spark: SparkSession, conf: Mapping[str, str]) -> None:
    """Applies those of the settings that a running session accepts, until `give_back`."""
    _BORROWED.append(spark)
    # Delta registers its settings only when it is first used.
    keys = [key for key in conf if key.startswith("spark.databricks.delta.") or spark.conf.isModifiable(key)]
    apply(spark, {key: conf[key] for key in keys if not key.startswith("spark.sql.catalog.")})


def apply(spark: SparkSession, conf: Mapping[str, str]) -> None:
    """Changes a session's settings, and remembers the former values if it is borrowed."""
    for key, value in conf.items():
        if spark in _BORROWED:
            _FORMER.setdefault(key, spark.conf.get(key, None))
        spark.conf.set(key, value)


def isolated(spark: SparkSession) -> SparkSession:
    """Returns a session with the same settings, whose views and further settings do not affect the user's."""
    own = spark.newSession()
    apply(own, dict(spark.conf.getAll.items() - own.conf.getAll.items()))
    return own


def give_back(spark: SparkSession) -> bool:
    """Returns whether the session was borrowed. The last job to give it back restores its settings."""
    if spark not in _BORROWED:
        return False
    _BORROWED.remove(spark)
    while _FORMER and not _BORROWED:
        key, value = _FORMER.popitem()
        if value is None:
            spark.conf.unset(key)
        else:
            spark.conf.set(key, value)
    return True

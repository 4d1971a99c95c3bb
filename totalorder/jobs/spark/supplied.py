"""Runs a job beside a session that was running before it started, as in a notebook or on Databricks."""

import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from pyspark import SparkContext
from pyspark.errors import AnalysisException
from pyspark.sql import DataFrame, SparkSession

from totalorder.local.spark_versions import connect_refused

OWN: WeakSet[SparkContext] = WeakSet()
"""The contexts that totalorder has started."""


class Isolated(SparkSession):
    """A session that never becomes the active one, which the user's code would then get from `SparkSession.active`."""

    def createDataFrame(self, data: Any, *args: Any, **more: Any) -> DataFrame:  # noqa: N802
        """Converts an Arrow table. SparkSession's own method would first activate the session, for all threads."""
        frame: DataFrame = super(SparkSession, self).createDataFrame(data, *args, **more)
        return frame


def find() -> SparkSession | None:
    """Returns the running session, unless totalorder started it. Raises EnvironmentProblem for Spark Connect."""
    connect = sys.modules.get("pyspark.sql.connect.session")
    if connect is not None and connect.SparkSession.getActiveSession() is not None:
        raise connect_refused("the active session is a remote one")
    context = SparkContext._active_spark_context
    if context is None or context in OWN:
        return None
    return SparkSession.builder.getOrCreate()


def isolated(spark: SparkSession, conf: Mapping[str, str] = {}) -> SparkSession:
    """Returns a new session of the same context, whose views, queries and settings do not affect `spark`.

    It has the current settings of `spark`, such as storage credentials and catalogs, and those of `conf` that a running
    session accepts.
    """
    own = Isolated(spark.sparkContext, spark.newSession()._jsparkSession)
    for key, value in spark.conf.getAll.items() - own.conf.getAll.items():
        with suppress(AnalysisException):  # A builder also stores the context's settings, where they have no effect.
            own.conf.set(key, value)
    # Delta registers its settings only when it is first used.
    keys = [key for key in conf if key.startswith("spark.databricks.delta.") or own.conf.isModifiable(key)]
    apply(own, {key: conf[key] for key in keys if not key.startswith("spark.sql.catalog.")})
    return own


def apply(spark: SparkSession, conf: Mapping[str, str]) -> None:
    """Changes a session's settings."""
    for key, value in conf.items():
        spark.conf.set(key, value)

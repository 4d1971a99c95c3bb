"""Measures the memory of a Spark session's JVM and of the Python processes that it started."""

from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psutil
from pyspark.sql import SparkSession

from totalorder.bench.harness.usage import descendants, resident_mb

_MB = 1e6


@dataclass(frozen=True, kw_only=True)
class SessionMemory:
    """Memory use in megabytes.

    Attributes:
        java_mb: The JVM's resident size, which does not shrink between queries.
        heap_mb: The heap in use after a full garbage collection.
        python_mb: The resident size of the Python processes, with shared pages counted once.
    """

    java_mb: float
    heap_mb: float
    python_mb: float


def memory_of(spark: SparkSession) -> SessionMemory:
    """Runs a full garbage collection and measures the session. Its JVM must run on this machine."""
    java: Any = spark.sparkContext._jvm.java.lang  # type: ignore[union-attr]
    java.System.gc()
    runtime = java.Runtime.getRuntime()
    pid = int(java.ProcessHandle.current().pid())
    python = 0
    for process in descendants(pid):
        with suppress(psutil.Error):  # The process may have exited.
            python += process.memory_full_info().pss
    heap = runtime.totalMemory() - runtime.freeMemory()
    return SessionMemory(java_mb=resident_mb(pid), heap_mb=heap / _MB, python_mb=python / _MB)

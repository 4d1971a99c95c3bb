"""Warms up Spark before the query is reported ready: starts the Python workers and compiles the kernel."""

from typing import Any

import structlog
from pyspark.sql import SparkSession
from pyspark.sql.streaming.query import StreamingQuery
from pyspark.sql.types import IntegerType
from pyspark.sql.udf import _wrap_function

from totalorder._native import REMEDY, is_compiled
from totalorder.common.wait_notice import when_long
from totalorder.jobs.spark.cores import count_cores
from totalorder.kafka.decoding import kernel as decoder
from totalorder.sequencer import kernel

COMPILING = "compiling the stamping kernel, once on this machine"
STARTING = "Python workers are slow to start"
NOT_COMPILED = "executors read more slowly, because their decoder is not compiled"
_STATE_WORKER = "pyspark.sql.streaming.transform_with_state_driver_worker"


def warm(spark: SparkSession) -> None:
    """Makes the Python worker on every core compile or load the kernel, so that no batch has to wait for it."""
    cores = count_cores(spark.sparkContext)
    word = STARTING if is_kept() else COMPILING
    with when_long(lambda: structlog.get_logger().info(word)):
        have_decoder = spark.sparkContext.range(0, cores, numSlices=cores).map(_warm_worker).collect()
    if not all(have_decoder):
        structlog.get_logger().warning(NOT_COMPILED, remedy=REMEDY)


def _warm_worker(_: object) -> bool:
    """Returns whether this worker has the compiled decoder. Its installation may differ from the driver's."""
    kernel.warm()
    return is_compiled(decoder)


def is_kept() -> bool:
    """Returns whether the compiled kernel is already cached on this machine's disk."""
    caches = [getattr(function, "_cache", None) for function in (kernel.stamp_while_room, kernel.gather_into)]
    files = [getattr(cache, "_cache_file", None) for cache in caches]  # None if there is no writable cache directory.
    return all(file is not None and bool(file._load_index()) for file in files)


def await_worker(spark: SparkSession, query: StreamingQuery) -> None:
    """Waits until the Python process that a query with transformWithState starts has responded.

    Spark raises an error if that takes more than 10 s. Running a batch already starts such a process. An idle query
    would only start it at its first event, so in that case this function starts one to detect a failure early.
    """
    progress = query.lastProgress
    if progress is None or "addBatch" not in progress.durationMs:
        _probe_worker(spark)


def _probe_worker(spark: SparkSession) -> None:
    jvm: Any = spark.sparkContext._jvm
    function = _wrap_function(spark.sparkContext, _nothing, IntegerType())
    runner = jvm.org.apache.spark.api.python.StreamingPythonRunner.apply(function, "", "", _STATE_WORKER)
    try:
        runner.init()
    finally:
        runner.stop()


def _nothing(*_: object) -> None:
    """A placeholder function for the worker. It is never called."""

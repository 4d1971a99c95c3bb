"""Lets a trigger take as many cuts as the executors can stamp at once, and has them read (ADR 113)."""

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from py4j.protocol import Py4JError
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from totalorder.jobs.spark.cores import count_tasks, may_grow
from totalorder.streaming.checkpoint.mailbox import READ, TALLIES, SourceMailbox
from totalorder.streaming.driver.executor_requests import ExecutorRequests

_COUNT_EVERY_S = 2.0
_SPARK_ERRORS = (Py4JError, PySparkException, AttributeError)
"""The last is from a stopped session."""


def serve(spark: SparkSession, mailbox: SourceMailbox, read: Callable[[Sequence[bytes]], list[bytes]]) -> None:
    """Reports the number of tasks to the source, and runs its reads until its mailbox is removed or Spark stops."""
    counted_s, requests = -math.inf, None
    with suppress(OSError):
        while mailbox.folder.exists():
            if time.monotonic() >= counted_s + _COUNT_EVERY_S:
                counted_s = time.monotonic()
                with suppress(*_SPARK_ERRORS):
                    context = spark.sparkContext
                    mailbox.give_tasks(count_tasks(context))
                    if may_grow(context):
                        requests = requests or ExecutorRequests(context)
                        requests.withdraw_if_calm(counted_s)
            if (request := mailbox.take(READ)) is not None:
                cut, plans = request
                mailbox.put(TALLIES, (cut, read(plans)))
                if requests is not None:
                    with suppress(*_SPARK_ERRORS):
                        requests.note_trigger(len(plans), time.monotonic())

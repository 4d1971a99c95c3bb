"""Lets a trigger take as many cuts as the executors can stamp at once, and has them read (ADR 113)."""

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from pyspark.sql import SparkSession

from totalorder.jobs.spark.cores import count_tasks, may_grow
from totalorder.jobs.spark.worker_errors import SESSION_ERRORS
from totalorder.streaming.checkpoint.mailbox import READ, TALLIES, SourceMailbox
from totalorder.streaming.driver.executor_requests import ExecutorRequests

_COUNT_EVERY_S = 2.0


def serve(spark: SparkSession, mailbox: SourceMailbox, read: Callable[[Sequence[bytes]], list[bytes]]) -> None:
    """Reports the number of tasks to the source, and runs its reads until its mailbox is removed."""
    counted_s, requests = -math.inf, None
    with suppress(OSError):
        while mailbox.folder.exists():
            if time.monotonic() >= counted_s + _COUNT_EVERY_S:
                counted_s = time.monotonic()
                with suppress(*SESSION_ERRORS):
                    context = spark.sparkContext
                    mailbox.give_tasks(count_tasks(context))
                    if may_grow(context):
                        requests = requests or ExecutorRequests(context)
                        requests.withdraw_if_calm(counted_s)
            if (request := mailbox.take(READ)) is not None:
                cut, plans = request
                mailbox.put(TALLIES, (cut, read(plans)))
                if requests is not None:
                    with suppress(*SESSION_ERRORS):
                        requests.note_trigger(len(plans), time.monotonic())

"""Lets a trigger take as many cuts as the executors can stamp at once, and has them read (ADR 113)."""

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from py4j.protocol import Py4JError
from pyspark import SparkContext
from pyspark.sql import SparkSession

from totalorder.jobs.spark.cores import count_cores
from totalorder.streaming.checkpoint.mailbox import READ, TALLIES, SourceMailbox

_COUNT_EVERY_S = 2.0


def serve(spark: SparkSession, mailbox: SourceMailbox, read: Callable[[Sequence[bytes]], list[bytes]]) -> None:
    """Reports the number of tasks to the source, and runs its reads until its mailbox is removed or Spark stops."""
    counted_s = -math.inf
    with suppress(OSError):
        while mailbox.folder.exists():
            if time.monotonic() >= counted_s + _COUNT_EVERY_S:
                counted_s = time.monotonic()
                with suppress(Py4JError, AttributeError):  # The last is from a stopped session.
                    mailbox.give_tasks(count_tasks(spark.sparkContext))
            if (request := mailbox.take(READ)) is not None:
                mailbox.put(TALLIES, (request[0], read(request[1])))


def count_tasks(context: SparkContext) -> int:
    """Returns how many tasks a stage should have.

    Dynamic allocation adds executors only for tasks that have to wait, so it gets more tasks than there are cores.
    """
    conf = context.getConf()
    if (chosen := conf.get("spark.default.parallelism")) is not None:
        return int(chosen)
    may_grow = (conf.get("spark.dynamicAllocation.enabled") or "").lower() == "true"
    return count_cores(context) * (2 if may_grow else 1)

"""Lets the source use the executors' cores if `reading_tasks` is not set (ADR 57).

With one shard, the query is a single task, because a shuffle would slow down every small batch. A thread in the driver
therefore reads large batches in a Spark job of their own. If that fails, the query reads them and reports any error.
"""

import time
from contextlib import ExitStack, suppress
from functools import partial

import structlog
from py4j.protocol import Py4JError
from pyspark import SparkContext
from pyspark.sql import SparkSession

from totalorder.errors import Error
from totalorder.jobs.spark.cores import count_cores
from totalorder.streaming.checkpoint.mailbox import READ, ROWS, SourceMailbox
from totalorder.streaming.source.rows import decode_plan, read_share
from totalorder.streaming.source.settings import SourceSettings
from totalorder.streaming.source.shares import MIN_CORES

_CORES_EVERY_S, _POLL_S = 2.0, 0.005
_MAX_ROWS = 32
"""About how many rows of 8 MB the driver collects. Only a flood of large control records needs more."""


def serve(spark: SparkSession, source: SourceSettings) -> None:
    """Reports the executors' cores to the source, and runs its reads until its mailbox is removed or Spark stops."""
    mailbox, cores, counted_s = SourceMailbox(source.folder), 0, -_CORES_EVERY_S
    with suppress(OSError, Py4JError, AttributeError), ExitStack() as stack:  # The last is from a stopped session.
        stack.callback(mailbox.give_cores, 0)
        while mailbox.folder.exists():
            if time.monotonic() >= counted_s + _CORES_EVERY_S:
                cores, counted_s = count_cores(spark.sparkContext), time.monotonic()
                mailbox.give_cores(cores)
            if (request := mailbox.take(READ)) is not None:
                mailbox.put(ROWS, (request[0], _read_all(spark.sparkContext, source, request[1])))
            time.sleep(_POLL_S if source.shards == 1 and cores >= MIN_CORES else _CORES_EVERY_S)


def _read_all(context: SparkContext, source: SourceSettings, plans: list[bytes]) -> list[bytes]:
    """Returns the rows of all shares, or none if a task fails."""
    try:
        shares = context.parallelize(enumerate(plans), len(plans)).map(partial(_read, source, len(plans))).collect()
    except Py4JError as error:
        structlog.get_logger().warning("reading a batch in one task", reason=str(error)[:300])
        return []
    return [row for rows in shares for row in rows] if all(shares) else []


def _read(source: SourceSettings, shares: int, share: tuple[int, bytes]) -> list[bytes]:
    with suppress(Error):  # Spark would retry the task and log tracebacks.
        rows = read_share(decode_plan(share[1], source), share[0], shares)
        return rows if len(rows) <= 1 + _MAX_ROWS // shares else []
    return []

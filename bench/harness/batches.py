"""Collects batch timings from Spark's query progress reports."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from pyspark.sql.streaming.listener import StreamingQueryProgress
from pyspark.sql.streaming.query import StreamingQuery

from totalorder.bench.harness.lifecycle import wait_until
from totalorder.jobs.spark.worker_errors import error_from
from totalorder.streaming.query.columns import FIGURES
from totalorder.streaming.query.progress import OBSERVED, Trigger, progress_after

_CHECK_S = 0.25
WHOLE = "triggerExecution"


@dataclass(frozen=True, kw_only=True)
class BatchTime:
    """The number of records that a batch read, and its phase durations in milliseconds under Spark's names."""

    rows: int
    ms: Mapping[str, int]


class BatchTimes:
    """Collects a query's non-empty batches. Spark keeps only a few progress reports, so call `poll` often."""

    def __init__(self, query: StreamingQuery) -> None:
        self._query = query
        self._seen: Trigger | None = None
        self._found: dict[int, BatchTime] = {}

    def poll(self) -> list[BatchTime]:
        """Returns all batches so far, oldest first. Raises Error if the query has failed."""
        for progress in progress_after(self._query, self._seen):
            self._seen = progress.batchId, progress.timestamp
            if rows := records_of(progress):
                self._found[progress.batchId] = BatchTime(rows=rows, ms=dict(progress.durationMs))
        if not self._query.isActive:
            raise error_from(str(self._query.exception()))
        return [self._found[batch] for batch in sorted(self._found)]

    def check(self) -> None:
        """Raises Error if the query has failed."""
        self.poll()

    def until_read(self, rows: int, timeout_s: float) -> list[BatchTime]:
        """Waits until the query has read `rows` rows and returns all batches. Raises Error on a timeout."""
        what = f"Reading {rows:,} events"
        wait_until(lambda: sum(batch.rows for batch in self.poll()) >= rows, what, timeout_s, every_s=_CHECK_S)
        return self.poll()


def records_of(progress: StreamingQueryProgress) -> int:
    """Returns the number of Kafka records in a trigger. The job counts them itself, as it packs several per row."""
    row = progress.observedMetrics.get(OBSERVED)
    figures = row.asDict().get(FIGURES) if row is not None else None
    if not figures:
        return progress.numInputRows
    batches = json.loads(figures)
    return int(sum(counts[name] for counts in batches for name in ("events", "controls", "unroutable")))


def whole_batches(batches: Sequence[BatchTime]) -> list[BatchTime]:
    """Drops the first batch, which includes loading and compiling, and the small batches at the end of a backlog."""
    largest = max(batch.rows for batch in batches)
    return [batch for batch in batches[1:] if batch.rows > largest / 2]


def events_per_s(batches: Sequence[BatchTime]) -> float:
    """Returns the rows of these batches divided by their total trigger time."""
    return 1_000 * sum(batch.rows for batch in batches) / sum(batch.ms[WHOLE] for batch in batches)

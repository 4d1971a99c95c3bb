"""Reads the statistics of a query's finished batches.

This module polls the query instead of using a StreamingQueryListener. For each listener event, pyspark searches every
jar for class names, which uses more JVM time than the batches themselves.
"""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from pyspark.sql.streaming.listener import StreamingQueryProgress
from pyspark.sql.streaming.query import StreamingQuery

from totalorder.jobs.spark.watchdog import last_trigger
from totalorder.streaming.query.columns import FIGURES

OBSERVED = "figures"
"""Name of the observation in the query's plan."""
Trigger = tuple[int, str]
"""A trigger's batch id and timestamp. A trigger that finds no data reports the id of the next batch."""


@dataclass(frozen=True, kw_only=True)
class BatchProgress:
    """A finished batch that had rows.

    Attributes:
        planned: Spark's batch id.
        figures: The statistics from the column `FIGURES`.
        durations_ms: Spark's timings for the batch's trigger.
        looks: The source's latest offset sampling statistics.
        cuts: The number of batches in that trigger.
        trigger_events: The number of events in all of them.
    """

    planned: int
    figures: dict[str, Any]
    durations_ms: dict[str, int]
    looks: dict[str, Any]
    cuts: int
    trigger_events: int


class ProgressReader:
    """Reads a query's progress and returns each batch once.

    A trigger that finds no data reports the id of the next batch, so triggers are identified by both id and timestamp.
    """

    def __init__(self, query: StreamingQuery, looks: Callable[[], dict[str, Any]]) -> None:
        """`looks` returns the source's offset sampling statistics."""
        self._query, self._looks = query, looks
        self._seen: Trigger | None = None

    def read(self) -> Iterator[BatchProgress]:
        """The batches finished since the last call, oldest first."""
        for progress in progress_after(self._query, self._seen) if last_trigger(self._query) != self._seen else ():
            self._seen = _trigger(progress)
            yield from _figures(progress, self._looks)


def progress_after(query: StreamingQuery, seen: Trigger | None) -> list[StreamingQueryProgress]:
    """Returns the progress entries after the trigger `seen`, oldest first, or all entries if Spark no longer has it.

    Unlike pyspark's `recentProgress`, this transfers only the needed entries from the JVM.
    """
    kept = query._jsq.recentProgress()
    found: list[StreamingQueryProgress] = []
    for at in range(len(kept) - 1, -1, -1):
        progress = StreamingQueryProgress.fromJson(json.loads(kept[at].json()))
        if _trigger(progress) == seen:
            break
        found.append(progress)
    return found[::-1]


def _trigger(progress: StreamingQueryProgress) -> Trigger:
    return progress.batchId, progress.timestamp


def _figures(progress: StreamingQueryProgress, looks: Callable[[], dict[str, Any]]) -> Iterator[BatchProgress]:
    row = progress.observedMetrics.get(OBSERVED)
    text = row.asDict().get(FIGURES) if row is not None else None
    batches = json.loads(text) if text else []
    events = sum(figures["events"] for figures in batches)
    for figures in batches:
        yield BatchProgress(
            planned=progress.batchId,
            figures=figures,
            durations_ms=dict(progress.durationMs),
            looks=looks(),
            cuts=len(batches),
            trigger_events=events,
        )

"""Tests that a query's progress yields each batch once, in order, with its statistics."""

import json
from dataclasses import dataclass, field
from itertools import count
from typing import Any, cast
from uuid import UUID

from pyspark.sql.streaming.query import StreamingQuery

from totalorder.jobs.spark.session import KEPT_PROGRESS
from totalorder.streaming.query.progress import OBSERVED, ProgressReader, progress_after

TRIGGERS = count()


@dataclass
class Finished:
    """A fake progress entry in the JVM. `told` counts how often it was transferred to Python."""

    batch_id: int
    figures: str | None
    trigger: int = field(default_factory=lambda: next(TRIGGERS))
    told: int = 0

    def batchId(self) -> int:  # noqa: N802
        return self.batch_id

    def timestamp(self) -> str:
        return f"trigger {self.trigger}"

    def json(self) -> str:
        self.told += 1
        return json.dumps(
            {
                "id": str(UUID(int=1)),
                "runId": str(UUID(int=2)),
                "name": None,
                "timestamp": self.timestamp(),
                "batchId": self.batch_id,
                "batchDuration": self.batch_id,
                "durationMs": {"triggerExecution": self.batch_id},
                "stateOperators": [],
                "sources": [],
                "sink": {"description": "kafka", "numOutputRows": -1},
                "observedMetrics": {OBSERVED: {"figures": self.figures}},
            }
        )


class Query:
    """A fake query that keeps its most recent batches, as Spark does."""

    def __init__(self, *kept: Finished) -> None:
        self.kept = list(kept)

    @property
    def _jsq(self) -> "Query":
        return self

    def recentProgress(self) -> list[Finished]:  # noqa: N802
        return self.kept

    def lastProgress(self) -> Any:  # noqa: N802
        return self.kept[-1] if self.kept else None

    def finish(self, *batch_ids: int) -> None:
        self.kept += [Finished(batch_id, json.dumps([{"batch": batch_id, "events": 1}])) for batch_id in batch_ids]
        del self.kept[:-KEPT_PROGRESS]


def read(reader: ProgressReader) -> list[int]:
    return [batch.figures["batch"] for batch in reader.read()]


def test_each_batch_comes_once_and_in_order() -> None:
    query = Query()
    reader = ProgressReader(cast(StreamingQuery, query), dict)
    assert read(reader) == []
    query.finish(7)
    assert read(reader) == [7]
    assert read(reader) == []
    query.finish(8)
    assert read(reader) == [8]
    query.finish(9, 10, 11)
    assert read(reader) == [9, 10, 11]
    query.finish(*range(12, 12 + 2 * KEPT_PROGRESS))
    assert read(reader) == list(range(12 + KEPT_PROGRESS, 12 + 2 * KEPT_PROGRESS))


def test_progress_backlog_is_read_completely_with_few_jvm_calls() -> None:
    """The driver reads no progress while it checks topics. Afterwards it must learn what each batch retired."""
    query = Query()
    reader = ProgressReader(cast(StreamingQuery, query), dict)
    query.finish(*range(50))
    assert read(reader) == list(range(50))
    query.finish(*range(50, KEPT_PROGRESS))
    assert read(reader) == list(range(50, KEPT_PROGRESS))
    assert max(one.told for one in query.kept) <= 4, "once as the latest, once to read it, once as the boundary"
    newest = KEPT_PROGRESS - 1, f"trigger {query.kept[-1].trigger}"
    assert len(progress_after(cast(StreamingQuery, query), None)) == KEPT_PROGRESS
    assert progress_after(cast(StreamingQuery, query), newest) == []


def test_a_trigger_that_found_nothing_has_the_number_of_the_next_batch() -> None:
    query = Query(Finished(1, None))
    reader = ProgressReader(cast(StreamingQuery, query), dict)
    assert read(reader) == []
    query.finish(1)
    assert read(reader) == [1]
    query.kept.append(Finished(2, ""))
    assert read(reader) == []
    query.finish(2, 3)
    assert read(reader) == [2, 3]
    query.kept.append(Finished(4, None))
    query.finish(4)
    assert read(reader) == [4]


def test_each_batch_of_a_trigger_has_its_figures_and_the_triggers_durations() -> None:
    figures = [{"batch": 8, "events": 3}, {"batch": 9, "events": 2}]
    reader = ProgressReader(cast(StreamingQuery, Query(Finished(4, json.dumps(figures)))), lambda: {"longest_ms": 7})
    batches = list(reader.read())
    assert [batch.figures for batch in batches] == figures
    for batch in batches:
        assert (batch.planned, batch.cuts, batch.trigger_events) == (4, 2, 5)
        assert (batch.durations_ms, batch.looks) == ({"triggerExecution": 4}, {"longest_ms": 7})

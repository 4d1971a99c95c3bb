"""How `totalorder bench partitions` lays out its load and summarises its measurements."""

import json
import multiprocessing
import struct
import threading

import numpy as np
import pytest
from waiting import wait_until

from totalorder.bench.harness.batches import WHOLE, BatchTime
from totalorder.bench.harness.latency import note_arrivals
from totalorder.bench.harness.outcome import Size
from totalorder.bench.job.command import KINDS
from totalorder.bench.partitions.command import PLANS, Layout
from totalorder.bench.partitions.memory import SessionMemory
from totalorder.bench.partitions.page import Phase, QueryResult, page, summary, tables

_BOUND_S = 30.0


@pytest.mark.parametrize("size", Size)
def test_a_layout_has_its_partitions_in_few_topics_of_equal_size(size: Size) -> None:
    layouts = PLANS[size].layouts
    for layout in layouts:
        assert len(layout.topics) * layout.each == layout.partitions
        assert layout.each <= 64
        assert len(set(layout.topics)) == len(layout.topics)
    assert len({layout.name for layout in layouts}) == len({layout.topics for layout in layouts}) == len(layouts)
    assert len(Layout.of(64).topics) == 1
    assert (len(Layout.of(1_000).topics), Layout.of(1_000).each) == (20, 50)


@pytest.mark.parametrize("size", Size)
def test_the_last_layout_is_the_largest_with_idle_partitions(size: Size) -> None:
    *_, full, part = PLANS[size].layouts
    assert full.load == (full.topics, full.each)
    topics, written = part.load
    assert part.partitions == full.partitions
    assert (topics, written) == (part.topics[:1], part.written)
    assert 0 < written <= part.each
    assert written < part.partitions
    assert Layout.of(1_000, 4).name == "1,000 (4 written to)"


def phase(delay_s: float, *, arrived: int = 100, missing: int = 0, trigger_ms: int = 40) -> Phase:
    batch = BatchTime(rows=1, ms={WHOLE: trigger_ms})
    return Phase(delays=np.full(arrived, delay_s), missing=missing, acknowledged_s=delay_s / 4, batches=(batch,) * 3)


MEMORY = SessionMemory(java_mb=900.0, heap_mb=80.0, python_mb=300.0)
RATES = (200, 3_000, 10_000)


def found() -> dict[str, dict[str, QueryResult]]:
    copy = QueryResult(phases={200: phase(0.2), 3_000: phase(0.1)}, memory=MEMORY)
    behind = phase(0.2, arrived=50, missing=150, trigger_ms=9_000)
    tuned = QueryResult(phases={200: phase(0.05), 3_000: behind}, memory=MEMORY)
    job = QueryResult(phases={200: phase(0.4), 3_000: phase(0.2)}, memory=MEMORY, failure="it ended")
    return {"64": {"copy": copy, "tuned": tuned, "job": job}}


def test_ratios_are_the_job_over_each_copy() -> None:
    at = json.loads(json.dumps(summary(RATES, found())))["64"]["rates"]["200"]
    assert at["copy"]["events"] == 100
    assert at["copy"]["p50_ms"] == pytest.approx(200)
    assert at["p50_to_copy"] == pytest.approx(2)
    assert (at["p50_to_tuned"], at["p99_to_tuned"]) == (pytest.approx(8), pytest.approx(8))
    assert at["job"]["trigger_ms"] == 40


def test_lagging_pipeline_has_no_percentiles_and_no_ratio() -> None:
    data = summary(RATES, found())["64"]
    at = data["rates"]["3000"]
    assert (at["tuned"]["p50_ms"], at["tuned"]["p99_ms"], at["p50_to_tuned"]) == (None, None, None)
    assert (at["tuned"]["came"], at["tuned"]["events"]) == (50, 200)
    assert at["p50_to_copy"] == pytest.approx(2)
    assert data["rates"]["10000"]["job"] == {
        "events": 0,
        "came": 0,
        "p50_ms": None,
        "p99_ms": None,
        "acknowledged_ms": None,
        "trigger_ms": None,
    }
    assert data["memory"]["job"] == {"java_mb": 900.0, "heap_mb": 80.0, "python_mb": 300.0}


def test_the_tables_and_the_page_show_lagging_and_skipped_cases() -> None:
    data = summary(RATES, found())
    shown = tables(data)
    assert all(len(row) == len(table.columns) for table in shown for row in table.rows)
    medians = [list(row) for row in shown[0].rows]
    assert medians == [
        ["64", "200", "200", "50", "400", "2.00", "8.00"],
        ["64", "3,000", "100", "behind: 25%", "200", "2.00", "-"],
        ["64", "10,000", "-", "-", "-", "-", "-"],
    ]
    assert list(shown[2].rows[0]) == ["64", "200", "50", "12", "100"], "the time spent in the publisher and the broker"
    text = page(data)
    assert "| 64 | 3,000 | 100 | behind: 25% |" in text
    assert "- 64 partitions, job: it ended\n" in text
    assert phase(0.1, arrived=54, missing=146).describe() == "behind, 54 of 200 arrived"


def test_a_layout_of_which_nothing_was_seen_has_a_row_of_dashes() -> None:
    data = summary((200,), {"4": {kind: QueryResult(failure="no answer") for kind in KINDS}})
    assert all(set(row[2:]) == {"-"} for table in tables(data)[:4] for row in table.rows)


def test_receiver_serves_repeated_requests_and_ends_when_its_pipe_closes() -> None:
    ours, theirs = multiprocessing.Pipe()
    left = iter([[struct.pack("<d", float(number))] for number in (0, 1, 2, 0, 1, 2)])
    thread = threading.Thread(target=note_arrivals, args=(theirs, lambda: next(left, [])), daemon=True)
    thread.start()
    assert ours.recv() == "ready"
    ours.send((2, _BOUND_S))
    assert len(ours.recv()) >= 2
    ours.send((6, _BOUND_S))
    assert ours.recv()[:, 0].tolist() == [0, 1, 2, 0, 1, 2]
    ours.send((7, 0.1))
    assert len(ours.recv()) == 6, "the request timed out"
    ours.close()
    wait_until(lambda: not thread.is_alive(), "the receiver ends")

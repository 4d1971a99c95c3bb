"""How `totalorder bench job` summarises its measurements."""

import json
from types import SimpleNamespace

import numpy as np
import pytest
from pyspark.sql import Row

from totalorder.bench.harness.batches import (
    BatchTime,
    events_per_s,
    records_of,
    whole_batches,
)
from totalorder.bench.harness.latency import delays_of, percentiles_ms
from totalorder.bench.job.command import summary, tables


def batch(rows: int, whole_ms: int) -> BatchTime:
    return BatchTime(rows=rows, ms={"triggerExecution": whole_ms})


def test_a_batch_has_the_records_that_the_job_counted_and_else_its_rows() -> None:
    figures = json.dumps(2 * [{"events": 45, "controls": 3, "unroutable": 2}])
    observed: list[dict[str, Row]] = [{"figures": Row(figures=figures)}, {"figures": Row(figures=None)}, {}]
    triggers = [SimpleNamespace(observedMetrics=each, numInputRows=3) for each in observed]
    assert [records_of(trigger) for trigger in triggers] == [100, 3, 3]  # type: ignore[arg-type]


def test_neither_the_first_batch_nor_a_remnant_counts() -> None:
    first, whole, other, remnant = batch(1_000, 9_000), batch(1_000, 100), batch(900, 100), batch(3, 200)
    assert whole_batches([first, whole, other, remnant]) == [whole, other]


def test_speed_is_all_rows_over_all_time() -> None:
    assert events_per_s([batch(1_000, 100), batch(3_000, 300), batch(1_000, 600)]) == 5_000


def test_a_delay_belongs_to_the_phase_in_which_its_event_was_sent() -> None:
    rows = np.array([[1.0, 1.5], [2.0, 9.0], [3.0, 3.25]])
    assert delays_of(rows, 1.0, 3.0).tolist() == [0.5, 7.0]


def test_percentiles_are_of_all_rounds_together() -> None:
    p50, p99 = percentiles_ms(np.full(60, 0.010), np.full(39, 0.020), np.full(1, 5.0))
    assert p50 == pytest.approx(10)
    assert 20 <= p99 < 5_000


def test_ratios_are_the_job_over_each_copy_and_each_trial_is_kept() -> None:
    times_ms = {"copy": (100, 100), "tuned": (50, 50), "job": (125, 250, 225)}
    data = summary({kind: [[batch(900, ms)] for ms in own] for kind, own in times_ms.items()})
    assert (data["throughput_ratio"], data["tuned_throughput_ratio"]) == (pytest.approx(0.5), pytest.approx(0.25))
    assert data["throughput_trials"]["job"] == [7_200, 3_600, 4_000]
    assert all(len(row) == len(table.columns) for table in tables(data) for row in table.rows)

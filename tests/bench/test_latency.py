"""The figures of `totalorder bench latency`."""

import numpy as np
import pytest

from totalorder.bench.latency import outages
from totalorder.bench.latency.command import longest_pause_s, summary, tables
from totalorder.errors import Error


def test_each_case_is_compared_with_a_plain_consumer_alone():
    cases = {"confluent": 0.003, "kafka-python": 0.004, "standby": 0.0025}
    delays = {(case, 200, "plain"): [np.full(9, plain_s)] for case, plain_s in (cases | {"nothing": 0.002}).items()}
    delays |= {(case, 200, "live"): [np.full(9, 3 * plain_s)] for case, plain_s in cases.items()}
    cpu = {key: [0.04, 0.06] if key[2] == "plain" else [0.1] for key in delays}
    data = summary(delays, cpu, {"job": 0.021}, 0.6)
    assert data["cases"]["confluent"]["200"] == pytest.approx(
        {"plain_p50_ms": 3, "plain_p99_ms": 3, "live_p50_ms": 9, "live_p99_ms": 9, "plain_slowdown": 1.5}
        | {"plain_core_share": 0.05, "live_core_share": 0.1, "cpu_ratio": 2}
    )
    latency, others = tables(data)
    assert latency.rows[-1] == ("no sampler, no subscribers", "200", "", "2.0", "", "2.0", "1.0", "")
    assert latency.rows[0][-1] == "2.0"
    assert [row[1] for row in others.rows] == ["0.60 s", "2.1%"]


def test_a_pause_counts_only_within_the_trial():
    rows = np.array([(0.0, 0.1), (9.0, 9.1), (9.1, 9.2), (9.2, 9.9), (9.3, 9.9)])
    assert longest_pause_s(rows, started=9.0) == pytest.approx(0.7)


def test_an_outage_figure_is_the_median_of_its_trials_ratios():
    figures = outages.summary({"pause_s": [1, 9, 2], "ready_s": [20, 10, 10]})
    assert [row[1:] for row in outages.table(figures).rows] == [("2.00 : 10.00", "0.20", "0.05 to 0.90")]


@pytest.mark.parametrize("live", [([2, 1], [1, 2]), ([2], [2]), ([1, 2, 2], [1, 2, 2])])
def test_wrong_deliveries_in_a_restart_fail_the_run(live):
    def rows(*received):
        return [np.column_stack((sent, sent)) for sent in received]

    outages.require_complete(rows([0, 1, 2], [2, 1], [2, 1, 3]), 1, 3)
    with pytest.raises(Error, match="missed, repeated or reordered"):
        outages.require_complete(rows([1, 2], *live), 1, 3)

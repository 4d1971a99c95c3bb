"""The figures and checks of the parts of `totalorder bench rates` that measure quiet services."""

import json
import subprocess
import sys
from unittest.mock import Mock

import numpy as np
import pytest

from totalorder.bench.rates.command import tables
from totalorder.bench.rates.neighbour import pause_s
from totalorder.bench.rates.plan import QUIET_PARTS
from totalorder.bench.rates.quiet import CASES, row_of
from totalorder.bench.rates.services import check_agreement
from totalorder.errors import Error


def service(kind, *sent):
    return Mock(kind=kind, arrivals=np.array([(time_s, 9.0) for time_s in sent]))


@pytest.mark.parametrize(("kind", "sent"), [("run", (2, 1, 3)), ("plain", (1, 2, 2)), ("run", (1, 2, 3, 3))])
def test_services_must_have_each_event_once_and_one_order(kind, sent):
    check_agreement([service("plain", 3, 2, 1), service("run", 1, 2, 3), service("reader", 1, 2, 3)], 3)
    with pytest.raises(Error, match="Services disagree"):
        check_agreement([service("run", 1, 2, 3), service(kind, *sent)], 3)


def test_a_ratio_is_the_median_of_the_trials_ratios():
    def trials(*values):
        return [dict.fromkeys(("cores", "requests_per_s", "p50_ms"), value) for value in values]

    row = row_of({"this": trials(1, 4, 9), "other": trials(10, 8, 9), "plain": trials(1, 1, 2)})
    assert (row["cores"], row["other_cores"], row["plain_cores"], row["cores_ratio"]) == (4, 9, 1, 0.5)
    assert row_of({"this": trials(1), "plain": trials(1)})["cores_ratio"] is None


def test_a_pause_counts_in_full_if_it_overlaps_the_commit():
    arrivals = np.array([(0, received) for received in (0, 20, 21, 22, 30, 31, 60)], float)
    assert (pause_s(arrivals, 20.5, 21.5), pause_s(arrivals, 20.5, 23)) == (1, 8)


@pytest.mark.spark
@pytest.mark.timeout(1800)
@pytest.mark.long
def test_the_command_measures_quiet_services():
    flags = ["--smoke", "--json", "--parts", ",".join(QUIET_PARTS)]
    command = [sys.executable, "-m", "totalorder.cli", "bench", "rates", *flags]
    data = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert [len(table.rows) for table in tables(data)] == [len(CASES), 8, 2, 1, 1]
    assert all(row["cores"] > 0 and row["requests_per_s"] > 0 for row in data["quiet"])

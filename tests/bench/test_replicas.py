"""`bench replicas` times the right interval, names what it lacks, and runs at its smallest size."""

import json
import subprocess
import sys

import pytest

from totalorder.bench.replicas import wrk
from totalorder.bench.replicas.plan import PARTS
from totalorder.bench.replicas.trials import rate_of
from totalorder.errors import EnvironmentProblem


def test_a_rate_leaves_out_the_events_of_the_first_commit():
    assert rate_of([(50.0, 1_000), (51.0, 1_100), (52.0, 1_200)])["events_per_s"] == 100


def test_a_missing_wrk_is_named(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))

    with pytest.raises(EnvironmentProblem, match="apt-get install wrk"):
        wrk.check_available()


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(1500)
def test_every_part_has_its_ratios():
    only = [f"--only={part}" for part in PARTS]
    command = [sys.executable, "-m", "totalorder.cli", "bench", "replicas", "--smoke", "--json", *only]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    rows = json.loads(done.stdout)["rows"]
    assert {row["part"] for row in rows} == set(PARTS)
    assert all(row["ratio"] > 0 for row in rows)

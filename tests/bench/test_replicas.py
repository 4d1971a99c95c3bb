"""`bench replicas` times the right interval, names what it lacks, and runs at its smallest size."""

import json
import subprocess
import sys

import pytest

from totalorder.bench.replicas import quix, wrk
from totalorder.bench.replicas.plan import DEFAULT_PARTS
from totalorder.bench.replicas.trials import rate_of
from totalorder.errors import EnvironmentProblem, SettingsError


def test_a_rate_leaves_out_the_events_of_the_first_commit():
    assert rate_of([(50.0, 1_000), (51.0, 1_100), (52.0, 1_200)])["events_per_s"] == 100


def test_a_missing_wrk_is_named(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))

    with pytest.raises(EnvironmentProblem, match="apt-get install wrk"):
        wrk.check_available()


def test_a_missing_python_for_quix_is_named(tmp_path):
    with pytest.raises(SettingsError, match="cannot import quixstreams"):
        quix.check_available(tmp_path / "python")


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(1500)
def test_every_part_without_quix_has_its_ratios():
    parts = {*DEFAULT_PARTS, "memory", "rows"}
    only = [f"--only={part}" for part in parts]
    command = [sys.executable, "-m", "totalorder.cli", "bench", "replicas", "--smoke", "--json", *only]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    rows = json.loads(done.stdout)["rows"]
    assert {row["part"] for row in rows} == parts
    assert all(row["ratio" if row["baseline"] else "this"] > 0 for row in rows)

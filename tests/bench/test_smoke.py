"""Each of the longer benchmarks runs at its smallest size. `make bench-smoke` runs the short ones."""

import json
import subprocess
import sys

import pytest

from totalorder.cli.bench import _BENCHMARKS

ELSEWHERE = ("kernel", "bytes", "growth", "rates", "edge", "epto", "replication", "replicas")
"""`make bench-smoke` runs the first three. Each of the others has such a run in its own test file."""

pytestmark = [pytest.mark.long, pytest.mark.spark, pytest.mark.timeout(1500)]


@pytest.mark.parametrize("name", [name for name in _BENCHMARKS if name not in ELSEWHERE])
def test_benchmark_runs(name, tmp_path):
    out = ["--out", str(tmp_path)] if "out" in _BENCHMARKS[name].options else []
    command = [sys.executable, "-m", "totalorder.cli", "bench", name, "--smoke", "--json", *out]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)

"""Each of the longer benchmarks runs at its smallest size. `make bench-smoke` runs the short ones."""

import json
import subprocess
import sys

import pytest

PRINTING = (
    "job",
    "subscriber",
    "cdc",
    "export",
    "latency",
    "shards",
    "start",
    "peers",
    "relay",
    "edge",
    "federation",
    "lineage",
    "dataframes",
)
WRITING = ("partitions", "order", "figures", "scribe", "replication", "epto", "sites")

pytestmark = [pytest.mark.long, pytest.mark.spark, pytest.mark.timeout(1500)]


@pytest.mark.parametrize("name", [*PRINTING, *WRITING])
def test_benchmark_runs(name, tmp_path):
    out = ["--out", str(tmp_path)] if name in WRITING else []
    command = [sys.executable, "-m", "totalorder.cli", "bench", name, "--smoke", "--json", *out]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)

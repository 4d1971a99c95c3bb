"""One run of the edge benchmark at the smallest size."""

import json

import pytest

from totalorder.bench.edge import command
from totalorder.bench.harness.outcome import Request, Size


@pytest.mark.long
@pytest.mark.slow
def test_the_command_measures_an_edge_group(tmp_path):
    outcome = command.run(Request(size=Size.SMOKE, out=tmp_path))
    assert not outcome.broken
    assert json.loads(json.dumps(outcome.data))
    steady = outcome.data["steady"]
    assert [(row["deliveries"], row["missing"]) for row in steady] == [(180, 0)]
    assert all(len(row) == len(table.columns) for table in outcome.tables for row in table.rows)

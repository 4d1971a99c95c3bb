"""Incremental audits on tables that only Spark can read."""

from pathlib import Path

import pytest
from builders.audit_tables import honest_world
from builders.growing_tables import DeltaTables, through, without
from deltalake import DeltaTable
from models.reference import change, events
from pyspark.sql import SparkSession

from totalorder.sinks.audit import evidence as engines
from totalorder.sinks.audit.auditor import FEW_ROWS
from totalorder.sinks.audit.evidence import Evidence
from totalorder.sinks.audit.incremental import audit_incrementally

pytestmark = [pytest.mark.spark, pytest.mark.long, pytest.mark.timeout(900)]


@pytest.mark.parametrize("collected_rows", [engines.COLLECTED_ROWS, 0])
def test_tables_at_a_uri_are_audited_incrementally(
    spark: SparkSession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, collected_rows: int
) -> None:
    """With no rows to collect, Spark also runs every query, and must store the same baseline as DuckDB."""
    monkeypatch.setattr(engines, "COLLECTED_ROWS", collected_rows)
    own = spark.newSession()
    for key, value in FEW_ROWS.items():
        own.conf.set(key, value)
    world = honest_world([change("r", "ab"), change("s", "ab"), *events("ab" * 5)], batch_size=4)
    world = without(world, "deliveries", lambda row: (row["subscriber"], row["g"]) == ("r", 10))
    tables, evidence = DeltaTables(tmp_path / "uri"), Evidence((tmp_path / "uri").as_uri(), lambda: own)
    tables.grow(through(world, 1))
    with evidence.locked():
        assert audit_incrementally(evidence).proven_g == 4
    tables.grow(world)
    with evidence.locked():
        outcome = audit_incrementally(evidence, acknowledge=True)
    assert (outcome.after_g, [one.audit.name for one in outcome.results if one.verdict != "holds"]) == (4, ["gaps"])
    assert len(DeltaTable(tables.root / "proofs").to_pyarrow_table()) == 2 * len(outcome.results)
    DeltaTables(tmp_path / "local").grow(world)
    local = Evidence(str(tmp_path / "local"), lambda: own)
    audit_incrementally(local, acknowledge=True)
    stored, expected = (one.progress.window(one.progress.read().checkpoints[-1]).baseline for one in (evidence, local))
    assert sorted(map(repr, stored.to_pylist())) == sorted(map(repr, expected.to_pylist()))

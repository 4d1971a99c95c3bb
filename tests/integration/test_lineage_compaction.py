"""The running lineage job compacts its own tables."""

import os
import time
from pathlib import Path

import pytest
from builders.lineage_log import MemoryTables, busy_world, run_once
from deltalake import DeltaTable
from harness.lineage_kafka import KafkaWorld, created_topics, stored
from structlog.testing import capture_logs

from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.sinks import compaction
from totalorder.sinks.compaction import Compactor, Due, due
from totalorder.sinks.runner import Lineage, maintain
from totalorder.sinks.schema import TABLES
from totalorder.sinks.settings import LineageSettings
from totalorder.sinks.tables import LineageTables, compact_table

LOG_RETENTION = "delta.logRetentionDuration"


def test_a_compaction_is_due_when_the_writes_pass_a_multiple() -> None:
    before = {"cuts": 49, "events": 50, "batches": 1_998, "deliveries": 2_000}
    now = {"cuts": 50, "events": 99, "batches": 2_003, "deliveries": 2_120}
    assert [(one.table, one.is_major) for one in due(before, now)] == [
        ("cuts", False), ("batches", True), ("deliveries", False)
    ]  # fmt: skip


@pytest.mark.spark
@pytest.mark.long
def test_minor_compactions_rewrite_no_row_twice_and_major_ones_merge_their_files(spark, tmp_path: Path) -> None:
    memory, tables = MemoryTables(), LineageTables(spark, str(tmp_path), "d")
    run_once(busy_world(), memory)
    tables.open()
    rows, path = memory.rows("deliveries"), tmp_path / "deliveries"
    compactor = Compactor(spark, LineageSettings(tables=str(tmp_path), retention_days=2), tables)
    for merged in (1, 2):
        for at in range(2):
            tables.append("deliveries", rows.slice(2 * merged + at, 1))
        compactor.compact(Due(table="deliveries", is_major=False))
        assert len(DeltaTable(path).file_uris()) == merged

    expired = path / "left-by-a-crash.parquet"
    expired.touch()
    os.utime(expired, (0, 0))
    compactor.compact(Due(table="deliveries", is_major=True))
    table = DeltaTable(path)
    assert (len(table.file_uris()), len(table.to_pyarrow_table()), expired.exists()) == (1, 4, False)
    assert len(list(path.glob("*.parquet"))) == 7, "replaced files stay for time travel"
    assert table.metadata().configuration[LOG_RETENTION] == "interval 48 hours"


@pytest.mark.spark
def test_a_compaction_without_a_chosen_retention_keeps_the_stored_one(spark, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("totalorder.sinks.tables.TABLES", {"events": TABLES["events"]})
    LineageTables(spark, str(tmp_path), "d").open(retention_days=365)
    replaced = tmp_path / "events" / "replaced-100-days-ago.parquet"
    replaced.touch()
    os.utime(replaced, (time.time() - 100 * 86_400,) * 2)

    maintain(spark, LineageSettings(tables=str(tmp_path)))

    assert DeltaTable(tmp_path / "events").metadata().configuration[LOG_RETENTION] == "interval 8760 hours"
    assert replaced.exists()


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.broker
@pytest.mark.timeout(900)
def test_tables_with_few_writes_get_the_chosen_retention(broker, kafka_admin, unique_name, spark, tmp_path) -> None:
    world = busy_world(**created_topics(kafka_admin, unique_name("retention")))
    world.logs["receipts"].clear()  # They are invented, and would violate the audits.
    with kafka_clients.producer(broker.bootstrap_servers) as producer:
        kafka = KafkaWorld(world, broker.bootstrap_servers, tmp_path, producer)
        for days, names in ((2, TABLES), (90, [*TABLES, "proofs"])):
            world.batch(("a", b"9"))
            kafka.push()
            settings = kafka.settings.model_copy(update={"retention_days": days, "audit": True})
            with Lineage(settings, until_caught_up=True, spark=spark) as lineage:
                lineage.wait()
            kept = {DeltaTable(tmp_path / name).metadata().configuration.get(LOG_RETENTION) for name in names}
            assert kept == {f"interval {24 * days} hours"}


@pytest.mark.long
@pytest.mark.spark
def test_the_default_retention_does_not_shorten_a_chosen_one_and_a_failure_is_logged(spark, tmp_path: Path) -> None:
    tables = LineageTables(spark, str(tmp_path), "d")
    tables.open()
    compact_table(spark, tables.path("events"), 90)
    compactor = Compactor(spark, LineageSettings(tables=str(tmp_path)), tables)
    with capture_logs() as logs:
        for name in ("missing", "events", "cuts"):
            compactor.compact(Due(table=name, is_major=True))
    assert [line["event"] for line in logs if "table" in line] == ["compaction failed", "compacted", "compacted"]
    kept = [DeltaTable(tmp_path / name).metadata().configuration[LOG_RETENTION] for name in ("events", "cuts")]
    assert kept == ["interval 2160 hours", "interval 720 hours"]


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.broker
@pytest.mark.timeout(900)
def test_the_schedule_continues_across_restarts(broker, kafka_admin, unique_name, spark, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(compaction, "MINOR_WRITES", 2)
    monkeypatch.setattr(compaction, "MAJOR_WRITES", 2)
    world = busy_world(**created_topics(kafka_admin, unique_name("compacting")))
    world.logs["receipts"].clear()  # They are invented, and would violate the audits.
    files = []
    with kafka_clients.producer(broker.bootstrap_servers) as producer:
        kafka = KafkaWorld(world, broker.bootstrap_servers, tmp_path, producer)
        for auto_compact in (True, True, False):
            world.batch(("a", b"9"))
            kafka.push()
            settings = kafka.settings.model_copy(update={"auto_compact": auto_compact, "audit": True})
            with capture_logs() as logs, Lineage(settings, until_caught_up=True, spark=spark) as lineage:
                lineage.wait()
                lineage.check_audits()
            assert not [line for line in logs if line["event"] == "compaction failed"]
            files.append(len(DeltaTable(tmp_path / "events").file_uris()))
    assert files == [1, 1, 2]
    assert LOG_RETENTION in DeltaTable(tmp_path / "proofs").metadata().configuration, "it was compacted too"
    assert len(stored(str(tmp_path), "events")) == 11

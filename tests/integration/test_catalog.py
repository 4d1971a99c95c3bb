"""Runs the output of `totalorder catalog` with plain `spark-sql`, which has Delta Lake and nothing of this project."""

import os
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
from builders.audit_tables import World, honest_world
from builders.growing_tables import DeltaTables, no_spark, without
from deltalake import DeltaTable, write_deltalake
from models.reference import change, events
from pyspark.sql import SparkSession

from totalorder.cli import app
from totalorder.local.jars import jar_paths, spark_home
from totalorder.local.java import SHORT_RUN, find_java
from totalorder.sinks import session
from totalorder.sinks.audit import retention
from totalorder.sinks.audit.auditor import FEW_ROWS, audits
from totalorder.sinks.audit.evidence import Evidence
from totalorder.sinks.audit.query import catalog
from totalorder.sinks.audit.window import Window, baseline_of

VIEWS = [audit for audit in audits() if catalog.obstacle(audit) is None]


@pytest.fixture(autouse=True)
def _without_spark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "start_delta_session", lambda *_, **__: no_spark())


@pytest.fixture
def world() -> World:
    """Six batches of four positions."""
    return honest_world([change("r", "ab"), change("s", "ab"), *events("ab" * 11)], batch_size=4)


@pytest.fixture
def tables(tmp_path: Path) -> DeltaTables:
    return DeltaTables(tmp_path / "it's; -- here")


def printed(capfd: pytest.CaptureFixture[str], root: Path, *flags: str, code: int = 0) -> tuple[str, str]:
    capfd.readouterr()
    with pytest.raises(SystemExit) as ended:
        app.main(["catalog", "--tables", str(root), *flags])
    out, err = capfd.readouterr()
    assert ended.value.code == code, err
    return out, err


def spark_sql(folder: Path, script: str) -> list[str]:
    """Runs a script with Spark's own shell, and returns the lines of its results."""
    (folder / "script.sql").write_text(script, encoding="utf-8")
    conf = session.delta_conf() | FEW_ROWS | {"spark.sql.warehouse.dir": str(folder / "warehouse")}
    conf |= {"spark.ui.enabled": "false", "spark.driver.host": "127.0.0.1"}
    jars = os.pathsep.join(map(str, jar_paths("spark", ("delta-", "unitycatalog-"))))
    command = [
        spark_home() / "bin/spark-sql",
        "--master",
        "local[1]",
        "--driver-class-path",
        jars,
        "-S",
        "-f",
        "script.sql",
    ]
    command += [
        "--driver-java-options",
        SHORT_RUN,
        *(part for item in conf.items() for part in ("--conf", "=".join(item))),
    ]
    java_home = Path(find_java().executable).resolve().parents[1]
    environment = {
        "PATH": os.defpath,
        "JAVA_HOME": java_home,
        "SPARK_HOME": spark_home(),
        "SPARK_LOCAL_IP": "127.0.0.1",
    }
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=800, check=False
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout.splitlines()


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_spark_sql_finds_a_planted_violation_through_the_views(
    tables: DeltaTables, world: World, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    tables.grow(without(world, "deliveries", lambda row: (row["subscriber"], row["g"]) == ("r", 10)))
    script, _ = printed(capfd, tables.root, "--schema", "shop")
    script += """
        USE default;
        SELECT 'gap', subscriber, g FROM shop.audit_gaps;
        SELECT 'duplicates', count(*) FROM shop.audit_duplicates;
        SHOW VIEWS IN shop;
    """
    lines = [line.split("\t") for line in spark_sql(tmp_path, script)]
    assert [line for line in lines if line[0] in ("gap", "duplicates")] == [["gap", "r", "10"], ["duplicates", "0"]]
    assert set(map(catalog.view_name, VIEWS)) <= {word for line in lines for word in line}


def wide_window(partitions: int) -> Window:
    source = {"kafka_topic": "it's ü", "topic_id": "0" * 36}
    kinds = ("record", "batch end", "cut end")
    rows = [{"kind": kind, **source, "partition": at, "offset": 10**9} for kind in kinds for at in range(partitions)]
    return Window(facts=baseline_of(rows))


@pytest.mark.parametrize("partitions", [0, 80, 1_000])
def test_no_view_exceeds_what_derby_stores(partitions: int) -> None:
    script = catalog.script("/tables", "shop", wide_window(partitions), first_batch=0, has_proofs=True)
    assert max(map(len, script.split(";\n"))) <= 32_700
    assert script.count("1000000000") == 3 * partitions


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_spark_sql_stores_the_baseline_of_a_wide_domain(
    tables: DeltaTables, world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalog, "audits", list)
    monkeypatch.setattr(catalog, "TABLES", ["batches"])
    tables.grow(world)
    script = catalog.script(str(tables.root), "shop", wide_window(200), first_batch=1, has_proofs=False)
    script += "USE default; SELECT 'rows', count(*), count(DISTINCT kind, partition) FROM shop.baseline;"
    assert "rows\t600\t600" in spark_sql(tmp_path, script)


def test_the_audits_that_cannot_be_views_are_listed(
    tables: DeltaTables, world: World, capfd: pytest.CaptureFixture[str]
) -> None:
    tables.grow(world)
    script, notice = printed(capfd, tables.root)
    assert "common-order, history, who-received" in notice
    assert "--   who-received: it needs a value for n and topic\n" in script
    assert f"USE `totalorder_{world['events'][0]['domain']}`;" in script
    assert script.count("CREATE OR REPLACE VIEW") == len(audits()) - 3 + 1, "and the baseline"
    assert "Invalid name" in printed(capfd, tables.root, "--schema", "a`; DROP", code=2)[1]


def test_tables_that_lack_new_columns_are_refused(
    tables: DeltaTables, world: World, capfd: pytest.CaptureFixture[str]
) -> None:
    tables.grow(world)
    old = world.arrow()["events"].drop_columns("headers")
    write_deltalake(tables.root / "events", old, mode="overwrite", schema_mode="overwrite")
    assert "has no column headers" in printed(capfd, tables.root, code=2)[1]


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_after_retention_the_views_agree_with_the_audits_or_ask_to_be_recreated(
    tables: DeltaTables, world: World, spark: SparkSession, capfd: pytest.CaptureFixture[str]
) -> None:
    own = spark.newSession()
    for key, value in FEW_ROWS.items():
        own.conf.set(key, value)

    def register() -> None:
        for statement in printed(capfd, tables.root, "--schema", "retained")[0].split(";\n")[:-1]:
            own.sql(statement)

    tables.grow(world)
    evidence = Evidence(str(tables.root), no_spark)
    try:
        register()
        with evidence.locked():
            floor = retention.raise_floor(evidence, datetime(2030, 1, 1, tzinfo=UTC)).window
        for name, condition in retention.obsolete(floor):
            DeltaTable(tables.root / name).delete(condition)
        DeltaTable(tables.root / "deliveries").delete("subscriber = 'r' AND g = 20")
        with pytest.raises(Exception, match="Run `totalorder catalog` and its statements again"):
            own.table("audit_gaps").collect()

        register()
        with evidence.open(floor) as auditor:
            expected = {audit.name: len(auditor.query(audit.sql)[1]) for audit in VIEWS}
        assert (floor.after.g, expected["gaps"]) == (12, 1)
        assert {audit.name: len(own.table(catalog.view_name(audit)).collect()) for audit in VIEWS} == expected
    finally:
        own.sql("DROP SCHEMA IF EXISTS retained CASCADE")

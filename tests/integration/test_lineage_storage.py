"""The lineage commands on storage that refuses access, is damaged, or is changed by another program."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from builders.audit_tables import honest_world
from builders.growing_tables import DeltaTables
from deltalake import DeltaTable
from deployment.servers import HOST, forbidding
from models.reference import change, events
from waiting import wait_until

from totalorder.cli import app
from totalorder.errors import EnvironmentProblem
from totalorder.sinks import session, tables
from totalorder.sinks.audit.auditor import FEW_ROWS
from totalorder.sinks.schema import TABLES

pytestmark = pytest.mark.timeout(900)
COUNT = "SELECT count(*) AS found FROM events"
WORLD = honest_world([change("r", "ab"), *events("ab" * 3)], batch_size=4)


def run(*args):
    with pytest.raises(SystemExit) as ended:
        app.main([str(arg) for arg in args])
    return ended.value.code


@pytest.fixture
def root(tmp_path):
    DeltaTables(tmp_path / "tables").grow(WORLD)
    return tmp_path / "tables"


@pytest.fixture
def _shared_spark(spark, monkeypatch):
    """Commands get a session of the tests' Spark, with those of their settings that a running Spark accepts."""

    def start(_name, conf, **_):
        own = spark.newSession()
        for key, value in (conf | FEW_ROWS).items():
            if not key.startswith("spark.driver."):
                own.conf.set(key.removeprefix("spark.hadoop."), value)
        return own

    monkeypatch.setattr(session, "start_delta_session", start)
    monkeypatch.setattr(session, "end_session", lambda _: None)


@pytest.mark.spark
@pytest.mark.usefixtures("_shared_spark")
@pytest.mark.parametrize("command", [["audit", "--incremental"], ["audit"], ["sql", COUNT]])
def test_refused_access_exits_2_with_its_cause(command, capfd):
    kind = "org.apache.hadoop.security.AccessControlException"
    refusal = {"RemoteException": {"exception": kind, "javaClassName": kind, "message": "the key has timed out"}}
    driver = "spark.hadoop.fs.AbstractFileSystem.webhdfs.impl=org.apache.hadoop.fs.WebHdfs"
    with forbidding(json.dumps(refusal)) as port:
        assert run(*command, "--tables", f"webhdfs://{HOST}:{port}/lineage", "--spark", driver) == 2
    message = capfd.readouterr().err.splitlines()[-1]
    assert "the key has timed out" in message
    assert "Kafka" not in message


@pytest.mark.slow
@pytest.mark.parametrize("content", [b"{not json", b"\xff\xfe", b"[]"])
def test_a_damaged_commit_exits_2_with_its_name(root, content, capfd):
    assert run("audit", "--tables", root, "--incremental") == 0
    name = f"events/_delta_log/{1:020d}.json"
    (root / name).write_bytes(content)
    assert run("audit", "--tables", root, "--incremental") == 2
    assert name in capfd.readouterr().err


@pytest.fixture
def without_java(monkeypatch):
    """Spark fails to start. The list receives the root and the settings of each attempt."""
    attempts = []

    def start(_name, conf, *, root):
        attempts.append((root, conf))
        raise EnvironmentProblem("No Java")

    monkeypatch.setattr(session, "start_delta_session", start)
    return attempts


@pytest.mark.usefixtures("without_java")
def test_a_spark_that_cannot_start_is_no_violation(root, capfd):
    assert run("audit", "--tables", root, "--engine", "spark") == 2
    assert "No Java" in capfd.readouterr().err


@pytest.mark.parametrize("command", [["audit", "--engine", "spark"], ["sql", COUNT]])
def test_config_supplies_the_root_and_spark_settings_below_the_flags(root, tmp_path, without_java, command, capfd):
    config = tmp_path / "lineage.toml"
    config.write_text(f'domain = "shop"\ntables = "{root}"\n[spark]\n"spark.a" = "file"\n"spark.b" = "file"\n')
    run(*command, "--config", config, "--spark", "spark.b=flag")
    run(*command, "--config", config, "--tables", root.as_uri())
    assert [(at, conf["spark.a"], conf["spark.b"]) for at, conf in without_java] == [
        (str(root), "file", "flag"),
        (root.as_uri(), "file", "file"),
    ]
    config.write_text('domain = "shop"')
    for flags, words in (([], "--tables"), (["-c", config], "tables"), (["-c", tmp_path / "no.toml"], "no.toml")):
        capfd.readouterr()
        assert run(*command, *flags) == 2
        assert words in capfd.readouterr().err


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.usefixtures("_shared_spark")
def test_a_row_that_a_deletion_vector_hides_is_missing(spark, root, capfd):
    assert run("audit", "--tables", root, "--incremental") == 0
    spark.sql(f"ALTER TABLE delta.`{root}/events` SET TBLPROPERTIES ('delta.enableDeletionVectors' = 'true')")
    spark.sql(f"DELETE FROM delta.`{root}/events` WHERE g = 3")
    assert list(root.glob("events/**/deletion_vector_*"))
    capfd.readouterr()
    assert run("sql", "--tables", root, "--json", COUNT) == 0
    assert json.loads(capfd.readouterr().out) == {"found": 5}
    assert run("audit", "--tables", root, "--incremental") == 1
    assert "VIOLATED" in capfd.readouterr().out


@pytest.mark.long
@pytest.mark.spark
def test_an_append_survives_a_compaction_that_changes_the_retention(spark, tmp_path, monkeypatch):
    """`compact_table` takes no lock, as on HDFS. It runs while the append's transaction is open."""
    monkeypatch.setattr(tables, "TABLES", {"deliveries": TABLES["deliveries"]})
    monkeypatch.setattr(tables.delta_api, "vacuum", lambda *_: None)  # It takes long and changes no metadata.
    stored = tables.LineageTables(spark, str(tmp_path / "tables"), "d")
    stored.open()
    path, writing, compacted = stored.path("deliveries"), tmp_path / "writing", tmp_path / "compacted"

    def held(batches):
        writing.touch()
        while not compacted.exists():
            time.sleep(0.05)
        yield from batches

    rows = spark.createDataFrame(WORLD.arrow()["deliveries"]).coalesce(1)
    with ThreadPoolExecutor() as pool:
        append = pool.submit(stored.commit, "deliveries", rows.mapInArrow(held, rows.schema))
        try:
            wait_until(lambda: writing.exists() or append.done(), "the append has started", bound_s=400)
            tables.compact_table(spark, path, 9)
        finally:
            compacted.touch()
        append.result()
    tables.compact_table(spark, path, 9)
    assert len(DeltaTable(path).to_pyarrow_table()) == len(WORLD["deliveries"])
    assert [one["operation"] for one in DeltaTable(path).history()] == ["WRITE", "SET TBLPROPERTIES", "CREATE TABLE"]

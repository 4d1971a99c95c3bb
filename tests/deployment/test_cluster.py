"""The shipped cluster settings on Spark standalone with two workers and HDFS."""

import os
import signal
from pathlib import Path

import pytest
from deltalake import DeltaTable
from deployment.jobs import ROOT, Domain, Job, Program, output_of, submit
from deployment.servers import BOUND_S, Standalone, hdfs, standalone
from harness.secure_broker import SecureBroker
from harness.spark_shared import shared_session
from harness.thread_sequencer import ThreadSequencer

from totalorder import Reader
from totalorder.jobs.spark import procfs
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.jars import jar_paths
from totalorder.local.java import SHORT_RUN
from totalorder.sinks.audit.evidence import Evidence
from totalorder.sinks.audit.incremental import audit_incrementally
from totalorder.sinks.schema import TABLES
from totalorder.sinks.tables import LineageTables

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.long, pytest.mark.timeout(3000)]
TOPICS = ("shop.events.orders", "shop.events.payments")


def submit_to(cluster: Standalone, java: str) -> list[object]:
    return submit(
        *("--master", cluster.master, "--properties-file", "conf/spark-defaults.conf"),
        *("--conf", f"spark.driver.defaultJavaOptions={java}", "--conf", f"spark.executor.extraJavaOptions={java}"),
    )


def site_settings(folder: Path, broker: SecureBroker) -> Path:
    """Copy conf/cluster.toml, and change only what depends on the site: one broker, and no client certificate."""
    lines = (ROOT / "conf" / "cluster.toml").read_text().splitlines()
    text = "\n".join(line for line in lines if not line.startswith('"ssl.keystore'))
    for shipped, local in {
        "kafka-1:9093,kafka-2:9093,kafka-3:9093": broker.tls,
        "/etc/totalorder/ca.pem": str(broker.certificate),
        "replication_factor = 3": "replication_factor = 1",
        "min_insync_replicas = 2": "min_insync_replicas = 1",
    }.items():
        assert shipped in text
        text = text.replace(shipped, local)
    assert 'checkpoint_dir = "hdfs:///' in text
    (folder / "cluster.toml").write_text(text)
    return folder / "cluster.toml"


@pytest.mark.usefixtures("submitting")
def test_the_order_survives_the_loss_of_an_executor_and_of_the_driver(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    with SecureBroker() as broker, hdfs(tmp_path / "hdfs") as conf, standalone(tmp_path / "spark") as cluster:
        monkeypatch.setenv("HADOOP_CONF_DIR", str(conf))
        with kafka_clients.admin(broker.bootstrap_servers) as admin:
            admin.create_topics({name: {"num_partitions": 2} for name in TOPICS})
        domain = Domain("shop", broker.bootstrap_servers, TOPICS, key="all")
        # YARN gives each container a temporary directory that is too long for the path of a Unix socket.
        deep = tmp_path / "usercache/appcache/application_1798121721827_0001/container_1798121721827_0001_01_000002/tmp"
        deep.mkdir(parents=True)
        spark = submit_to(cluster, f"{SHORT_RUN} -Djava.io.tmpdir={deep}")
        sequence = (*spark, "streaming/job.py", "--config", site_settings(tmp_path, broker))

        with Job(*sequence, "--checkpoint-dir", tmp_path / "local") as job:
            job.until("it is refused", lambda: any("Local directory with a cluster" in line for line in job.lines))
            assert job.wait() == 2
        assert not (tmp_path / "local").exists()

        with Job(*sequence) as job:
            domain.pass_events(job)
            healthy_start = list(job.lines)
            first, _second = cluster.executors()
            with domain.subscriber() as subscriber:
                domain.publish(500)
                os.kill(first, signal.SIGKILL)
                domain.publish(500)
                domain.receive(subscriber, job)
            not_json = job.other_lines()
            domain.publish(500)
            job.kill()
        domain.publish(500)
        with Job(*sequence) as job:
            domain.pass_events(job)
        domain.check_stamps(partitions=16)
    assert not_json == []
    assert not [line for line in healthy_start if "Traceback" in line]


@pytest.mark.usefixtures("submitting")
def test_the_lineage_job_runs_on_the_cluster(domain: Domain, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    with ThreadSequencer(domain.servers, domain.name, domain.topics), domain.subscriber() as subscriber:
        domain.publish(20)
        for _ in range(domain.sent):
            subscriber.ack(subscriber.poll(BOUND_S))
    with hdfs(tmp_path / "hdfs") as conf, standalone(tmp_path / "spark") as cluster:
        monkeypatch.setenv("HADOOP_CONF_DIR", str(conf))
        tables = ("--tables", "hdfs:///totalorder/lineage")
        with Job(*submit_to(cluster, SHORT_RUN), "sinks/job.py", *domain.flags, *tables, "--until-caught-up") as job:
            job.succeeds("caught up")
    assert job.logged("caught up")[0]["events"] == domain.sent
    assert job.other_lines() == []


@pytest.mark.usefixtures("submitting")
def test_the_audits_hold_after_an_executor_is_killed_during_a_backlog(
    domain: Domain, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    with ThreadSequencer(domain.servers, domain.name, domain.topics), domain.subscriber() as subscriber:
        domain.publish(100_000)
        left = domain.sent
        while left:
            batch = subscriber.poll_batch(10_000, BOUND_S)
            assert batch
            subscriber.ack(batch)
            left -= len(batch)
    root = tmp_path / "tables"
    flags = (*domain.flags, "--tables", root.as_uri(), "--until-caught-up", "--batch-records", 100_000)
    with standalone(tmp_path / "spark") as cluster, Job(*submit_to(cluster, SHORT_RUN), "sinks/job.py", *flags) as job:
        job.until("a task writes events", lambda: any((root / "events").glob("*.parquet")))
        os.kill(cluster.executors()[0], signal.SIGKILL)
        job.succeeds("caught up")
    (written,) = job.logged("caught up")
    assert (written["events"], written["deliveries"]) == (domain.sent, domain.sent)
    assert not job.logged("building the rows on the driver")
    outcome = audit_incrementally(Evidence(str(root), shared_session))
    assert {result.audit.name for result in outcome.results if result.verdict == "violated"} == set()
    assert outcome.proven_g > domain.sent


@pytest.mark.usefixtures("submitting")
def test_the_ordered_delta_table_equals_a_reader_after_an_executor_and_the_driver_are_killed(domain, tmp_path):
    table, jars = tmp_path / "ordered", ",".join(map(str, jar_paths("spark")))

    def reading():
        return [pid for pid in cluster.executors() if procfs.started_by(pid, "pyspark.daemon")]

    def has_more_files():
        before = set(table.glob("*.parquet"))
        return lambda: set(table.glob("*.parquet")) - before

    with (
        ThreadSequencer(domain.servers, domain.name, domain.topics),
        Reader(domain.topics, domain=domain.name, bootstrap_servers=domain.servers) as reader,
        standalone(tmp_path / "spark") as cluster,
    ):
        java = ("--driver-java-options", SHORT_RUN, "--conf", f"spark.executor.extraJavaOptions={SHORT_RUN}")
        spark = submit("--master", cluster.master, "--jars", jars, *java)
        program = (ROOT / "docs/cookbook/delta_table.py", domain.name, ",".join(domain.topics), table, domain.servers)
        events = []
        for victim in ("executor", "driver"):
            domain.publish(50_000)
            while len(events) < domain.sent:
                batch = reader.poll_batch(10_000, BOUND_S)
                assert batch
                events += [{"g": event.g, "topic": event.topic, "value": event.value} for event in batch]
            with Program(*spark, *program) as job:
                job.until("a task writes", has_more_files())
                job.until("the task reads", reading)
                if victim == "executor":
                    os.kill(reading()[0], signal.SIGKILL)
                    job.until("the query ends", lambda: not job.running)
                    assert job.wait() == 0
                    assert any("Lost task" in line for line in job.lines)
        assert not (table / "_checkpoint/commits/1").exists()
        output_of(*spark, *program)
    assert DeltaTable(table).to_pyarrow_table(columns=list(events[0])).sort_by("g").to_pylist() == events


def test_tables_can_be_created_on_a_shared_mount(tmp_path: Path) -> None:
    """A cluster master needs the file:/// form, which Hadoop spells with one slash."""
    tables = LineageTables(shared_session(), tmp_path.as_uri(), "d")
    tables._create("cuts", TABLES["cuts"], {})
    assert (tmp_path / "cuts" / "_delta_log").is_dir()

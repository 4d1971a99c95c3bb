"""The Spark jobs and a subscriber, from one properties file each, with token logins and restricted accounts."""

import sys
import time
from pathlib import Path

import pytest
from deltalake import DeltaTable
from harness.spark_process import SequencerProcess
from typer.testing import CliRunner

from totalorder.cli.app import build_app
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.properties import read_properties
from totalorder.subscriber import Subscriber

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.long, pytest.mark.timeout(1200)]
MSK_JAR = "spark.jars.packages=software.amazon.msk:aws-msk-iam-auth:2.4.0"


class Lineage(SequencerProcess):
    command = (str(Path(sys.executable).with_name("totalorder")), "lineage", "--until-caught-up")


def properties(path, servers, kafka):
    given = {"bootstrap.servers": f"SASL_SSL://{servers}", "acks": "all", "ssl.protocol": "TLSv1.2"} | kafka
    path.write_text("".join(f"{name}={value}\n".replace("\\", "\\\\") for name, value in given.items()))
    return path


def delivers(service, job, path, domain, topic, *, rounds, pause_s):
    """Publishes one event in each round, and waits until a subscriber has it."""
    job.until_ready()
    servers, kafka = read_properties(path)
    with (
        Subscriber(
            [topic], id="s", domain=domain, bootstrap_servers=servers, kafka=kafka, start_timeout_s=200
        ) as subscriber,
        kafka_clients.producer(service.bootstrap_servers) as producer,
    ):
        for number in range(rounds):
            producer.send(topic, b"%d" % number).get(60)
            event = subscriber.poll(120)
            assert event is not None, "".join(job.lines)
            assert event.value == b"%d" % number
            subscriber.ack(event)
            time.sleep(pause_s)
    assert job.terminate() == 0, "".join(job.lines)
    assert not job.logged("starting the query again")


def recorded(tmp_path, **flags):
    with Lineage(tables=tmp_path / "tables", **flags) as lineage:
        assert lineage.wait() == 0, "".join(lineage.lines)
    return DeltaTable(tmp_path / "tables" / "events").to_pyarrow_table().num_rows


def test_oidc_with_only_the_acls_that_check_prints(service, provider, tmp_path, monkeypatch):
    monkeypatch.setattr(provider, "lifetime_s", 20)
    topic = service.create("oidc-orders")
    files = {
        role: properties(tmp_path / f"{role}.properties", service.oidc, provider.settings(role))
        for role in ("sequencer", "subscriber", "lineage")
    }
    flags = {
        "kafka_config": files["sequencer"],
        "domain": "oidc",
        "topics": topic,
        "checkpoint_dir": tmp_path / "state",
    }
    words = ["check", *(f"--{name.replace('_', '-')}={value}" for name, value in flags.items())]
    for line in CliRunner().invoke(build_app(), words).stdout.splitlines():
        if line.startswith("kafka-acls.sh"):
            service.run(line)
    with SequencerProcess(**flags) as job:
        delivers(service, job, files["subscriber"], "oidc", topic, rounds=10, pause_s=5)
    assert sum(user == "sequencer" for user, _, _ in provider.requests) > 2
    assert "s3" + '"cr' not in "".join(job.lines)
    checked = CliRunner().invoke(build_app(), words)
    assert (checked.exit_code, checked.stdout.count("can be read and agrees")) == (0, 1), checked.stdout
    assert recorded(tmp_path, kafka_config=files["lineage"], domain="oidc") == 10
    assert {user for user, agent, _ in provider.requests if "Java" in agent} == {"lineage"}


@pytest.fixture
def iam(service, provider, tmp_path, unique_name, aws):
    """The sequencer's flags for MSK IAM."""
    pytest.importorskip("aws_msk_iam_sasl_signer")
    domain = unique_name("iam")
    kafka = {"security.protocol": "SASL_SSL", "ssl.ca.location": provider.certificate, "sasl.mechanism": "AWS_MSK_IAM"}
    path = properties(tmp_path / "client.properties", service.iam, kafka)
    topic = service.create(f"{domain}-orders")
    return {"kafka_config": path, "domain": domain, "topics": topic, "checkpoint_dir": tmp_path / "state"}


def test_msk_iam_needs_the_java_library_only_for_lineage(service, iam, tmp_path, monkeypatch):
    """The first run downloads AWS's library from Maven Central. It does not read AWS_DEFAULT_REGION itself."""
    monkeypatch.delenv("AWS_REGION")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "eu-west-1")
    monkeypatch.setattr("harness.spark_process.START_BOUND_S", 500.0)
    with SequencerProcess(**iam) as job:
        delivers(service, job, iam["kafka_config"], iam["domain"], iam["topics"], rounds=4, pause_s=3)

    flags = {"kafka_config": iam["kafka_config"], "domain": iam["domain"]}
    with Lineage(tables=tmp_path / "tables", **flags) as lineage:
        assert lineage.wait() == 1
    assert MSK_JAR in lineage.lines[-1], "".join(lineage.lines)
    assert recorded(tmp_path, **flags, spark=MSK_JAR) == 4

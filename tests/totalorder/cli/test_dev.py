"""`totalorder dev` and `LocalDomain`. tests/integration/test_readme.py runs the command from start to Ctrl-C."""

import os
import socket
import subprocess
import sys
from unittest.mock import MagicMock
from urllib.request import urlopen

import psutil
import pytest
from kafka import KafkaProducer
from waiting import is_alive

import totalorder as to
from totalorder.cli.admin.dev import _next_steps_at_sites
from totalorder.cli.app import main
from totalorder.local.jars import spark_home
from totalorder.local.java import find_java
from totalorder.local.processes import Processes


@pytest.fixture
def refused(monkeypatch, capsys):
    """Runs `dev`, which must exit before it starts a broker. Returns the exit code and the message."""
    monkeypatch.setattr(to.LocalBroker, "start", lambda _: pytest.fail("started a broker"))
    monkeypatch.setattr("signal.signal", lambda *_: None)

    def run(*words):
        with pytest.raises(SystemExit) as end:
            main(["dev", "--port=0", *words])
        return end.value.code, capsys.readouterr().err

    return run


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["a b"], "totalorder: Invalid topic name: 'a b'"),
        (["shop.stamps", "-d", "shop"], "internal topic"),
        (["a", "-d", "my shop"], "Invalid domain name"),
        (["a", "--partitions=0"], "partitions must be at least 1"),
        (["a", "--relay-port=0"], "--relay-port needs --relay"),
        (["a", "--sites=eu,"], "Invalid site name for a federation: ''"),
        (["a", "--sites=eu,u_s"], "Invalid site name for a federation: 'u_s'"),
        (["a", "--sites=eu,eu"], "Site listed twice: 'eu'"),
        (["a", "--sites=eu,us", "-d", "my_shop"], "Invalid domain name for a federation"),
        (["a", "--sites=eu,us", "--relay"], "A relay cannot read several sites"),
        (["shop.ordered", "--sites=eu,us", "-d", "shop"], "the exports write to 'shop.ordered'"),
        (["shop-us.stamps", "--sites=eu,us", "-d", "shop"], "internal topic"),
    ],
)
def test_bad_input_is_refused_before_anything_starts(refused, words, message):
    code, error = refused(*words)
    assert code == 2
    assert message in error


@pytest.mark.parametrize("flags", [["--port"], ["--relay", "--relay-port"]])
def test_a_busy_port_is_reported_with_its_flag(refused, flags):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        code, error = refused("orders", *flags, str(port))
    assert code == 1
    assert f"Port {port} on 127.0.0.1 is in use" in error
    assert f"{flags[-1]} 0" in error


@pytest.mark.parametrize("topics", ["orders", []])
def test_topics_must_be_a_list_of_names(topics):
    with pytest.raises(to.SettingsError, match="list of names"):
        to.LocalDomain(topics)


def test_sites_must_be_a_list_of_names():
    with pytest.raises(to.SettingsError, match="list of names"):
        to.LocalDomain(["orders"], sites="eu,us")


JOB = """
import subprocess, sys
from totalorder.local.link import Link

Link()
jvm = subprocess.Popen(["sleep", "30"], start_new_session=True)
print(f"sequencer ready {jvm.pid}", file=sys.stderr, flush=True)
jvm.wait()
"""


def test_exit_stops_a_jvm_that_outlives_its_job(monkeypatch, tmp_path):
    (tmp_path / "fake_job.py").write_text(JOB)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.setattr("totalorder.local.processes._COMMAND_WORKER", "fake_job")
    for name in ("LocalBroker", "admin", "create", "jar_paths"):
        monkeypatch.setattr(
            f"totalorder.local.domain.{name}", MagicMock(**{"return_value.__exit__.return_value": None})
        )
    with to.LocalDomain(["orders"]) as local:
        jvm = int((local.log_dir / "sequence.log").read_text().split()[-1])
    assert not is_alive(jvm)


def test_a_child_process_does_not_inherit_the_jvm_of_spark_submit(monkeypatch, tmp_path):
    (tmp_path / "shows.py").write_text("import os, sys; print(*os.environ, file=sys.stderr)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    for name in ("PYSPARK_GATEWAY_PORT", "PYSPARK_GATEWAY_SECRET"):
        monkeypatch.setenv(name, "1")
    with Processes("shows") as processes:
        child = processes.start("child", "any")
        assert child.wait(60)
        child.disconnect()
        assert "PYTHONPATH" in child.log_text()
        assert "PYSPARK_GATEWAY" not in child.log_text()


SUBMITTED = """
from kafka import KafkaProducer
from pyspark.sql import SparkSession
import totalorder as to

spark = SparkSession.builder.getOrCreate()
with to.LocalDomain(["orders"], lineage=True) as local:
    producer = KafkaProducer(bootstrap_servers=local.bootstrap_servers)
    producer.send("orders", b"first").get(60)
    producer.close()
    with to.Reader(["orders"], domain=local.domain, bootstrap_servers=local.bootstrap_servers) as reader:
        value = next(iter(reader)).value
print("found", value, spark.range(3).count())
"""


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_a_local_domain_runs_inside_a_submitted_program(tmp_path):
    (tmp_path / "program.py").write_text(SUBMITTED)
    found = {"JAVA_HOME": find_java().path, "SPARK_HOME": spark_home(), "PYSPARK_PYTHON": sys.executable}
    command = [spark_home() / "bin/spark-submit", "--master", "local[1]", "--conf", "spark.ui.enabled=false"]
    environment = os.environ | found | {"SPARK_LOCAL_IP": "127.0.0.1"}
    done = subprocess.run([*command, "program.py"], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "found b'first' 3" in done.stdout, done.stdout[-4000:]


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_kept_data_survives_a_restart_with_relay_and_lineage(tmp_path):
    def publish_and_read(local, value, count):
        producer = KafkaProducer(bootstrap_servers=local.bootstrap_servers)
        producer.send("orders", value).get(60)
        producer.close()
        with to.Reader(["orders"], domain=local.domain, bootstrap_servers=local.bootstrap_servers) as reader:
            return [(event.n, event.value) for _, event in zip(range(count), reader, strict=False)]

    before = set(psutil.Process().children(recursive=True))
    with to.LocalDomain(["orders"], data_dir=tmp_path) as local:
        assert publish_and_read(local, b"first", 1) == [(1, b"first")]
    with to.LocalDomain(["orders"], data_dir=tmp_path, relay=True, lineage=True) as local:
        assert publish_and_read(local, b"second", 2) == [(1, b"first"), (2, b"second")]
        with urlopen(local.relay_url, timeout=60) as page:
            assert page.headers.get_content_type() == "text/html"
        assert list(local.tables.glob("*/_delta_log"))
        local.check()
        started, logs = set(psutil.Process().children(recursive=True)) - before, local.log_dir
    assert [process for process in started if is_alive(process.pid)] == []
    assert not logs.exists()


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_the_printed_commands_give_one_order_at_two_sites(tmp_path):
    environment = os.environ | {"PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"}

    def run(line):
        done = subprocess.run(["sh", "-c", line], env=environment, capture_output=True, text=True, timeout=200)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    with to.LocalDomain(["orders"], domain="shop", sites=["eu", "us"], data_dir=tmp_path) as local:
        *publishing, at_eu, at_us, status = _next_steps_at_sites(local, tmp_path).splitlines()[-5:]
        for line in publishing:
            run(line)
        for line in (at_eu, at_us):
            assert [event.split()[-1] for event in run(f"{line} --max 2").splitlines()] == ["eu", "us"]
        run(status)
        local.check()

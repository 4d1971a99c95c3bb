"""Every command expands `~` in its paths, and takes Kafka settings from a file and from the environment."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer

from totalorder.cli.app import build_app
from totalorder.cli.options import DEFAULT_BOOTSTRAP_SERVERS, DEFAULT_CLUSTER, Cluster
from totalorder.cli.shared import add_shared_options
from totalorder.config import load_settings
from totalorder.errors import Error, SettingsError
from totalorder.local.jars import cache_dir, run_ivy
from totalorder.sinks.settings import load_lineage_settings

APP = build_app()
JOB = {"topics": "a", "checkpoint_dir": "x"}


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    (tmp_path / "client.properties").write_text("bootstrap.servers=file:1\nclient.id=file\nclient.rack=file\nacks=1")
    return tmp_path


def commands(command, name="totalorder"):
    yield name, {word for parameter in command.params if not parameter.secondary_opts for word in parameter.opts}
    for word, inner in getattr(command, "commands", {}).items():
        yield from commands(inner, f"{name} {word}")


def test_every_command_with_kafka_settings_takes_a_file():
    found = {name: options for name, options in commands(typer.main.get_command(APP)) if "--kafka" in options}
    assert {"totalorder subscribe", "totalorder topics", "totalorder sequence"} <= found.keys()
    assert [name for name, options in found.items() if "--kafka-config" not in options] == []


def test_the_edge_demos_switch_is_not_taken_for_kafka_settings(monkeypatch):
    given = []
    monkeypatch.setattr("totalorder.edge.demo.run.run_demo", lambda *, kafka: given.append(kafka))
    monkeypatch.setenv("TOTALORDER_KAFKA", json.dumps({"client.id": "env"}))
    APP(["edge", "demo", "--no-kafka"], standalone_mode=False)
    assert given == [False]


def of_client(*words):
    app = typer.Typer()

    @app.command()
    def run(cluster: Cluster = DEFAULT_CLUSTER):
        return cluster.bootstrap_servers, cluster.settings

    add_shared_options(app)
    return app(list(words), standalone_mode=False)


FILE = "~/client.properties"
SERVERS, TABLE = {"TOTALORDER_BOOTSTRAP_SERVERS": "env:1"}, {"TOTALORDER_KAFKA": json.dumps({"client.id": "env"})}


@pytest.mark.parametrize(
    ("variables", "flags", "servers", "client"),
    [
        (TABLE, {}, DEFAULT_BOOTSTRAP_SERVERS, "env"),
        (TABLE, {"kafka": "flag"}, DEFAULT_BOOTSTRAP_SERVERS, "flag"),
        ({"TOTALORDER_KAFKA_CONFIG": FILE}, {}, "file:1", "file"),
        ({"TOTALORDER_KAFKA_CONFIG": FILE} | SERVERS | TABLE, {}, "env:1", "env"),
        ({"TOTALORDER_KAFKA_CONFIG": "missing"} | SERVERS | TABLE, {"kafka_config": FILE}, "file:1", "file"),
        ({}, {"kafka_config": FILE, "bootstrap_servers": "flag:1", "kafka": "flag"}, "flag:1", "flag"),
    ],
)
def test_clients_and_jobs_rank_the_sources_alike(monkeypatch, variables, flags, servers, client):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    words = [f"--{name.replace('_', '-')}={'client.id=' * (name == 'kafka')}{value}" for name, value in flags.items()]
    flags = flags | ({"kafka": {"client.id": flags["kafka"]}} if "kafka" in flags else {})
    expected = {"client.id": client} | (
        {"client.rack": "file"} if FILE in (*variables.values(), *flags.values()) else {}
    )
    assert of_client(*words) == (servers, expected)
    for job in (load_settings(None, JOB | flags), load_lineage_settings(None, {"tables": "t"} | flags)):
        assert (job.bootstrap_servers, job.kafka) == (servers, expected)


def test_a_settings_file_can_name_the_properties_file(home):
    (home / "job.toml").write_text(f'kafka_config = "{FILE}"\n[kafka]\nclient.id = "toml"')
    job = load_settings(home / "job.toml", JOB)
    assert (job.bootstrap_servers, job.kafka) == ("file:1", {"client.id": "toml", "client.rack": "file"})


@pytest.mark.parametrize("words", [["publish", "a"], ["subscribe", "a", "--id", "s"], ["read", "a"], ["topics"]])
def test_real_commands_apply_the_variable(monkeypatch, words):
    monkeypatch.setenv("TOTALORDER_KAFKA", '{"security.protocol": "TLS"}')
    monkeypatch.setattr("signal.signal", lambda *_: None)
    with pytest.raises(SettingsError, match=r"kafka\.security\.protocol='TLS'"):
        APP([*words, "-b", "127.0.0.1:1"], standalone_mode=False)


@pytest.mark.parametrize("value", ["security.protocol=SSL", "[]", '{"a": {}}', "[" * 100_000], ids=len)
def test_a_variable_that_is_not_a_table(monkeypatch, value):
    monkeypatch.setenv("TOTALORDER_KAFKA", value)
    with pytest.raises(SettingsError, match="TOTALORDER_KAFKA is not a JSON table"):
        of_client()


def test_paths_of_relay_edge_and_bench_start_in_the_home_directory(home, monkeypatch):
    APP(["relay", "keygen", "--key=~/private.pem", "--jwks=~/keys.json"], standalone_mode=False)
    assert (home / "private.pem").exists()
    with pytest.raises(Error, match=str(home / "member")):
        APP(["edge", "status", "--dir=~/member"], standalone_mode=False)
    given = []
    monkeypatch.setattr("totalorder.cli.bench._measure", lambda _name, out, **_: given.append(out))
    APP(["bench", "figures", "--out=~/plots"], standalone_mode=False)
    assert given == [home / "plots"]
    assert list(Path().iterdir()) == []


def test_the_jar_variables_start_in_the_home_directory(home, monkeypatch):
    monkeypatch.setenv("TOTALORDER_CACHE", "~/cache")
    assert cache_dir() == home / "cache"
    commands = []
    monkeypatch.setenv("TOTALORDER_IVY_SETTINGS", "~/ivy.xml")
    monkeypatch.setattr("totalorder.local.jars._run_watched", lambda command, _: commands.append(command) or (0, []))
    monkeypatch.setattr("totalorder.local.jars.find_java", lambda _versions: SimpleNamespace(executable="java"))
    run_ivy([], home, home=home / "ivy")
    assert str(home / "ivy.xml") in commands[0]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_an_audit_file_may_have_a_byte_order_mark(home, encoding):
    from totalorder.sinks.audit.auditor import read_audit

    text = "-- title: Große Lücken\r\nSELECT 1\r\n"
    (home / "mine.sql").write_bytes(text.encode())
    plain = read_audit(home / "mine.sql")
    (home / "mine.sql").write_bytes(text.encode(encoding))
    assert read_audit(home / "mine.sql") == plain

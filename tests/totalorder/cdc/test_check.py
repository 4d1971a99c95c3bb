"""`totalorder cdc check`."""

import io
import json
import sqlite3
from contextlib import closing

import pytest
from debezium import model
from debezium.published import published, take
from harness.thread_sequencer import ThreadSequencer
from kafka.admin import ConfigResource, ConfigResourceType
from waiting import wait_until

import totalorder as to
from totalorder.cdc.check import POSTGRES, check_settings, check_tables, parse_settings
from totalorder.cli.app import main

JSON = "org.apache.kafka.connect.json.JsonConverter"
WORKER = "".join(
    f"{part}.converter={JSON}\n{part}.converter.replace.null.with.default = false\n" for part in ("key", "value")
)


def settings(prefix="shop"):
    return {
        "connector.class": POSTGRES,
        "topic.prefix": prefix,
        "plugin.name": "pgoutput",
        "event.converting.failure.handling.mode": "fail",
        "provide.transaction.metadata": "true",
        "skipped.operations": "none",
        "interval.handling.mode": "string",
        "notification.enabled.channels": "log, sink",
        "notification.sink.topic.name": f"{prefix}.notification",
    }


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({}, None),
        ({"connector.class": "io.debezium.connector.mysql.MySqlConnector"}, "MySqlConnector"),
        ({"provide.transaction.metadata": None}, "provide.transaction.metadata is not set"),
        ({"skipped.operations": None}, "truncates"),
        ({"notification.enabled.channels": "log"}, "notification.enabled.channels"),
        ({"notification.sink.topic.name": "notes"}, "shop.notification"),
        ({"errors.tolerance": "all"}, "errors.tolerance"),
        ({"topic.creation.default.cleanup.policy": "compact"}, "cleanup.policy"),
        ({"transforms": "a", "transforms.a.type": "io.debezium.transforms.ExtractNewRecordState"}, "envelope"),
        ({"value.converter.replace.null.with.default": None}, "NULL arrives"),
        ({"value.converter": "org.apache.kafka.connect.storage.StringConverter"}, "encoding is unknown"),
        ({"value.converter.schemas.enable": "false", "time.precision.mode": "isostring"}, "time.precision.mode"),
        ({"time.precision.mode": "isostring"}, None),
    ],
)
def test_each_wrong_setting_is_named(changes, named):
    given = parse_settings(WORKER, "worker") | settings() | changes
    findings = list(check_settings({name: value for name, value in given.items() if value is not None}, "shop"))
    assert [(each.is_problem, named in each.text) for each in findings] == ([] if named is None else [(True, True)])


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("plugin.name", "decoderbufs"),
        ("plugin.name", None),
        ("slot.drop.on.stop", "TRUE"),
        ("slot.stream.params", "origin=none"),
        ("offset.mismatch.strategy", "trust_slot"),
        ("event.processing.failure.handling.mode", "warn"),
        ("event.converting.failure.handling.mode", None),
        ("snapshot.mode", "initial_only"),
        ("snapshot.isolation.mode", "read_committed"),
        ("snapshot.select.statement.overrides", "public.orders"),
        ("decimal.handling.mode", "double"),
        ("time.precision.mode", "connect"),
        ("column.truncate.to.5.chars", "public.orders.note"),
        ("post.processors", "reselect"),
        ("producer.override.acks", "1"),
    ],
)
def test_a_setting_that_loses_or_alters_changes_is_refused_until_the_advice_is_followed(name, value):
    others = parse_settings(WORKER, "worker") | settings()
    others.pop(name, None)
    [finding] = check_settings(others | ({} if value is None else {name: value}), "shop")
    assert finding.is_problem
    assert finding.text.startswith(name)
    advised = {} if finding.text.endswith("Remove it") else {name: finding.text.partition("Set it to ")[2]}
    assert not list(check_settings(others | advised, "shop"))


def test_the_salt_of_a_mask_is_not_shown():
    findings = check_settings(settings() | {"column.mask.hash.SHA-256.with.salt.secret": "public.a.b"}, "shop")
    assert [each.text for each in findings if each.is_problem] == ["column.mask.hash.SHA-256 alters values. Remove it"]


def test_tables_that_the_connector_leaves_out_are_named():
    given = {"table.include.list": r"public\.order.*, other\.a", "schema.exclude.list": "other"}
    findings = check_tables(given, ["public.orders", "public.customers", "other.a"])
    assert [each.text.split()[1] for each in findings] == ["other.a", "public.customers"]


def test_settings_are_read_from_both_forms_of_the_rest_api():
    assert parse_settings('{"name": "x", "config": {"a.b": true}}', "f") == parse_settings('{"a.b": "true"}', "f")
    for text in ('{"a"', "[]"):
        with pytest.raises(to.SettingsError, match="in f"):
            parse_settings(text, "f")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("name", ["file", "-"])
def test_json_in_any_unicode_encoding_is_read_as_json(tmp_path, capsys, monkeypatch, encoding, name):
    content = '{"topic.prefix": "shop",}'.encode(encoding)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
    (tmp_path / "file").write_bytes(content)
    with pytest.raises(SystemExit, match="2"):
        main(["cdc", "check", "--connector", name])
    assert f"Invalid JSON in {name}" in capsys.readouterr().err


@pytest.mark.broker
@pytest.mark.slow
def test_the_command_checks_settings_topics_records_and_the_target(broker, kafka_admin, unique_name, tmp_path, capsys):
    name = unique_name("cdc")
    (tmp_path / "connector").write_text(json.dumps(settings(name)))
    with pytest.raises(SystemExit, match="2"):
        main(["cdc", "check", "--connector", str(tmp_path / "worker")])
    assert "Cannot read the connector's settings" in capsys.readouterr().err
    (tmp_path / "worker").write_text(WORKER)

    def check(*words):
        files = ["--connector", str(tmp_path / "worker"), "--connector", str(tmp_path / "connector")]
        with pytest.raises(SystemExit) as end:
            main(["cdc", "check", "--domain", name, "-b", broker.bootstrap_servers, *files, *words])
        return end.value.code, capsys.readouterr().out

    with published(broker, kafka_admin, name) as source:
        records = source.records(*source.busy(3))
        source.send(records)
        wait_until(lambda: check() == (0, "Tables checked: 3. Problems: 0.\n"), "the domain lists its topics")
        flat = model.Record(f"{name}.public.flat", 0, None, b'{"id": 1}', (), records[0].sent_ms)
        kafka_admin.create_topics({flat.topic: {"num_partitions": 1}})
        kafka_admin.wait_for_topics([flat.topic], timeout_ms=60_000)
        source.send([flat])
        with closing(sqlite3.connect(tmp_path / "replica.db")) as database:
            database.executescript("CREATE TABLE flat (id int PRIMARY KEY); CREATE TABLE absent (id int PRIMARY KEY)")
        code, text = check("--to", f"sqlite:///{tmp_path}/replica.db")
    assert code == 1
    assert f"problem: Topic {flat.topic} is not read by the domain" in text
    assert f"problem: Record {flat.topic}:0:0 does not have Debezium's structure" in text
    assert f"warning: Topic {name}.public.absent does not exist" in text


@pytest.mark.broker
@pytest.mark.slow
def test_transactions_arrive_after_the_advice_on_flags_domain_and_topics(broker, kafka_admin, unique_name, capsys):
    name, by_key = unique_name("cdc"), unique_name("keyed")

    def check(*words):
        with pytest.raises(SystemExit):
            main(["cdc", "check", "-b", broker.bootstrap_servers, *words])
        return "".join(capsys.readouterr())

    def until(text, domain):
        wait_until(lambda: text in check("--prefix", name, "--domain", domain), f"the check prints {text!r}")

    def set_policy(policy):
        topic = f"{name}.{source.tables[name][0]}"
        kafka_admin.alter_configs([ConfigResource(ConfigResourceType.TOPIC, topic, {"cleanup.policy": policy})])

    with published(broker, kafka_admin, name) as source:
        source.send(source.records(1, 2, 3))
        assert "Give --prefix" in check()
        with ThreadSequencer(source.servers, by_key, source.topics, partitions=1, topic_by="key"):
            until("Use a domain with topic_by=topic", by_key)
        set_policy("compact")
        until("Set cleanup.policy=delete", name)
        with pytest.raises(to.SettingsError, match=r"Set cleanup\.policy=delete"):
            source.stream(start="earliest")
        set_policy("delete")
        until("Problems: 0", name)
        written = [at for at in (1, 2, 3) if source.commits[at].writes]
        with source.stream(start="earliest") as stream:
            found = [(each.id, [change.table for change in each.changes]) for each in take(stream, len(written))]
    assert found == [(source.id(at), [write.table for write in source.commits[at].writes]) for at in written] != []

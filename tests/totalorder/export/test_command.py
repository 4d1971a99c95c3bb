"""The settings and the command line of `totalorder export`."""

import subprocess
import sys

import pytest
from operations.domain import free_port, get, scrape
from ordered_topics.shop import values
from waiting import wait_until

from totalorder.cli.app import main
from totalorder.export.settings import load_export_settings

LOGIN = {"security.protocol": "SSL"}


def test_a_settings_file_is_overridden_by_flags_and_has_dotted_names(tmp_path):
    path = tmp_path / "export.toml"
    lines = [
        'id = "billing"',
        'to = "out"',
        'topics = ["a", "b"]',
        "partitions = 3",
        "[to_configs]",
        "retention.ms = -1",
    ]
    path.write_text("\n".join(lines))
    settings = load_export_settings(path, {"partitions": 4})
    assert (settings.topics, settings.partitions, settings.to_configs) == (("a", "b"), 4, {"retention.ms": "-1"})


def test_only_cdc_needs_an_extra():
    program = """
import importlib, pkgutil, sys
sys.modules.update(dict.fromkeys(["confluent_kafka", "msgspec", "psycopg", "pyspark", "sqlalchemy", "sqlglot"]))
import totalorder.export
for module in pkgutil.iter_modules(totalorder.export.__path__):
    if module.name != "cdc":
        importlib.import_module(f"totalorder.export.{module.name}")
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_another_cluster_does_not_get_the_login_of_the_source(tmp_path):
    given = {"id": "x", "to": "out", "bootstrap_servers": "near:1", "kafka": LOGIN, "to_kafka": {"linger.ms": "1"}}
    (tmp_path / "far").write_text("bootstrap.servers=far:2\n")
    assert load_export_settings(None, given).target() == ("near:1", LOGIN | {"linger.ms": "1"})
    for far in ({"to_bootstrap_servers": "far:2"}, {"to_kafka_config": str(tmp_path / "far")}):
        assert load_export_settings(None, given | far).target() == ("far:2", {"linger.ms": "1"})


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("a --id x", "the setting to is missing"),
        ("--id x --to out", "either topics or a pattern"),
        ("a --id x --to out --partition-by value", '"key" or "header:NAME"'),
        ("a --id x --to out --reset", "--reset needs --start"),
        ("a --id x --to out --resync 2026-01-01T00:00Z", "--resync needs --cdc"),
        ("--cdc shop --id x --to out --resync soon", "Invalid resync"),
        ("--cdc shop --id x --to out --exclude-table audit", "has no schema"),
        ("a --id x --to out --replication-factor 0", "or at least 1"),
        ("a --id x --to out --start tomorrow", "is unknown"),
        ("a --id x --to out --federation f --standby", "A standby of a federation needs a home"),
        ("a --id x --to out --to-kafka transaction.timeout.ms=100", "transaction.timeout.ms"),
    ],
)
def test_a_mistake_is_reported_before_anything_connects(words, message, capsys):
    with pytest.raises(SystemExit) as end:
        main(["export", *words.split(), "-b", "127.0.0.1:1"])
    assert (end.value.code, message in capsys.readouterr().err) == (2, True)


def test_an_unknown_home_is_refused_before_the_topic_is_created(tmp_path, capsys):
    file = tmp_path / "sites.toml"
    file.write_text('name = "bank"\n[sites.eu]\nrank = 1\ndomain = "eu"\nbootstrap_servers = "127.0.0.1:1"\n')
    with pytest.raises(SystemExit) as end:
        main(["export", "a", "--id=x", "--to=out", f"--federation={file}", "--home=ue", "-b", "127.0.0.1:1"])
    assert (end.value.code, "Unknown site" in capsys.readouterr().err) == (2, True)


@pytest.mark.parametrize(
    ("words", "flags"),
    [
        ("--standby --where true --to-kafka linger.ms=1", []),
        ("--metrics-host localhost --to-kafka max.block.ms=1", ["--metrics-host", "--to-kafka"]),
        ("--verify --start now --where true --to-config a=b", ["--start", "--to-config", "--where"]),
        ("--reset --start now --standby", ["--standby"]),
    ],
)
def test_a_flag_without_effect_gets_a_warning(words, flags, caplog):
    with pytest.raises(SystemExit):  # at the target's name, before anything connects
        main(["export", "a", "--id", "x", "--to", "in valid", *words.split()])
    assert [text.split()[0] for text in caplog.messages if "has no effect" in text] == flags


def test_the_brokers_default_replication_applies_only_on_request():
    given = [{"id": "x", "to": "out", "replication_factor": value} for value in (None, -1, 2)]
    assert [load_export_settings(None, flags).replicas for flags in given] == [None, -1, 2]


@pytest.mark.broker
@pytest.mark.slow
def test_the_export_is_complete_once_each_usage_error_is_corrected(shop, capsys):
    shop.publish(4)
    timeout = "transaction.timeout.ms"
    flags = {"--skip": "shop:1", "--to-kafka": f"{timeout}=1", "--to": shop.orders}
    for remedy, correction in (
        ("--reset needs --start", {"--start": "earliest"}),
        ("--skip needs --cdc. Leave it out", {"--skip": None}),
        ("at least twice the commit interval", {"--to-kafka": f"{timeout}=60000"}),
        ("Use another --to", {"--to": f"{shop.domain}.out"}),
    ):
        assert shop.call("--reset", *map("=".join, flags.items())) == 2
        assert remedy in capsys.readouterr().err
        flags = {flag: value for flag, value in (flags | correction).items() if value}
    assert shop.call("--reset", *map("=".join, flags.items())) == 0
    shop.export(4, None)
    assert values(shop.exported()) == values(shop.order(4))


@pytest.mark.broker
@pytest.mark.slow
@pytest.mark.usefixtures("without_confluent")
def test_the_command_serves_metrics_stops_gracefully_and_verifies(shop):
    port = free_port()
    shop.publish(5)
    process = shop.command("--start", "earliest", "--metrics-port", str(port))

    def committed():
        assert process.poll() is None
        return [value for name, value in scrape(port).items() if name.startswith("totalorder_export_events_total")]

    wait_until(lambda: committed() == [5], "the events are committed", bound_s=180)
    assert get(port, "/readyz") == (200, "ok\n")
    process.terminate()
    assert process.wait(90) == 0
    output = shop.command("--verify", stdout=subprocess.PIPE, text=True).communicate(timeout=180)[0]
    assert output == f"{shop.domain}.out matches the order: 5 records are equal to their events.\n"

"""Each command runs with only the extra that the manual names for it. All other installed packages are hidden."""

import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from functools import cache
from importlib.metadata import packages_distributions

import pytest
import typer
from harness.fresh_python import FOLDERS, ROOT, needed_by, split_extras
from harness.thread_sequencer import ThreadSequencer
from waiting import wait_until

from totalorder.cli.app import build_app
from totalorder.edge.keys import generate_key
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import free_port

HIDING = """
import sys
from importlib.machinery import PathFinder

class Finder(PathFinder):
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return None if name in {hidden} else super().find_spec(name, path, target)

sys.meta_path[sys.meta_path.index(PathFinder)] = Finder
"""
COMMANDS = [
    # The extra, the command, and a pattern for the output that shows how far it has got.
    # An error about its input will do, because it has loaded its modules by then.
    ("spark", "check {job}", "Nothing was changed"),
    ("", "sample {kafka}", "sampler ready"),
    ("", "publish {topic} key -b {servers}", "Published 1 event"),
    ("", "subscribe {topic} --id screen --initial earliest --live -n 1 {kafka}", "first"),
    ("", "read {topic} {kafka}", "read through"),
    ("", "export {topic} --id copy --to extras-ordered --standby {kafka}", "exporting to"),
    ("", "export {topic} --id copy --to extras-none --verify {kafka}", "Nothing to verify"),
    ("", "status {kafka}", "UNSTAMPED"),
    ("spark", "trim --check {kafka}", "totalorder: "),
    ("", "inspect {kafka}", "complete through"),
    ("", "control-key billing --control-key-file key", "billing:"),
    ("", "parked create extras-parked -b {servers}", "Created"),
    ("", "parked list extras-none -b {servers}", "There is no topic"),
    ("", "parked replay extras-none --all -b {servers}", "There is no topic"),
    ("", "parked drop extras-none --all -b {servers}", "There is no topic"),
    ("", "subscriptions end nobody {kafka}", "Unknown subscription"),
    ("", "subscriptions reset nobody --to earliest {kafka}", "Unknown subscription"),
    ("sqlalchemy", "service compare nobody --topic extras-own {kafka}", "Unknown topic"),
    ("sqlalchemy", "service switch nobody --to 2 --topic extras-own {kafka}", "Unknown topic"),
    ("sqlalchemy", "service fail nobody --timeout 1 {kafka}", "Unknown service"),
    ("sqlalchemy", "service trust nobody --replica nobody.eu --timeout 1 {kafka}", "Unknown service"),
    ("sqlalchemy", "service kept nobody --database sqlite:///none.db", "names no existing file"),
    ("sqlalchemy", "service retry nobody 1 {kafka}", "Invalid id"),
    ("sqlalchemy", "service drop nobody 1 {kafka}", "Invalid id"),
    ("sqlalchemy", "service resume-outputs nobody --after 0 {kafka}", "continue after number 0"),
    (
        "sqlalchemy",
        "service check-backup nobody --replica us --database sqlite:///us.db --topic extras-own {kafka}",
        "Unknown topic",
    ),
    ("", "topics -b {servers}", "extras.stamps"),
    ("", "topics retire extras-none {kafka}", "There is no topic"),
    ("spark", "topics repair --check {job}", "totalorder: "),
    ("", "sites join --federation sites.toml", "Joined: eu"),
    ("", "sites status --federation sites.toml", "RANK|sites join"),
    ("", "sites seal eu --check --federation sites.toml", "last site|sites join"),
    ("", "sites rejoin eu --federation sites.toml", "not sealed|sites join"),
    ("", "sites leave eu --federation sites.toml", "last site|sites join"),
    ("spark", "recover --check {job}", "totalorder: "),
    ("spark", "reshard --check --stamps-partitions 4 {job}", "totalorder: "),
    ("ed25519", "control-key billing --new-pair pair", "billing:ed25519"),
    ("filter", "read {topic} --where id>1 {kafka}", "read through"),
    ("spark", "broker --port 0", "Kafka listens on"),
    ("spark", "sequence {job}", "New checkpoint"),
    ("spark", "pack pack", "not a conda environment"),
    ("spark", "lineage --tables tables {kafka}", "starting spark"),
    ("spark", "upgrade --check --checkpoint-dir state {kafka}", "Checkpoint file is missing"),
    ("spark", "audit --tables tables", "no directory"),
    ("spark", "trace --tables tables --key 1", "no directory"),
    ("spark", "sql --tables tables SELECT", "no directory"),
    ("spark", "catalog --tables tables", "no directory"),
    ("cdc", "cdc apply --id replica --prefix shop --to sqlite:///replica.db {kafka}", "Replicating"),
    ("cdc", "cdc check --prefix shop --to sqlite:///replica.db {kafka}", "Tables checked"),
    ("cdc", "cdc verify --source postgresql://user@{closed}/shop --to sqlite:///replica.db", "connection failed"),
    ("cdc", "export --cdc shop --id rows --to extras-rows {kafka}", "exporting to"),
    ("relay", "relay --live --listen 127.0.0.1:0 {kafka}", "Serving all topics"),
    ("relay", "relay keygen", "Wrote the key set"),
    ("relay", "relay token --key key --read orders", "Invalid private key"),
    ("relay", "relay status http://{closed}", "No relay"),
    ("edge", "edge key", "edge1-"),
    ("edge", "edge status --dir .", "No member status"),
    (
        "edge",
        "edge run plant --key edge.key --dir journal --listen 127.0.0.1:0 --uplink {topic} -b {servers}",
        "Uplink interrupted",
    ),
]
IN_CI = ("export", "sample", "status", "relay", "cdc apply")
"""The commands of the Helm chart that need no Spark. The others are in the long tier."""
PACKAGES = {
    "spark": ("jobs", "sequencer", "sinks", "spark", "streaming", "upgrade"),
    "cdc": ("cdc",),
    "relay": ("relay",),
    "edge": ("edge",),
    "demo": ("demo",),
    "bench": ("bench",),
}
"""The packages behind the commands of each extra. They also stand for the commands that take too long to run."""


def normal(name):
    return re.sub(r"[-_.]+", "-", name).lower()


@cache
def hiding(extra):
    """Return the source of a `sitecustomize` that hides each package that the extra does not install."""
    needed = {normal(split_extras(name)[0]) for name in needed_by(f"totalorder[{extra}]")} | {"totalorder"}
    hidden = {module for module, names in providers().items() if needed.isdisjoint(map(normal, names))}
    return HIDING.format(hidden=hidden)


providers = cache(packages_distributions)


def environment_of(extra, folder):
    (folder / "sitecustomize.py").write_text(hiding(extra))
    return os.environ | {"PYTHONPATH": str(folder), "PYTHONUNBUFFERED": "1"}


def name_of(line):
    """Return the command that a line runs, such as "cdc apply"."""
    return max((name for name in all_commands() if f"{line} ".startswith(f"{name} ")), key=len)


@cache
def all_commands():
    names = []
    for name, command in typer.main.get_command(build_app()).commands.items():
        children = getattr(command, "commands", {})
        names += [f"{name} {child}" for child in children]
        if not children or command.invoke_without_command:
            names.append(name)
    return names


def test_every_command_is_listed():
    unlisted = set(all_commands()) - {name_of(line) for _, line, _ in COMMANDS}
    assert {name for name in unlisted if not name.startswith("bench")} == {"demo", "dev", "edge demo"}


@pytest.fixture(scope="module")
def domain(broker, kafka_admin):
    """A running domain with one event. It yields the values for the fields of `COMMANDS`."""
    kafka_admin.create_topics({"extras-orders": {"num_partitions": 1}})
    kafka_admin.wait_for_topics(["extras-orders"])
    sequencer = ThreadSequencer(broker.bootstrap_servers, "extras", ["extras-orders"])
    sequencer.publishes_cuts = True
    with sequencer, clients.producer(broker.bootstrap_servers) as producer:
        producer.send("extras-orders", b"first").get(60)
        kafka = f"-d extras -b {broker.bootstrap_servers}"
        yield {
            "servers": broker.bootstrap_servers,
            "topic": "extras-orders",
            "kafka": kafka,
            "job": f"{kafka} --topics extras-orders --checkpoint-dir state",
            "closed": f"127.0.0.1:{free_port()}",
        }


@pytest.mark.broker
@pytest.mark.parametrize(
    ("extra", "line", "expected"),
    [
        pytest.param(*row, id=" ".join(row[1].split()[:2]), marks=() if row[1].startswith(IN_CI) else pytest.mark.long)
        for row in COMMANDS
    ],
)
def test_a_command_needs_only_its_extra(domain, tmp_path, extra, line, expected):
    site = 'name = "firm"\n[sites.eu]\nrank = 1\ndomain = "extras"\nbootstrap_servers = "{servers}"\n'
    (tmp_path / "sites.toml").write_text(site.format(**domain))
    (tmp_path / "key").write_text("k" * 32)
    (tmp_path / "edge.key").write_text(generate_key())
    with closing(sqlite3.connect(tmp_path / "replica.db")) as database:
        database.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY)")

    command = [sys.executable, "-m", "totalorder.cli", *line.format(**domain).split()]
    output = tmp_path / "output"
    with output.open("w") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        environment = environment_of(extra, tmp_path)
        process = subprocess.Popen(command, cwd=tmp_path, env=environment, **streams)

    def has_got_there():
        return process.poll() is not None or re.search(expected, output.read_text())

    try:
        wait_until(has_got_there, f"the output has {expected}", bound_s=120)
    finally:
        process.terminate()  # so that it also stops its JVM
        process.wait(120)
    assert re.search(expected, output.read_text()), output.read_text()
    assert not re.search("needs the extra|Traceback", output.read_text())


@pytest.mark.long
@pytest.mark.parametrize("extra", PACKAGES)
def test_the_modules_behind_an_extras_commands_need_only_that_extra(extra, tmp_path):
    modules = []
    for package in PACKAGES[extra]:
        folder = ROOT / FOLDERS.get(f"totalorder.{package}", f"totalorder/{package}")
        for path in sorted(folder.rglob("[!_]*.py")):
            parts = path.relative_to(folder).with_suffix("").parts
            modules.append(".".join(("totalorder", package, *parts)))
    code = "\n".join(f"import {module}" for module in modules)
    environment = environment_of(extra, tmp_path)
    environment["DATABASE_URL"] = "postgresql+psycopg:///bank"  # The benchmark sets these for its banks.
    environment |= {"FEATURE": "no feature", "SERVICE": "ledger", "REPLICA": "eu", "DOMAIN": "bank"}
    environment |= {"TOPIC_PREFIX": "bank.", "BATCH_LIMIT": "100"}
    environment["KAFKA_SERVERS"] = f"127.0.0.1:{free_port()}"
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, env=environment, check=True)

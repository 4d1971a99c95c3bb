"""Programs that were written for an earlier release keep working."""

import contextlib
import operator
import os
import pickle
import re
import signal
import socket
import sqlite3
import subprocess
import sys
from types import SimpleNamespace

import pytest
import sqlalchemy
import typer
from releases.stored import EARLY, NAMES, RELEASES, fixture
from sim.small_domain import Simulation, take
from typer.testing import CliRunner
from waiting import wait_until

import totalorder as to
from totalorder import subscriber as library
from totalorder.cli.app import build_app
from totalorder.kafka.transport import Record

OLD_FIELDS = (
    *("topic", "kafka_topic", "partition", "offset", "key", "value", "headers", "timestamp_ms"),
    *("n", "g", "entries", "tag", "sequence"),
)


def test_every_stored_release_is_tested():
    assert sorted(path.name for path in RELEASES.iterdir()) == sorted(NAMES)


def test_the_flag_new_means_start_now(monkeypatch):
    def record(*_, start, **__):
        raise to.Error(f"start is {start}")

    monkeypatch.setattr(library, "Subscriber", record)
    words = ["subscribe", "a", "--id", "s", "--new"]
    assert str(CliRunner().invoke(build_app(), words).exception) == "start is now"
    assert "cannot be combined" in str(CliRunner().invoke(build_app(), [*words, "--start", "earliest"]).exception)


def test_a_position_works_as_the_int_that_it_was():
    sim = Simulation()
    with sim.subscriber("a") as subscriber:
        sim.publish("a")
        (event,) = take(subscriber, 1)
        position, g = subscriber.position, event.g
    for compare in (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge):
        for other in (g - 1, g, g + 1, g + 0.5):
            assert compare(position, other) is compare(g, other)
            assert compare(other, position) is compare(other, g)
    assert (int(position), position + 1, 1 + position, position - 1, 9 - position) == (g, g + 1, g + 1, g - 1, 9 - g)
    assert f"{position:4d} {position}" == f"{g:4d} {position!s}"
    assert position in {g}
    assert position != to.Position("other", position.log, g)


def test_an_event_can_be_built_from_its_old_fields_and_acknowledged():
    sim = Simulation()
    with sim.subscriber("a") as subscriber:
        sim.publish("a")
        event = subscriber.poll(60)
        fields = {name: getattr(event, name) for name in OLD_FIELDS}
        rebuilt = to.Event(**fields)
        assert rebuilt == event._replace(topic_id="", origin=None)
        assert to.Event(**event._asdict()) == to.Event(*event) == pickle.loads(pickle.dumps(event))
        handle = Record("a", event.partition, event.offset, event.key, event.value, event.headers, event.timestamp_ms)
        assert to.Event.of(SimpleNamespace(**fields, handle=handle)) == rebuilt
        subscriber.ack(rebuilt)
        assert subscriber.position == event.g


def test_acknowledging_a_foreign_event_raises_the_error_of_both_releases():
    sim = Simulation()
    with sim.subscriber("a") as subscriber, sim.subscriber("a", id="other") as other:
        sim.publish("a")
        with pytest.raises(ValueError, match="has not delivered") as raised:
            subscriber.ack(other.poll(60))
    assert isinstance(raised.value, to.Error)


@pytest.mark.parametrize("kind", ["sqlite", "sqlalchemy"])
def test_the_position_table_records_its_version_and_a_later_one_is_refused(kind, tmp_path):
    path, sim = tmp_path / "positions.db", Simulation()
    engine = sqlalchemy.create_engine(f"sqlite:///{path}")
    store = to.SqlitePositions(path) if kind == "sqlite" else to.SqlAlchemyPositions(engine)
    sim.subscriber("a", positions=store).close()
    with contextlib.closing(sqlite3.connect(path)) as database, database:
        assert database.execute("SELECT * FROM totalorder_schema").fetchall() == [("totalorder_positions", 1)]
        database.execute("UPDATE totalorder_schema SET version = 3")
    with pytest.raises(to.StateError, match="has schema version 3, but this release reads 1 and 2"):
        sim.subscriber("a", positions=store)
    engine.dispose()


# --- the examples of each README --------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", NAMES)
def test_the_commands_of_the_readme_are_accepted(name):
    root, commands = typer.main.get_command(build_app()), fixture(name, "examples.json")["commands"]
    assert len(commands) >= (8 if name in EARLY else 3)
    for _, *words in commands:
        command = root
        while words and words[0] in getattr(command, "commands", {}):
            command = command.commands[words.pop(0)]
        assert command is not root
        command.make_context("totalorder", words)


class Terminals(contextlib.ExitStack):
    """Runs examples in one directory, with each one's output in a file."""

    def __init__(self, directory):
        super().__init__()
        self._directory, self._count = directory, 0

    def start(self, words, **more):
        self._count += 1
        path = self._directory / f"{self._count}.out"
        program = [sys.executable, "-m", "totalorder.cli"] if words[0] == "totalorder" else words[:1]
        output = {"stdout": self.enter_context(path.open("w")), "stderr": subprocess.STDOUT}
        environment = os.environ | {"PYTHONUNBUFFERED": "1"}
        process = subprocess.Popen([*program, *words[1:]], cwd=self._directory, env=environment, **output, **more)
        process.text = path.read_text
        self.callback(self.stop, process)
        return process

    def run(self, words, text=b""):
        process = self.start(words, stdin=subprocess.PIPE)
        process.communicate(text)
        assert process.returncode == 0, process.text()
        return process.text()

    def until(self, process, pattern, meanwhile=lambda: None):
        def is_printed():
            assert process.poll() is None, process.text()
            return re.search(pattern, process.text()) or meanwhile()

        wait_until(is_printed, pattern, bound_s=600)

    def stop(self, process):
        process.send_signal(signal.SIGINT)
        process.wait(600)


@pytest.mark.may_skip("port 9092 is in use")
@pytest.mark.long
@pytest.mark.broker
@pytest.mark.timeout(3600)
@pytest.mark.spark
def test_the_examples_of_the_early_readmes_run_unchanged(tmp_path):
    """They use port 9092, so the README's `broker` command must be able to listen there."""
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", 9092))
        except OSError:
            pytest.skip("port 9092 is in use")
    examples = [fixture(name, "examples.json") for name in EARLY]
    programs = list(dict.fromkeys(program for each in examples for program in each["programs"]))
    left = list(dict.fromkeys(tuple(words) for each in examples for words in each["commands"]))

    def command(*start):
        (words,) = (words for words in left if words[1 : 1 + len(start)] == start)
        left.remove(words)
        return words

    with Terminals(tmp_path) as terminals:
        terminals.until(terminals.start(command("broker")), "listens on")
        terminals.run(command("topics"))
        terminals.run(command("parked", "create"))
        terminals.until(terminals.start(command("sequence")), "sequencer ready")
        publish = command("publish")

        def order(text=b'{"order": 1, "amount": 5}\n'):
            terminals.run(publish, text)

        for words in (
            command("subscribe"),
            *([sys.executable, "-c", code] for code in programs if "Reader" not in code),
        ):
            process = terminals.start(words)
            terminals.until(process, r"\d+ +orders\b", order)
            if "park=" in words[-1]:
                order(b"not JSON\n")
                terminals.until(process, r"mailer\.parked")
            terminals.stop(process)
        (reader,) = (code for code in programs if "Reader" in code)
        assert "orders 1 b'{" in terminals.run([sys.executable, "-c", reader])
        assert "PayloadError" in terminals.run(command("parked", "list"))
        terminals.run([*command("parked", "replay"), "--to-all-readers"])
        terminals.until(terminals.start(command("read")), "orders#1")
        terminals.run(command("lineage"))
        terminals.run(command("audit"))
        assert "billing" in terminals.run(command("sql"))
    assert left == []

"""Runs the cookbook's Django app: its own tests, and its command on Kafka and PostgreSQL through faults."""

import json
import os
import random
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg
import pytest
from harness.postgres import postgres_server
from harness.thread_sequencer import ThreadSequencer
from waiting import BOUND_S, wait_until

import totalorder as to
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.log.reader import LogReader

APP = Path(__file__).parents[2] / "docs/cookbook/django_ledger"
DJANGO = [sys.executable, "-m", "django"]
FAILING = """
CREATE SEQUENCE writes;
CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF nextval('writes') <= 4 THEN RAISE 'not yet'; END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER fail AFTER UPDATE ON django_ledger_account FOR EACH ROW WHEN (NEW.name = 'flaky') EXECUTE FUNCTION fail()
"""
"""The first writes to one account fail. In a transfer, its source has been changed by then."""


def install(folder, names={}, **variables):  # noqa: B006
    """Copy the app with other topic names, and return the arguments of Popen for its commands."""
    shutil.copytree(APP, folder / APP.name, ignore=shutil.ignore_patterns("__pycache__"))
    command = folder / APP.name / "management/commands/apply_payments.py"
    for old, new in names.items():
        command.write_text(command.read_text().replace(f'"{old}"', f'"{new}"'))
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PG")}
    return {"cwd": folder, "env": inherited | {"DJANGO_SETTINGS_MODULE": f"{APP.name}.settings", **variables}}


@pytest.mark.slow
def test_the_apps_own_tests_pass(tmp_path):
    done = subprocess.run([*DJANGO, "test", APP.name], capture_output=True, text=True, check=False, **install(tmp_path))
    assert done.returncode == 0, done.stderr
    assert "Ran 2 tests" in done.stderr


def replay(events):
    balances = Counter()
    for payment in (json.loads(event.value) for event in events):
        if "source" in payment:
            if balances[payment["source"]] < payment["amount"]:
                continue
            balances[payment["source"]] -= payment["amount"]
        balances[payment["target"]] += payment["amount"]
    return dict(balances)


@pytest.mark.broker
def test_each_payment_is_applied_once_through_kills_retries_and_a_restart_of_the_database(
    broker, new_topic, unique_name, tmp_path
):
    servers, domain, rng = broker.bootstrap_servers, unique_name("django"), random.Random(1)
    names = {"deposits": new_topic("deposits"), "transfers": new_topic("transfers")}
    topics, names["ledger.parked"] = list(names.values()), new_topic(cleanup_policy="compact")

    def query(statement):
        with psycopg.connect(host=str(server.folder), user="test", dbname="postgres") as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def balances():
        with suppress(psycopg.OperationalError):
            return dict(query("SELECT name, balance FROM django_ledger_account"))

    def publish(count):
        for _ in range(count):
            source, target = rng.sample(["flaky", *"abcdefghijklmnop"], 2)
            payment = {"id": "p", "target": target, "amount": rng.randint(1, 9)}
            is_transfer = rng.random() < 0.5
            payment |= {"source": source} if is_transfer else {}
            producer.send(topics[is_transfer], json.dumps(payment).encode())
        producer.flush()

    @contextmanager
    def applying():
        """Yield the command's process as soon as it has applied something, with more payments waiting."""
        before = balances()
        publish(500)
        with subprocess.Popen([*DJANGO, "apply_payments"], stdout=subprocess.DEVNULL, **app) as process:
            try:
                wait_until(lambda: balances() != before or process.poll() is not None, "payments are applied")
                assert process.poll() is None
                yield process
            finally:
                process.kill()

    with postgres_server() as server, ThreadSequencer(servers, domain, topics), clients.producer(servers) as producer:
        database = {"PGHOST": str(server.folder), "PGUSER": "test", "PGDATABASE": "postgres"}
        app = install(tmp_path, names, KAFKA_SERVERS=servers, DOMAIN=domain, **database)
        subprocess.run([*DJANGO, "migrate", "--run-syncdb"], check=True, **app)
        query(FAILING)
        for _ in range(2):
            with applying():
                pass

        with applying() as process:
            server.stop()
            publish(100)
            server.start()
            with to.Reader(topics, domain=domain, bootstrap_servers=servers) as reader:
                expected = replay(reader.poll(BOUND_S) for _ in range(1_600))
            wait_until(lambda: balances() == expected or process.poll() is not None, "it catches up", bound_s=120)
            process.terminate()
            assert process.wait(BOUND_S) == 0

        assert balances() == expected
        assert query("SELECT last_value > 4 FROM writes") == [(True,)]
    with LogReader(servers, {}, BOUND_S) as reader:
        assert not [record for record in reader.records(reader.held({names["ledger.parked"]: 1})) if record.value]

"""Runs bench/services/handler_bank.py under uvicorn, on a real broker."""

import json
import os
import random
import re
import signal
import threading
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import psycopg
import pytest
import sqlalchemy
from harness.bank import BAD_EVENT, BOUND_S, Bank
from harness.thread_sequencer import ThreadSequencer
from waiting import wait_until

from totalorder.kafka.kafka_python import clients

pytestmark = [pytest.mark.broker, pytest.mark.slow]
ACCOUNTS = ["ann", "bob", "cy", "di", "ed"]


@pytest.fixture
def bank(broker, new_topic, unique_name, tmp_path):
    topics = {name: new_topic(name, partitions=2) for name in ("deposits", "transfers")}
    names = topics | {"bank": unique_name("bank"), "bank.parked": new_topic("parked", cleanup_policy="compact")}
    job = ThreadSequencer(broker.bootstrap_servers, names["bank"], topics.values())
    job.publishes_cuts = True
    with job, clients.producer(job.servers) as producer:
        yield Bank(job, producer, names, tmp_path)


def transfer(server):
    return server.request("/transfers", {"id": uuid.uuid4().hex, "source": "ann", "target": "bob", "amount": 3})[1]


@pytest.mark.long
def test_two_servers_share_the_default_database_and_one_continues_after_the_other_stops(bank):
    bank.deposit(id="before-the-start", target="ann", amount=10)
    with ExitStack() as first, ThreadPoolExecutor() as pool:
        one = first.enter_context(bank.serving())
        with bank.serving() as two:
            for server in (two, one):
                response = server.request("/deposits", {"id": "repeated", "target": "ann", "amount": 3})
                assert response == (200, {"id": "repeated", "status": "accepted"})
            assert two.request("/deposits", {"id": "negative", "target": "ann", "amount": -1})[0] == 422
            assert two.request("/accounts/bob")[0] == 404
            results = list(pool.map(transfer, [one, two] * 3))
            assert sorted(result["status"] for result in results) == ["accepted"] * 4 + ["rejected"] * 2

            first.close()
            bank.deposit(id="after-the-stop", target="bob", amount=100)
            assert two.request("/accounts/bob") == (200, {"name": "bob", "balance": 112})
    assert not re.search("ERROR|Traceback", one.log.read_text() + two.log.read_text())


class Clients(ExitStack):
    """Threads that make payments and check that each read has every earlier write."""

    def __init__(self, bank, server, count):
        super().__init__()
        self.bank = bank
        self.server = server
        self.statuses = {}
        self._readers = []
        self._stop = threading.Event()
        pool = self.enter_context(ThreadPoolExecutor(count))
        self.callback(self._stop.set)
        self.futures = [pool.submit(self._run, f"client{number}") for number in range(count)]

    def _run(self, name):
        rng, count = random.Random(name), 0
        while not self._stop.is_set():
            count += 1
            self.bank.deposit(id=f"{name}-deposit-{count}", target=name, amount=1)
            worker, *response = self.server.request_until_served(f"/accounts/{name}")
            assert response == [200, {"name": name, "balance": count}], f"stale read at worker {worker}"
            self._readers.append(worker)

            source, target = rng.choices(ACCOUNTS, k=2)
            payment = {"id": f"{name}-{count}", "source": source, "target": target, "amount": rng.randint(1, 90)}
            worker, status, outcome = self.server.request_until_served("/transfers", payment)
            assert status == 200, f"stale read at worker {worker}"
            self.statuses[payment["id"]] = outcome["status"]

    def await_reads_at_three_workers(self):
        """Return the workers. Earlier reads cannot count for a dead one, because each client has only one in flight."""
        self._readers.clear()

        def workers():
            for future in self.futures:
                if future.done():
                    future.result()
            return {worker for worker, reads in Counter(self._readers[:]).items() if reads > len(self.futures)}

        wait_until(lambda: len(workers()) == 3, "three workers serve reads", bound_s=BOUND_S)
        return workers()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_three_workers_stay_exact_through_kills_and_a_database_restart(bank, database):
    """CI runs these faults with the cookbook's bank, in test_service_bank.py."""
    url = f"postgresql+psycopg://test@/postgres?host={database.folder}"
    for name in ACCOUNTS:
        bank.deposit(id=name, target=name, amount=100)

    with bank.serving(3, DATABASE_URL=url) as server, Clients(bank, server, 6) as load:
        workers = load.await_reads_at_three_workers()
        for number in range(4):
            active = server.active_worker()
            for worker in (active, min(workers - {active})):
                os.kill(worker, signal.SIGKILL)
            load.await_reads_at_three_workers()

            logged = len(server.log.read_text())
            database.stop()
            bank.deposit(id=f"during-outage-{number}", target="ann", amount=1)
            awaited = "Cannot apply events" if number % 2 else "retrying in"  # every other outage outlasts the retries
            wait_until(lambda: awaited in server.log.read_text()[logged:], awaited, bound_s=BOUND_S)  # noqa: B023
            database.start()
            workers = load.await_reads_at_three_workers()
    for future in load.futures:
        future.result()

    balances, statuses = bank.replay()
    with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).connect() as connection:
        assert dict(connection.exec_driver_sql("SELECT name, balance FROM accounts").all()) == balances
        assert dict(connection.exec_driver_sql("SELECT id, status FROM payments").all()) == statuses
    assert load.statuses.items() <= statuses.items()
    assert set(load.statuses.values()) == {"accepted", "rejected"}
    assert not bank.parked()


VAULTS = {f"vault{number}": 50 for number in range(3)}
NO_TIME_LIMIT = """
from totalorder.subscriber.handlers.batching import attempts
attempts.MAX_S *= 1_000
"""
"""On a busy machine, the time limit would end every batch after an event or two."""
LIMITED_TABLES = """
CREATE TABLE accounts (name text PRIMARY KEY, balance bigint NOT NULL);
CREATE FUNCTION check_limit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    IF (SELECT balance FROM accounts WHERE name = NEW.name) > 50 THEN RAISE check_violation; END IF;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER vault_limit AFTER INSERT OR UPDATE ON accounts INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.name LIKE 'vault%') EXECUTE FUNCTION check_limit();
"""


class Replica(ExitStack):
    """A bank with its own id, database and batch limit. A deferred constraint limits the vaults."""

    def __init__(self, bank, database, batch_size):
        super().__init__()
        self.id = f"by{batch_size}"
        self._bank, self._folder, self._batch_size = bank, database.folder, batch_size
        with self._connect("postgres") as connection:
            connection.execute(f"CREATE DATABASE {self.id}")
        with self._connect(self.id) as connection:
            connection.execute(LIMITED_TABLES)

    def _connect(self, name):
        return psycopg.connect(host=str(self._folder), user="test", dbname=name, autocommit=True)

    def start(self):
        url = f"postgresql+psycopg://test@/{self.id}?host={self._folder}"
        environment = {"DATABASE_URL": url, "SUBSCRIBER_ID": self.id, "BATCH_SIZE": str(self._batch_size)}
        self.server = self.enter_context(self._bank.launched(**environment))

    def catch_up(self):
        assert self.server.request_until_served("/accounts/gate")[1] == 200

    def query(self, statement):
        with self._connect(self.id) as connection:
            return connection.execute(statement).fetchall()

    @contextmanager
    def locking_the_gate(self):
        with closing(self._connect(self.id)) as connection:
            connection.execute("BEGIN; SELECT FROM accounts WHERE name = 'gate' FOR UPDATE")
            yield

    def is_at_the_gate(self):
        """Whether a transaction that has written something waits for the lock."""
        waiting = "datname = current_database() AND wait_event_type = 'Lock' AND backend_xid IS NOT NULL"
        return self.query(f"SELECT 1 FROM pg_stat_activity WHERE {waiting}")

    def tables(self):
        return dict(self.query("SELECT name, balance FROM accounts")), dict(
            self.query("SELECT id, status FROM payments")
        )

    def parked(self):
        """Return each parked event's value by its location."""
        keys = ((record.key.decode().partition("/"), record.value) for record in self._bank.parked())
        return {location: value for (owner, _, location), value in keys if owner == self.id}

    def largest_transaction(self):
        return self.query("SELECT count(*) FROM payments GROUP BY xmin::text ORDER BY 1 DESC LIMIT 1")[0][0]


def publish_round(bank, number, count):
    """Publish random transfers around bad events and a payment to the gate. Return the values that must be parked."""
    rng, vault = random.Random(number), f"vault{number % len(VAULTS)}"

    def payment(name, source, target, amount):
        return json.dumps({"id": f"{number}-{name}", "source": source, "target": target, "amount": amount}).encode()

    def ordinary():  # Some repeat an id, and some overdraw.
        return [
            payment(rng.randrange(10 * count), *rng.choices(ACCOUNTS, k=2), rng.randint(1, 90)) for _ in range(count)
        ]

    # A transaction with both would satisfy the constraint.
    violation, repair = payment("violation", "fund", vault, 60), payment("repair", vault, "fund", 60)
    special = [payment("before", "fund", "ann", 5), payment("gate", "fund", "gate", 1), violation, repair, BAD_EVENT]
    for value in (*ordinary(), *special, *ordinary()):
        bank.producer.send(bank.names["transfers"], value, partition=0 if value in special else rng.randrange(2))
    bank.producer.flush(60)
    return [violation, BAD_EVENT]


@pytest.mark.long
@pytest.mark.parametrize(
    ("batch_sizes", "rounds", "count"),
    [
        pytest.param((2, 100), 1, 20, id="short"),
        pytest.param((1, 1_000), 5, 400, id="long", marks=pytest.mark.timeout(1800)),
    ],
)
def test_banks_with_different_batch_limits_end_equal(bank, database, batch_sizes, rounds, count):
    for name, amount in {**dict.fromkeys(ACCOUNTS, 100), "fund": 10_000, "gate": 1}.items():
        bank.deposit(id=name, target=name, amount=amount)
    bad = []
    with (bank.folder / "bank.py").open("a", encoding="utf-8") as script:
        script.write(NO_TIME_LIMIT)

    with Replica(bank, database, batch_sizes[0]) as small, Replica(bank, database, batch_sizes[1]) as large:
        replicas = (small, large)
        for replica in replicas:
            replica.start()
        for number in range(1, 2 * rounds + 1):
            for replica in replicas:
                replica.catch_up()

            with small.locking_the_gate(), large.locking_the_gate():
                bad += publish_round(bank, number, count)
                for replica in replicas:
                    wait_until(replica.is_at_the_gate, f"{replica.id} is within a transaction", bound_s=BOUND_S)
                if number % 2:
                    for replica in replicas:
                        replica.server.kill()
                        replica.start()
                else:
                    database.stop()
                    database.start()
        for replica in replicas:
            replica.catch_up()

    assert small.tables() == large.tables() == bank.replay(VAULTS), "the tables depend on the batches"
    assert small.parked() == large.parked()
    assert sorted(large.parked().values()) == sorted(bad)
    assert set(large.tables()[1].values()) == {"accepted", "rejected"}
    assert small.largest_transaction() <= batch_sizes[0] < large.largest_transaction()

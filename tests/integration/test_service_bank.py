"""The cookbook's bank on PostgreSQL and SQLite, with three workers each, real Kafka and the real job."""

import json
import os
import random
import re
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPException
from itertools import count

import pytest
import sqlalchemy
from harness.bank import BOUND_S, COOKBOOK_BANK, Bank
from harness.spark_shared import settings_for
from waiting import wait_until

from totalorder.kafka.kafka_python import clients
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.slow]
ACCOUNTS = ["ann", "bob", "cy", "di"]
WORKERS, CLIENTS = 3, 8
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"plain": {"format": "%(asctime)s %(levelname)s [%(process)d] %(message)s"}},
    "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "plain"}},
    "root": {"level": "WARNING", "handlers": ["stderr"]},
    "loggers": {"totalorder": {"level": "INFO"}, "uvicorn": {"level": "INFO"}},
}
"""The bank does not configure logging, and only the log names the active worker."""


class Job:
    def __init__(self, spark, servers, domain, topics, folder):
        self.servers = servers
        self.domain = domain
        self.event_topics = list(topics)
        self._spark = spark
        self._settings = settings_for(domain, servers, folder, topics=tuple(topics), trigger_ms="auto")

    def start(self):
        self._sequencer = Sequencer(self._settings, spark=self._spark)
        self._sequencer.start()

    def stop(self):
        self._sequencer.stop()


class Clients:
    """Threads that pay at both replicas. They repeat a request until it is served, each time at a random replica.

    Attributes:
        statuses: The result of each payment.
        served: The number of served requests by replica.
        failures: The number of requests that had to be repeated, by cause.
    """

    def __init__(self, servers):
        self.statuses = {}
        self.served = Counter()
        self.failures = Counter()
        self._servers = servers
        self._futures = []
        self._counting = threading.Lock()
        self._finishing = threading.Event()
        self._aborting = threading.Event()

    @contextmanager
    def running(self):
        """After the block, every payment that was begun has a result."""
        with ThreadPoolExecutor(CLIENTS) as pool:
            self._futures = [pool.submit(self._run, f"client{number}") for number in range(CLIENTS)]
            try:
                yield self
                self._finishing.set()
                self.wait(lambda: all(future.done() for future in self._futures), "the clients finish")
            finally:
                self._aborting.set()

    def wait(self, condition, what):
        """Wait for a condition, and fail as soon as a client has failed."""

        def holds():
            is_met = condition()
            for future in self._futures:
                if future.done():
                    future.result()
            return is_met

        wait_until(holds, what, bound_s=BOUND_S)

    def wait_for_service(self):
        """Wait until each replica has served more requests than can be in flight now."""
        wanted = {name: self.served[name] + 5 * CLIENTS for name in self._servers}
        self.wait(lambda: all(self.served[name] >= wanted[name] for name in wanted), "both replicas serve")

    def _run(self, name):
        rng = random.Random(name)
        for number in count(1):
            self._pay(rng, "/deposits", {"id": f"{name}-deposit-{number}", "target": name, "amount": 1})
            account = self._request(rng, f"/accounts/{name}")
            assert account == {"name": name, "balance": number}, "a stale read, or a deposit that counted twice"

            for step in range(3):
                source, target = rng.sample(ACCOUNTS, 2)
                transfer = {"source": source, "target": target, "amount": rng.randint(1, 90)}
                self._pay(rng, "/transfers", {"id": f"{name}-{number}-{step}"} | transfer)
            if self._finishing.is_set():
                return

    def _pay(self, rng, path, payment):
        result = self._request(rng, path, payment)
        assert result["id"] == payment["id"], "another caller's result"
        self.statuses[payment["id"]] = result["status"]
        if rng.random() < 0.2:  # as if the response were lost
            assert self._request(rng, path, payment) == result, "a repeat has another result"

    def _request(self, rng, path, body=None):
        while not self._aborting.is_set():
            replica = rng.choice(list(self._servers))
            try:
                status, response = self._servers[replica].request(path, body)
            except ConnectionError, HTTPException:
                self._count(self.failures, "broken connection")
                continue
            if status == 503:
                self._count(self.failures, "503")
                continue

            assert status == 200, (replica, path, body, response)
            self._count(self.served, replica)
            return response
        raise AssertionError("the test has ended")

    def _count(self, counter, key):
        with self._counting:
            counter[key] += 1


@pytest.fixture
def bank(broker, spark, new_topic, unique_name, tmp_path):
    topics = {name: new_topic(name, partitions=2) for name in ("deposits", "transfers")}
    job = Job(spark, broker.bootstrap_servers, unique_name("bank"), topics.values(), tmp_path / "job")
    job.start()
    with clients.producer(job.servers) as producer:
        yield Bank(job, producer, topics, tmp_path, COOKBOOK_BANK)
    job.stop()


def wait_for_workers(server, number):
    def have_started():
        return server.log.read_text().count("Application startup complete") >= number

    wait_until(have_started, f"{number} workers have started. See {server.log}", bound_s=BOUND_S)


def kill_active_workers(servers, load):
    killed = {server: server.active_worker() for server in servers}
    for worker in killed.values():
        os.kill(worker, signal.SIGKILL)
    load.wait(lambda: all(server.active_worker() != killed[server] for server in servers), "standbys take over")


def tables(url):
    """The replicas may be at different heartbeats."""
    of_last_tick = "('last_event', 'after_tick', 'tick_ms', 'request_clock_ms', 'expiry_by_ticks_only')"
    queries = {
        "balances": "SELECT name, balance FROM accounts",
        "requests": "SELECT id, digest, expires_ms, rejection, result FROM totalorder_ledger_requests",
        "counters": f"SELECT name, value FROM totalorder_ledger_counters WHERE name NOT IN {of_last_tick}",
    }
    with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).connect() as connection:
        return {name: sorted(map(tuple, connection.exec_driver_sql(query))) for name, query in queries.items()}


@pytest.mark.parametrize("rounds", [1, pytest.param(5, marks=pytest.mark.long)])
@pytest.mark.timeout(1_200)
def test_callers_and_replicas_equal_a_replay_through_kills_and_restarts(bank, database, rounds):
    urls = {
        "postgresql": f"postgresql+psycopg://test@/postgres?host={database.folder}",
        "sqlite": f"sqlite:///{bank.folder}/bank.db",
    }
    logging = bank.folder / "logging.json"
    logging.write_text(json.dumps(LOGGING))
    settings = {"DOMAIN": bank.job.domain, "UVICORN_LOG_CONFIG": str(logging)}
    for name in ACCOUNTS:
        bank.deposit(id=name, target=name, amount=100)

    with ExitStack() as stack:
        servers = {
            name: stack.enter_context(bank.launched(WORKERS, REPLICA=name, DATABASE_URL=url, **settings))
            for name, url in urls.items()
        }
        for server in servers.values():
            wait_for_workers(server, WORKERS)

        with Clients(servers).running() as load:
            load.wait_for_service()
            for _ in range(rounds):
                kill_active_workers(servers.values(), load)
                load.wait_for_service()

                unavailable = load.failures["503"]
                database.stop()
                load.wait(lambda before=unavailable: load.failures["503"] > before, "a caller gets a 503")
                database.start()
                load.wait_for_service()

                bank.job.stop()
                bank.job.start()
                load.wait_for_service()

        for server in servers.values():
            assert server.request("/accounts/ann")[0] == 200  # The replica has now applied every event.
            assert not re.search("Traceback|the service has ended", server.log.read_text())

    balances, statuses = bank.replay()
    assert load.statuses | dict.fromkeys(ACCOUNTS, "accepted") == statuses, "a caller's result differs from the replay"
    assert set(statuses.values()) == {"accepted", "rejected"}
    postgresql, sqlite = map(tables, urls.values())
    assert postgresql == sqlite, "the replicas differ"
    assert dict(postgresql["balances"]) == balances, "the balances differ from the replay"

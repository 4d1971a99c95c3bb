"""Runs a bank under uvicorn: that of the benchmarks, which calls `run`, or the cookbook's."""

import json
import math
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from waiting import wait_until

import totalorder as to
from totalorder.kafka.log.reader import LogReader
from totalorder.local.broker import free_port

BANK = Path(__file__).parents[3] / "bench/services/handler_bank.py"
COOKBOOK_BANK = Path(__file__).parents[3] / "docs/cookbook/bank.py"
BOUND_S = 120
BAD_EVENT = b"no payment"


def exchange(connection, path, body=None):
    method, content = ("GET", None) if body is None else ("POST", json.dumps(body))
    connection.request(method, path, content, {"Content-Type": "application/json"})
    response = connection.getresponse()
    assert response.status != 500
    return response.status, json.load(response)


class Uvicorn:
    def __init__(self, folder, workers, environment):
        self.port = free_port()
        self.log = folder / f"{self.port}.log"
        # If uvicorn pings a worker just as it is killed, it waits for the whole timeout before it starts another.
        options = f"--port {self.port} --workers {workers} --no-access-log --timeout-worker-healthcheck 15"
        command = [sys.executable, "-m", "uvicorn", "bank:app", *options.split()]
        inherited = {name: value for name, value in os.environ.items() if name != "DATABASE_URL"}
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                command, cwd=folder, env=inherited | environment, stdout=log, stderr=log, start_new_session=True
            )

    def connect(self):
        return closing(HTTPConnection("127.0.0.1", self.port, timeout=60))

    def request(self, path, body=None):
        with self.connect() as connection:
            return exchange(connection, path, body)

    def request_until_served(self, path, body=None, bound_s=BOUND_S):
        """Repeat a request until a ready worker serves it. Return that worker's process id, the status and the body."""
        served = []

        def attempt():
            assert self.process.poll() is None
            with suppress(ConnectionError, HTTPException), self.connect() as connection:
                status, readiness = exchange(connection, "/ready")
                if status == 200 and (response := exchange(connection, path, body))[0] != 503:
                    served.extend([readiness["worker"], *response])
            return served

        wait_until(attempt, f"{path} is served", bound_s=bound_s)
        return served

    def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def active_worker(self):
        return int(re.findall(r"\[(\d+)\] .* is the active process", self.log.read_text())[-1])


class Bank:
    """A domain, and a copy of the application that uses its names, because the broker is shared."""

    def __init__(self, job, producer, names, folder, program=BANK):
        self.job = job
        self.producer = producer
        self.names = names
        self.folder = folder
        script = program.read_text(encoding="utf-8")
        for old, new in names.items():
            script = script.replace(f'"{old}"', f'"{new}"')
        (folder / "bank.py").write_text(script, encoding="utf-8")

    @contextmanager
    def launched(self, workers=1, **environment):
        """Yield a server that may not be ready yet, and kill it after the block."""
        server = Uvicorn(self.folder, workers, {"KAFKA_SERVERS": self.job.servers, **environment})
        try:
            yield server
        finally:
            server.kill()
            sys.stdout.write(server.log.read_text())

    @contextmanager
    def serving(self, workers=1, **environment):
        with self.launched(workers, **environment) as server:
            server.request_until_served("/ready")
            yield server
            server.process.terminate()
            assert server.process.wait(BOUND_S) in (0, -signal.SIGTERM)  # a lone worker raises the signal again
            assert server.log.read_text().count("Application shutdown complete") == workers

    def deposit(self, **payment):
        """Write to Kafka directly. Unlike a POST, this does not wait until the database has the payment."""
        self.producer.send(self.names["deposits"], json.dumps(payment).encode()).get(60)

    def parked(self):
        """Return the records that compaction would keep."""
        with LogReader(self.job.servers, {}, 60) as reader:
            latest = {record.key: record for record in reader.records(reader.held({self.names["bank.parked"]: 1}))}
        return [record for record in latest.values() if record.value]

    def replay(self, limits={}):  # noqa: B006
        """Return the balances and each payment's status after applying all events one at a time.

        A payment that would take an account over its limit fails, so it has no effect and no status.
        """
        balances, statuses = Counter(), {}
        where = {"domain": self.job.domain, "bootstrap_servers": self.job.servers}
        with to.Reader(self.job.event_topics, until="end", **where) as reader:
            payments = [json.loads(event.value) for event in reader if event.value != BAD_EVENT]
        for payment in payments:
            source, amount = payment.get("source"), payment["amount"]
            if payment["id"] in statuses:
                continue
            if source is not None and balances[source] < amount:
                statuses[payment["id"]] = "rejected"
                continue
            if balances[payment["target"]] + amount > limits.get(payment["target"], math.inf):
                continue
            statuses[payment["id"]] = "accepted"
            balances[payment["target"]] += amount
            if source is not None:
                balances[source] -= amount
        return dict(balances), statuses

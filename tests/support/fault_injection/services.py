"""The services of the outage run, with the load on them and the clients that read from them."""

import json
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from harness.bank import Uvicorn

import totalorder as to

DOMAIN = "bank"
PAYMENTS = ("deposits", "transfers")
TOPICS = (*PAYMENTS, "visits", "profiles")
"""What the export and the relay read. The last is compacted."""
NEIGHBOURS = ("bulk", "legacy")
"""Further topics of the domain, which no service reads."""
ORDERED = "everything"
BOUND_S = 300
_ACCOUNTS = [f"account{number}" for number in range(200)]


class Background:
    """Runs `_run` in a thread during a `with` block."""

    def __enter__(self):
        self._stop = threading.Event()
        pool = ThreadPoolExecutor(1)
        self._future = pool.submit(self._run)
        pool.shutdown(wait=False)
        return self

    def __exit__(self, failure, *_):
        self._stop.set()
        if failure is None:
            self.stop()

    def check(self):
        if self._future.done():
            self._future.result()

    def stop(self):
        self._stop.set()
        self._future.result(BOUND_S)


class Load(Background):
    """Publishes `rate` events a second. `payments` of them are for the bank, and many of those are overdrafts."""

    def __init__(self, servers, rate, payments):
        self.sent = 0
        self._producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True, "log_level": 0})
        self._rate, self._share = rate, payments / rate
        self._random = random.Random(1)

    def _run(self):
        start = time.monotonic()
        while not self._stop.wait(0.02):
            while self.sent < self._rate * (time.monotonic() - start):
                self._publish()
            self._producer.poll(0)
        assert not self._producer.flush(BOUND_S)

    def _publish(self):
        rng = self._random
        topic = rng.choices(PAYMENTS, (1, 9))[0] if rng.random() < self._share else "visits"
        event = {"id": f"p{self.sent}", "target": rng.choice(_ACCOUNTS), "amount": rng.randint(1, 90)}
        if topic == "transfers":
            event["source"] = rng.choice(_ACCOUNTS)
        self._producer.produce(topic, json.dumps(event), key=event["id"])
        self.sent += 1


class Client(Background):
    """Records the topic, partition and offset of each event, from the lists that a generator yields."""

    def __init__(self, batches):
        self.places = []
        self.longest_pause_s = 0.0
        self._batches = batches

    def _run(self):
        received_at = None
        with closing(self._batches):
            while not self._stop.is_set():
                if batch := next(self._batches):
                    now = time.monotonic()
                    self.longest_pause_s = max(self.longest_pause_s, now - (received_at or now))
                    self.places += batch
                    received_at = now


def place_of(event):
    return event.kafka_topic, event.partition, event.offset


def from_relay(port):
    settings = {"relays": f"ws://127.0.0.1:{port}", "outage_timeout_s": BOUND_S}
    with to.RelayReader(TOPICS, live=True, start="earliest", **settings) as reader:
        while True:
            yield list(map(place_of, reader.poll_batch(1_000, 0.2)))


def from_export(servers):
    settings = {"group.id": "outage", "enable.auto.commit": False, "isolation.level": "read_committed"}
    with closing(Consumer({"bootstrap.servers": servers, **settings})) as consumer:
        consumer.assign([TopicPartition(ORDERED, 0, OFFSET_BEGINNING)])
        while True:
            yield [_source_of(dict(record.headers())) for record in consumer.consume(1_000, 0.2)]


def _source_of(headers):
    return headers["totalorder.topic"].decode(), int(headers["totalorder.partition"]), int(headers["totalorder.offset"])


class Replicas:
    """The bank's servers, each with one worker, as in the pods of a deployment."""

    def __init__(self, bank, database_url):
        self.servers = []
        self.reads = 0
        self._bank = bank
        self._environment = {"KAFKA_SERVERS": bank.job.servers, "DATABASE_URL": database_url}
        self._terms = {}
        self._active = None

    def add(self):
        self.servers.append(Uvicorn(self._bank.folder, 1, self._environment))

    def remove(self, server, number):
        server.process.send_signal(number)
        assert server.process.wait(BOUND_S) in (0, -number)
        assert number == signal.SIGKILL or "Application shutdown complete" in server.log.read_text()
        self.servers.remove(server)

    def close(self):
        for server in self.servers:
            server.process.kill()
            server.process.wait()

    def active(self):
        """Return the server that has most recently become the active one."""
        for server in self.servers:
            terms = server.log.read_text().count("is the active process")
            if terms > self._terms.get(server, 0):
                self._terms[server], self._active = terms, server
        return self._active

    def await_reads(self, without=None):
        """Make a deposit for each server, which must be ready and show it."""
        for server in self.servers:
            if server is not without:
                self.reads += 1
                self._bank.deposit(id=f"probe{self.reads}", target="probe", amount=1)
                _, *response = server.request_until_served("/accounts/probe", bound_s=BOUND_S)
                assert response == [200, {"name": "probe", "balance": self.reads}], response
        self.active()

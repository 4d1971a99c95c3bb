"""Kills and replaces a service with concurrent handlers, with a real broker and its position in PostgreSQL."""

import json
import multiprocessing
import random
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import cache

import pytest
import sqlalchemy
from harness import transfers
from harness.concurrent_runs import check_audits
from harness.postgres import postgres
from harness.thread_sequencer import ThreadSequencer
from kafka import TopicPartition
from waiting import wait_until

import totalorder as to
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.transport import Partition, Record

pytestmark = pytest.mark.broker
BOUND_S, PER_LIFE = 180, 60
MODES = ("stamped", "live", "stamped", "live", "stamped sequential")
FORKS = multiprocessing.get_context("forkserver")
_PRELOADED = [
    "psycopg",
    "sqlalchemy.dialects.postgresql",
    "totalorder.subscriber.api.subscriber",
    "totalorder.kafka.builtin.transport",
]


def exit_code(process):
    process.join(BOUND_S)
    return process.exitcode


class Bank(ExitStack):
    def __init__(self, servers, domain, topics):
        super().__init__()
        FORKS.set_forkserver_preload(_PRELOADED)
        self.servers, self.domain, self.topics, self.rng, self.published = servers, domain, topics, random.Random(1), 0
        self.url = f"postgresql+psycopg://test@/postgres?host={self.enter_context(postgres())}"
        self.engine = sqlalchemy.create_engine(self.url, poolclass=sqlalchemy.NullPool)
        with self.engine.begin() as connection:
            connection.exec_driver_sql(transfers.SCHEMA)
        self.producer = self.enter_context(kafka_clients.producer(servers))

    def rows(self, query):
        with self.engine.connect() as connection:
            return connection.exec_driver_sql(query).all()

    def publish(self, count):
        for number in range(self.published, self.published + count):
            value = json.dumps(transfers.transfer(number, self.rng)).encode()
            self.producer.send(self.rng.choice(self.topics), value=value)
        self.producer.flush(60)
        self.published += count

    def start(self, mode, moment="never", count=0):
        ours, theirs = FORKS.Pipe()
        arguments = theirs, self.url, self.servers, self.domain, self.topics, mode, moment, count
        process = FORKS.Process(target=transfers.serve, args=arguments, daemon=True)
        with ours:
            with theirs:
                process.start()
            self.callback(process.kill)
            ours.recv()
        return process

    def survive(self, kills):
        """Kill processes, replace one that is running, and compare the balances with a sequential replay."""
        with_marks = 0
        for life in range(kills):
            process = self.start(MODES[life % len(MODES)], transfers.MOMENTS[life % 3], self.rng.randint(20, PER_LIFE))
            self.publish(PER_LIFE)
            assert exit_code(process) == -signal.SIGKILL
            with_marks += bool(self.rows("SELECT 1 FROM totalorder_marks WHERE left(mark, 5) = 'done/'"))
        assert with_marks >= kills // 2, "the kills leave events that took effect ahead of the position"
        replaced = self.start("stamped")
        with ThreadPoolExecutor() as pool:
            starting = pool.submit(self.start, "live")
            while not wait([starting], timeout=0.05).done:  # so that handlers run during the takeover
                self.publish(5)
        successor = starting.result()
        self.publish(PER_LIFE)
        assert exit_code(replaced) == 3
        done = "SELECT count(DISTINCT number) FROM applied"
        wait_until(lambda: self.rows(done)[0][0] == self.published, "all transfers are applied", bound_s=BOUND_S)
        wait_until(lambda: len(self.rows("SELECT 1 FROM totalorder_marks")) == 8, "only the workers' rows are left")
        successor.terminate()
        assert exit_code(successor) == 0
        expected = dict.fromkeys(range(transfers.MANY), transfers.OPENING)
        with to.Reader(self.topics, domain=self.domain, bootstrap_servers=self.servers) as reader:
            for _ in range(self.published):
                expected |= transfers.changes(expected, json.loads(reader.poll(60).value))
        assert sorted(number for (number,) in self.rows("SELECT number FROM applied")) == list(range(self.published))
        assert dict(self.rows("SELECT account, balance FROM balances")) == expected
        assert self.rows("SELECT mark FROM totalorder_marks") == []


class Records:
    """Reads the records of a real broker as `check_audits` reads those of a simulated one."""

    def __init__(self, consumer):
        self._consumer = consumer

    @cache  # noqa: B019
    def ever(self, partition):
        consumer, at, found = self._consumer, TopicPartition(*partition[:2]), []
        consumer.assign([at])
        consumer.seek(at, 0)
        end = consumer.end_offsets([at])[at]
        while len(found) < end:
            found += consumer.poll(timeout_ms=1_000).get(at, [])
        return [Record(*at, r.offset, r.key, r.value, tuple(r.headers), r.timestamp) for r in found]

    def records(self, partition, offset, count):
        return self.ever(Partition(partition.topic, partition.number))[offset : offset + count]


@pytest.mark.parametrize("kills", [3, pytest.param(50, marks=[pytest.mark.long, pytest.mark.timeout(3_000)])])
def test_balances_equal_a_sequential_replay_and_the_audits_hold(broker, new_topic, unique_name, kills):
    servers, domain, topics = broker.bootstrap_servers, unique_name("bank"), [new_topic(partitions=2), new_topic()]
    with ThreadSequencer(servers, domain, topics), Bank(servers, domain, topics) as bank:
        bank.survive(kills)
    with kafka_clients.consumer(servers, fetch_max_wait_ms=20) as consumer:
        check_audits(Records(consumer), domain, 2)

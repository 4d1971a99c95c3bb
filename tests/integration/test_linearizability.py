"""Concurrent writes, and reads at two replicas, are linearizable with `sync` and are not without it."""

import math
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, permutations

import pytest
from confluent_kafka import Producer
from harness.spark_process import START_BOUND_S, SequencerProcess
from harness.thread_sequencer import ThreadSequencer
from models.linearizability import Operation, violations
from waiting import wait_until

import totalorder as to
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import LocalBroker

KEYS = ("w", "x", "y", "z")


class Registers:
    """Two replicas, one live and one by stamps, and clients that record two histories with the same writes."""

    def __init__(self, servers, domain, topics):
        self.servers, self.domain, self.topics = servers, domain, topics
        self.writes, self.synced, self.unsynced = [], [], []
        self.reads = [0, 0]
        self._values, self._stop = count(), threading.Event()

    @contextmanager
    def running(self, pause_s):
        with ExitStack() as stack, ThreadPoolExecutor(8) as pool:
            settings = {"domain": self.domain, "bootstrap_servers": self.servers, "save_interval_s": 1}
            settings |= {"start_timeout_s": START_BOUND_S, "outage_timeout_s": 300}
            self.replicas = [
                (stack.enter_context(to.Subscriber(self.topics, id=f"r{live}", live=live, **settings)), {})
                for live in (True, False)
            ]
            self.tasks = [
                pool.submit(subscriber.run, lambda event, state=state: state.update({event.key: int(event.value)}))
                for subscriber, state in self.replicas
            ]
            users = [pool.submit(self._read, number, pause_s) for number in range(4)]
            users += [pool.submit(self._write, seed, pause_s) for seed in range(2)]
            self.tasks += users
            try:
                yield
            finally:
                self._stop.set()
                try:
                    for user in users:
                        user.result(120)
                finally:
                    for subscriber, _ in self.replicas:
                        subscriber.stop()
        for task in self.tasks:
            task.result()

    def _write(self, seed, pause_s):
        """An ordinary producer. Each key has one partition, as with Kafka's partitioner."""
        rng, results = random.Random(seed), []
        producer = Producer({"bootstrap.servers": self.servers, "enable.idempotence": True, "linger.ms": 0})
        while not self._stop.wait(rng.uniform(0, pause_s)):
            at, value, start = rng.randrange(len(KEYS)), next(self._values), time.monotonic()
            topic, report = self.topics[at % 2], lambda error, _: results.append(error)
            producer.produce(topic, str(value), KEYS[at], partition=at // 2, on_delivery=report)
            while not results:
                producer.poll(0.5)
            end = time.monotonic() if results.pop() is None else math.inf
            self.writes.append(Operation("write", KEYS[at], value, start, end))

    def _read(self, number, pause_s):
        rng, (subscriber, state) = random.Random(number), self.replicas[number % 2]
        while not self._stop.wait(rng.uniform(0, pause_s)):
            key, start = rng.choice(KEYS), time.monotonic()
            self.unsynced.append(Operation("read", key, state.get(key.encode()), start, time.monotonic()))
            with suppress(to.SyncTimeout):
                subscriber.sync(5)
                self.synced.append(Operation("read", key, state.get(key.encode()), start, time.monotonic()))
                self.reads[number % 2] += 1

    def go_on(self, reads):
        """Wait until each replica has served this many more reads, and as many more writes are done."""
        wanted = [each + reads for each in (*self.reads, len(self.writes))]

        def is_reached():
            for task in self.tasks:
                assert not task.done(), task.result()
            return all(map(int.__ge__, (*self.reads, len(self.writes)), wanted))

        wait_until(is_reached, "reads and writes go on", bound_s=2 * START_BOUND_S)

    def outlast(self, writes):
        """Wait for more writes while the job is down, and then read one at the replica that needs the job."""
        known, start = len(self.writes), time.monotonic()
        wait_until(lambda: len(self.writes) >= known + writes, "the writes go on", bound_s=60)
        key = next(one.key for one in reversed(self.writes) if start < one.start and one.end < math.inf)
        start, (_, state) = time.monotonic(), self.replicas[1]
        self.unsynced.append(Operation("read", key, state.get(key.encode()), start, time.monotonic()))

    def check(self):
        assert not violations([*self.writes, *self.synced])
        found = violations([*self.writes, *self.unsynced])
        assert found
        print(f"{len(self.writes)} writes, {self.reads} reads; {len(found)} violations without sync()")  # noqa: T201


def is_linearizable(history):
    """Try every order."""
    for order in permutations(history):
        value = None
        for at, one in enumerate(order):
            value = one.value if one.kind == "write" else value
            if one.value != value or any(later.end < one.start for later in order[at + 1 :]):
                break
        else:
            return True
    return False


def test_the_checker_agrees_with_an_exhaustive_search():
    rng, verdicts = random.Random(1), []
    for _ in range(500):
        values = [("write", 0), ("write", 1), *(("read", rng.choice([None, 0, 1])) for _ in range(3))]
        history = [Operation(kind, "x", value, *sorted([rng.random(), rng.random()])) for kind, value in values]
        verdicts.append(is_linearizable(history))
        assert verdicts[-1] == (not violations(history)), history
    assert 50 < sum(verdicts) < 450


@pytest.mark.broker
@pytest.mark.slow
def test_reads_are_linearizable_only_with_sync(broker, new_topic, unique_name):
    topics = [new_topic(name, partitions=2) for name in "ab"]
    with ThreadSequencer(broker.bootstrap_servers, unique_name("registers"), topics) as job:
        registers = Registers(job.servers, job.domain, topics)
        with registers.running(pause_s=0.1):
            registers.go_on(6)
            job.stamping.clear()
            try:
                registers.outlast(20)
            finally:
                job.stamping.set()
            registers.go_on(6)
    registers.check()


@pytest.mark.broker
@pytest.mark.spark
@pytest.mark.long
@pytest.mark.timeout(1200)
def test_reads_stay_linearizable_when_the_job_and_the_broker_are_killed(tmp_path):
    with LocalBroker() as broker, ExitStack() as jobs:
        servers, topics = broker.bootstrap_servers, ["a", "b"]
        with clients.admin(servers) as admin:
            admin.create_topics({name: {"num_partitions": 2} for name in topics})
            admin.wait_for_topics(topics)
        settings = {"domain": "registers", "bootstrap_servers": servers, "topics": "a,b", "broker_timeout_s": 300}

        def start_job():
            job = jobs.enter_context(SequencerProcess(**settings, checkpoint_dir=tmp_path / "checkpoint"))
            job.until_ready()
            return job

        job, registers = start_job(), Registers(servers, "registers", topics)
        with registers.running(pause_s=0.1):
            registers.go_on(50)
            job.kill()
            registers.outlast(20)
            start_job()
            registers.go_on(50)
            broker.kill()
            broker.start()
            registers.go_on(50)
    registers.check()

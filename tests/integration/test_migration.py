"""Under steady load and with the real job, a service replaces two plain consumers, is rolled back, and returns."""

import json
import signal
import subprocess
import sys
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager
from itertools import count

import pytest
from confluent_kafka import Producer
from consumer_groups import programs
from harness.spark_shared import settings_for
from kafka import TopicPartition
from waiting import wait_until

from totalorder import Reader
from totalorder.demo.sequencer import create_topics
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.timeout(900)]
BOUND_S = 240
DOMAIN, TOPICS = "migration", ["migration-orders", "migration-payments"]
_numbers = count()


@pytest.fixture(scope="module")
def job(broker, spark, tmp_path_factory):
    create_topics(broker.bootstrap_servers, dict.fromkeys(TOPICS, 2))
    checkpoint = tmp_path_factory.mktemp("job")
    settings = settings_for(DOMAIN, broker.bootstrap_servers, checkpoint, topics=TOPICS, trigger_ms="auto")
    with Sequencer(settings, spark=spark) as sequencer:
        yield sequencer


@contextmanager
def steady_load(servers):
    producer, stopped = Producer({"bootstrap.servers": servers, "enable.idempotence": True}), threading.Event()

    def publish():
        while not stopped.wait(0.03):
            number = next(_numbers)
            producer.produce(TOPICS[number % 2], b"%d" % number, b"%d" % (number % 8), number // 2 % 2)

    thread = threading.Thread(target=publish)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
    assert producer.flush(BOUND_S) == 0


class Deployment(ExitStack):
    def __init__(self, folder, **task):
        super().__init__()
        self._log, self.errors = folder / "handled", folder / "errors"
        self._log.touch()
        self._task = task | {"log": str(self._log), "topics": TOPICS, "domain": DOMAIN}

    def start(self, kind, **options):
        command = [sys.executable, "-P", programs.__file__, json.dumps(self._task | options | {"kind": kind})]
        with self.errors.open("a") as errors:
            process = self.enter_context(subprocess.Popen(command, stderr=errors))
        self.callback(process.kill)
        return process

    def handled(self, process=None):
        lines = map(bytes.split, self._log.read_bytes().split(b"\n")[:-1])
        return [value for pid, value in lines if process is None or int(pid) == process.pid]

    def until(self, what, condition, *processes):
        def holds():
            assert all(process.poll() is None for process in processes), self.errors.read_text()
            return condition()

        wait_until(holds, what, bound_s=BOUND_S)

    def await_work(self, *processes):
        self.until("events are handled", lambda: all(len(self.handled(one)) > 40 for one in processes), *processes)

    def end(self, number, *processes):
        for process in processes:
            process.send_signal(number)
            assert process.wait(BOUND_S) in (0, -signal.SIGKILL), self.errors.read_text()

    def replace_consumers(self, number, **options):
        """Run two consumers, and replace them as a rolling deployment does."""
        self.await_work(*(consumers := [self.start("consumer"), self.start("consumer")]))
        self.errors.write_text("")
        service = self.start("service", **options)
        self.until("the service waits", lambda: "has no members" in self.errors.read_text(), service)
        assert not self.handled(service)
        self.end(number, *consumers)
        self.await_work(service)
        return service


@pytest.mark.parametrize(
    ("protocol", "number"),
    [
        ("classic", signal.SIGTERM),
        pytest.param("consumer", signal.SIGTERM, marks=pytest.mark.long),
        pytest.param("classic", signal.SIGKILL, marks=pytest.mark.long),
        pytest.param("consumer", signal.SIGKILL, marks=pytest.mark.long),
    ],
)
@pytest.mark.usefixtures("job")
def test_a_group_is_replaced_rolled_back_and_replaced_again(
    broker, kafka_admin, unique_name, tmp_path, protocol, number
):
    servers, group = broker.bootstrap_servers, unique_name("billing")

    def lag():
        ends = kafka_admin.list_partition_offsets({TopicPartition(name, at): -1 for name in TOPICS for at in (0, 1)})
        offsets = kafka_admin.list_group_offsets(group)[group]
        return sum(end.offset - offsets[at].offset for at, end in ends.items())

    with Deployment(tmp_path, servers=servers, group=group, protocol=protocol) as deployment:
        with steady_load(servers):
            deployment.end(number, deployment.replace_consumers(number, concurrency=4))
            service = deployment.replace_consumers(number)
        deployment.until("the group has no lag", lambda: lag() == 0, service)
        deployment.end(signal.SIGTERM, service)

    with Reader(TOPICS, domain=DOMAIN, bootstrap_servers=servers, until="end") as reader:
        order = [event.value for event in reader]
    handled = deployment.handled()
    assert Counter(handled if number == signal.SIGTERM else set(handled)) == Counter(order)
    assert deployment.handled(service) == sorted(deployment.handled(service), key=order.index)

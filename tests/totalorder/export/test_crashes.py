"""Java's consumer reads every event once and in order, while exports are killed, frozen and started twice."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from confluent_kafka import Producer
from harness.transactions import has_open_transaction
from kafka import TopicPartition
from ordered_topics.java import JavaGroup
from ordered_topics.shop import Shop
from waiting import wait_until

from totalorder import LocalCluster
from totalorder.export.topic import OrderedTopic
from totalorder.kafka.kafka_python import clients

pytestmark = pytest.mark.broker
BOUND_S = 300


class Victim:
    """The processes of one export, and the faults that they suffer."""

    def __init__(self, shop, partitions, folder):
        self._shop, self.partitions, self.topic = shop, partitions, f"{shop.domain}.out{partitions}"
        self._log = folder / f"{self.topic}.log"
        shop.create(self.topic, partitions)
        self._view = shop.enter_context(closing(OrderedTopic(shop.settings(to=self.topic))))
        self._admin = shop.enter_context(clients.admin(shop.servers))
        self._processes = []

    def start(self):
        words = ["--id", self.topic, "--to", self.topic, "--start", "earliest", "--commit-interval-ms", "300"]
        with self._log.open("a") as log:
            process = self._shop.command(*words, "--to-kafka", "transaction.timeout.ms=5000", stderr=log)
        self._processes.append(process)
        return process

    def wait(self, condition, what):
        def holds():
            assert any(process.poll() is None for process in self._processes), self._log.read_text()[-3000:]
            return condition()

        wait_until(holds, f"{what}; see {self._log}", bound_s=BOUND_S)

    def committed(self):
        return (self._view.read() or {"export": {"sequence": 0}})["export"]["sequence"]

    def start_until(self, line):
        """Start a process, and wait until it logs a line with this text."""
        before, process = self._log.read_text().count(line), self.start()
        self.wait(lambda: self._log.read_text().count(line) > before, f"the export logs {line!r}")
        return process

    def wait_for_commit(self):
        before = self.committed()
        self.wait(lambda: self.committed() > before, "the export commits events")

    def has_open_transaction(self):
        partitions = [TopicPartition(self.topic, number) for number in range(self.partitions)]
        return has_open_transaction(self._admin, partitions)

    def suffer(self, kills):
        twins = [self.start(), self.start()]
        self.wait(lambda: sum(one.poll() is None for one in twins) == 1, "one of two processes ends")
        (process,) = (one for one in twins if one.poll() is None)

        def freeze_in_a_transaction():
            process.send_signal(signal.SIGCONT)
            if not self.has_open_transaction():
                return False
            process.send_signal(signal.SIGSTOP)
            return self.has_open_transaction()

        self.wait(freeze_in_a_transaction, "the export is frozen in a transaction")
        self.wait(lambda: not self.has_open_transaction(), "Kafka aborts the transaction")
        process.send_signal(signal.SIGCONT)
        self.wait_for_commit()
        for kill in range(kills):
            if kill % 5 < 3:  # The other two die at any moment, and while starting.
                self.wait(self.has_open_transaction, "a transaction is open")
            process.kill()
            process.wait()
            if kill % 5 == 3:
                process = self.start_until("granted to")
            else:
                process = self.start_until("exporting to")
                self.wait_for_commit()
        return process


def javas_partitions(shop, keys, partitions):
    """Return the partition of each key, according to librdkafka's version of Java's partitioner."""
    shop.create(topic := f"{shop.domain}.placed{partitions}", partitions)
    producer, found = Producer({"bootstrap.servers": shop.servers, "partitioner": "murmur2"}), {}
    for key in keys:
        producer.produce(topic, b"", key, on_delivery=lambda _, one: found.update({one.key(): one.partition()}))
    assert producer.flush(60) == 0
    return found


def check(shop, folder, shapes, kills):
    """`shapes` has the number of partitions of each export, and the size of its consumer group."""
    victims, stop, published = [Victim(shop, partitions, folder) for partitions in shapes], threading.Event(), []
    groups = [JavaGroup(shop, victim.topic, folder, shapes[victim.partitions]) for victim in victims]
    for group in groups:
        group.wait_for_members()

    def publish():
        while not stop.wait(0.1):
            published.extend(shop.publish(8, keys=200))

    with ThreadPoolExecutor() as pool:
        publisher = pool.submit(publish)
        try:
            survivors = list(pool.map(lambda victim: victim.suffer(kills), victims))
        finally:
            stop.set()
        publisher.result()
    order = shop.order(len(published))
    for victim, group, process in zip(victims, groups, survivors, strict=True):
        members, place = group.rows(len(order)), javas_partitions(shop, {one.key for one in order}, victim.partitions)
        expected = [
            [str(place[event.key]), str(number), event.topic, event.key.decode(), event.value.decode()]
            for number, event in enumerate(order, 1)
        ]
        assert all(members)
        read = [row for rows in members for row in rows]
        assert sorted(read, key=lambda row: row[0]) == sorted(expected, key=lambda row: row[0])
        process.terminate()
        assert process.wait(BOUND_S) == 0
        assert shop.verify(id=victim.topic, to=victim.topic).equal == len(order)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_java_reads_each_event_once_after_a_few_faults(shop, tmp_path):
    check(shop, tmp_path, {12: 1}, kills=2)


@pytest.mark.long
@pytest.mark.timeout(7200)
def test_java_reads_each_event_once_after_fifty_kills_on_three_brokers(tmp_path):
    with LocalCluster() as cluster, Shop(cluster.bootstrap_servers, "shop") as shop:
        check(shop, tmp_path, {1: 1, 12: 3}, kills=50)

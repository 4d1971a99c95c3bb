"""Both live transports leave out the slice log on request, and fetch it again without waiting for a fetch in flight."""

import random
from contextlib import closing

import pytest
from confluent_kafka import Producer
from waiting import wait_until

from totalorder.kafka.builtin.live_transport import BuiltinLiveTransport
from totalorder.kafka.factory import CLIENTS, live_transport_of
from totalorder.kafka.fetching import resting
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.librdkafka import live_transport, resting as lending
from totalorder.kafka.transport import Partition

pytestmark = pytest.mark.broker


class Reading:
    """A transport that reads an event topic and a slice log."""

    def __init__(self, servers, transport, topics):
        self.transport, self.producer = transport, Producer({"bootstrap.servers": servers, "linger.ms": 0})
        self.own, self.log = (Partition(topic, 0, transport.topic_id(topic)) for topic in topics)
        self.written, self.offsets = 0, []
        for partition in (self.own, self.log):
            transport.read(partition, 0)

    def write(self):
        self.producer.produce(self.log.topic, b"slice")
        assert self.producer.flush(60) == 0
        self.written += 1

    def poll(self, timeout_s=0.05):
        self.offsets += [record.offset for record in self.transport.poll(timeout_s) if record.at == self.log]
        return len(self.offsets) >= self.written

    def read_one(self):
        self.write()
        wait_until(self.poll, "the log is read")

    def rest(self):
        wait_until(lambda: self.read_one() or self.transport.try_rest(self.log), "a rest begins")


@pytest.fixture(params=CLIENTS)
def reading(request, broker, new_topic, monkeypatch):
    for module in (resting, live_transport):
        monkeypatch.setattr(module, "NEAR_S", 60)  # A loaded machine can look like a far broker.
    monkeypatch.setattr(lending, "_AGAIN_S", 0)
    with closing(live_transport_of(request.param)(broker.bootstrap_servers)) as transport:
        yield Reading(broker.bootstrap_servers, transport, [new_topic("own"), new_topic("log")])


def test_each_record_of_the_log_comes_once_however_rests_fall(reading, monkeypatch):
    rng = random.Random(1)
    for _ in range(12):
        monkeypatch.setattr(lending, "_AWAKE_S", 60)
        reading.rest()
        read = len(reading.offsets)
        reading.write()
        reading.poll(rng.choice([0, 0.02]))
        assert len(reading.offsets) == read

        monkeypatch.setattr(lending, "_AWAKE_S", rng.choice([0, 60]))
        reading.transport.resume(reading.log)
        for _ in range(rng.randint(1, 4)):
            reading.read_one()
    assert reading.offsets == list(range(reading.written))
    assert reading.transport.position(reading.log) == reading.written


def test_an_aborted_transaction_ends_a_rest(reading, broker):
    producer = Producer({"bootstrap.servers": broker.bootstrap_servers, "transactional.id": reading.own.topic})
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce(reading.own.topic, b"aborted")
    assert producer.flush(60) == 0

    reading.rest()
    reading.write()
    producer.abort_transaction(60)
    wait_until(reading.poll, "the log is read")


def test_the_deletion_of_a_resting_log_is_reported(reading, broker):
    reading.rest()
    with clients.admin(broker.bootstrap_servers) as admin:
        admin.delete_topics([reading.log.topic])
    reading.transport.resume(reading.log)
    wait_until(lambda: reading.poll() and reading.transport.vanished() == [reading.log], "it has vanished")


def test_the_log_does_not_wait_for_the_fetch_in_flight(broker, new_topic, monkeypatch):
    monkeypatch.setattr(resting, "NEAR_S", 60)
    monkeypatch.setattr(resting, "IDLE_MS", 20_000)
    with closing(BuiltinLiveTransport(broker.bootstrap_servers)) as transport:
        reading = Reading(broker.bootstrap_servers, transport, [new_topic("own"), new_topic("log")])
        reading.rest()
        transport._fetcher._joined_at -= 60
        (link,) = transport._fetcher.links.values()
        wait_until(lambda: reading.poll() and link.is_in_flight and link._wait_s == 20, "a long fetch")

        asked_at = link.asked_at
        transport.resume(reading.log)
        reading.read_one()
        assert link.asked_at == asked_at
        assert transport.try_rest(reading.log)


def test_a_far_broker_or_an_unread_record_prevents_a_rest(broker, new_topic, monkeypatch):
    with closing(BuiltinLiveTransport(broker.bootstrap_servers)) as transport:
        reading = Reading(broker.bootstrap_servers, transport, [new_topic("own"), new_topic("log")])
        monkeypatch.setattr(resting, "NEAR_S", -1)
        reading.read_one()
        assert not transport.try_rest(reading.log)

        monkeypatch.setattr(resting, "NEAR_S", 60)
        (link,) = transport._fetcher.links.values()
        wait_until(lambda: reading.poll() and link.is_in_flight, "the log is being fetched")
        assert not transport.try_rest(reading.log)

"""Fetch sessions, size limits and transactions on a real broker, with both versions of Fetch."""

import random
import threading
import time
from contextlib import closing

import pytest
from builders.record_batches import using_build
from confluent_kafka import Producer
from waiting import wait_until

from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.connection.broker import Connector, receive_all
from totalorder.kafka.connection.protocol import Address
from totalorder.kafka.fetching.session import BY_ID, BY_NAME, FetchSession
from totalorder.kafka.transport import Partition

pytestmark = pytest.mark.broker


@pytest.fixture(params=[BY_NAME, BY_ID], autouse=True)
def version(request, monkeypatch):
    monkeypatch.setattr("totalorder.kafka.fetching.link.BY_ID", BY_ID if request.param == BY_ID else -1)
    with using_build(is_compiled=request.param == BY_ID):
        yield


def assign(transport, topics, count):
    ids = {topic: transport.topic_id(topic) for topic in topics}
    partitions = [Partition(topic, number, ids[topic]) for number in range(count) for topic in topics]
    for at in partitions:
        transport.read(at, 0)
    return partitions


def test_requests_name_only_active_partitions_and_a_lost_session_is_replaced(broker, new_topic, monkeypatch):
    sizes, request = [], FetchSession.request

    def noted(session, *limits):
        if threading.current_thread() is not threading.main_thread():  # It closes an earlier test's sessions.
            return request(session, *limits)
        session._id ^= len(sizes) == 4
        sizes.append(len(encoded := request(session, *limits)))
        return encoded

    monkeypatch.setattr(FetchSession, "request", noted)
    with closing(BuiltinTransport(broker.bootstrap_servers)) as transport:
        topic = new_topic("wide", partitions=20)
        transport.end_offsets(partitions := assign(transport, [topic], 20))
        for at in partitions[:8]:
            transport.send(at, None, b"value")
            assert [record.at for record in transport.poll(30)] == [at]
    assert [number for number, size in enumerate(sizes) if size > 200] == [0, 5]


@pytest.mark.parametrize("sessions", ["true", "false"])
def test_every_partition_of_a_backlog_gets_its_turn(broker, new_topic, sessions):
    topic = new_topic("backlog", partitions=8)
    producer = Producer({"bootstrap.servers": broker.bootstrap_servers, "batch.num.messages": 1})
    for number in range(80):
        producer.produce(topic, bytes(30_000), partition=number % 8)
    producer.flush(60)
    kafka, served = {"fetch.max.bytes": "80000", "enable.incremental.fetch.sessions": sessions}, []
    with closing(BuiltinTransport(broker.bootstrap_servers, kafka)) as transport:
        assign(transport, [topic], 8)
        while len(served) < 80:
            records = transport.poll(30)
            assert 0 < len(records) <= 2
            served += [record.partition for record in records]
    assert set(served[:16]) == set(range(8))


def test_committed_records_arrive_once_whatever_is_paused_or_moved(broker, new_topic):
    topics, rng, committed = [new_topic(name, partitions=2) for name in "ab"], random.Random(1), []
    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        settings = {"transactional.id": topics[0], "compression.type": codec, "batch.num.messages": 7}
        producer = Producer({"bootstrap.servers": broker.bootstrap_servers, **settings})
        producer.init_transactions(60)
        for commits in (True, False, True):
            producer.begin_transaction()
            note = (lambda _, message: committed.append(message)) if commits else None
            for _ in range(80):
                producer.produce(rng.choice(topics), rng.randbytes(9) * 9, partition=rng.randrange(2), on_delivery=note)
            assert producer.flush(60) == 0
            (producer.commit_transaction if commits else producer.abort_transaction)(60)
    kafka = {"max.partition.fetch.bytes": "1500", "fetch.min.bytes": "1"}
    with closing(BuiltinTransport(broker.bootstrap_servers, kafka, max_poll_records=5)) as transport:
        partitions, paused = assign(transport, topics, 2), set()
        logs = {
            at: [(m.offset(), m.value()) for m in committed if (m.topic(), m.partition()) == at[:2]]
            for at in partitions
        }
        found = {at: [] for at in partitions}
        for step in range(5_000):
            at, action = rng.choice(partitions), rng.random()
            paused.discard(at)
            if action < 0.1 and step < 150:
                transport.read(at, offset := max(0, transport.position(at) - rng.randrange(20)))
                found[at] = [each for each in found[at] if each[0] < offset]
            elif action < 0.4:
                transport.pause(at)
                paused.add(at)
            else:
                transport.resume(at)
            for at, block in transport.poll_blocks(rng.choice([0, 0.02])):
                assert at not in paused
                found[at] += zip(block.offsets.tolist(), block.values(), strict=True)
            assert found == {at: [each for each in log if each[0] < transport.position(at)] for at, log in logs.items()}
            if all(transport.position(at) > log[-1][0] + 1 for at, log in logs.items()):
                break
    assert sum(map(len, found.values())) == 800


def test_closing_removes_the_sessions_from_the_brokers_cache(broker, new_topic):
    def is_cached(session_id):
        session = FetchSession("test", "", is_incremental=True)
        session._id, session._epoch = session_id, 1 << 30
        wire.send_request(session.request(0, 0, 0))
        return {70: False, 71: True}[session.read(receive_all([wire], time.monotonic() + 30)[wire]).error]

    topics = [new_topic("prompt"), new_topic("events")]
    with (
        closing(Connector(broker.bootstrap_servers, {}).open(Address("127.0.0.1", broker.port), 30)) as wire,
        closing(BuiltinTransport(broker.bootstrap_servers, prompt=topics[:1])) as transport,
    ):
        for at in (Partition(topic, 0) for topic in topics):
            transport.read(at, transport.send(at, None, b"value"))
            assert transport.poll(30)
        transport.stop(at)  # One connection is then idle, and the other has a fetch in flight.
        assert not transport.poll(0.2)
        ids = [link.session._id for fetcher in transport._fetchers for link in fetcher.connections]
        assert list(map(is_cached, ids)) == [True, True]
        transport.close()
        wait_until(lambda: not any(map(is_cached, ids)), "the sessions are closed", bound_s=10)

"""The transactional writer on a real broker."""

import os
import random
import signal
import time
from contextlib import ExitStack, closing
from itertools import chain, count

import numpy as np
import pytest
from confluent_kafka import Producer
from fakes.brokers import INIT_PRODUCER_ID
from managed.faulty_gateway import END_TRANSACTION, FaultyGateway

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.connection.broker import BrokerConnection
from totalorder.kafka.kafka_python.topic_creation import NewTopic
from totalorder.kafka.producing.brokers import Brokers
from totalorder.kafka.producing.encoding import CODECS, bodies_of
from totalorder.kafka.producing.spans import Spans
from totalorder.kafka.producing.state import StateWriter
from totalorder.kafka.producing.writer import TransactionLost
from totalorder.kafka.throttling import Throttling
from totalorder.local.cluster import LocalCluster

pytestmark = pytest.mark.broker
VALUES = [b"%0100d" % number for number in range(40)]


@pytest.fixture
def topic(new_topic):
    return new_topic()


@pytest.fixture
def start(broker, topic):
    with ExitStack() as stack:

        def start(settings=(), via=broker):
            writer = StateWriter(f"{topic}.position", via.bootstrap_servers, {"linger.ms": "0", **dict(settings)})
            stack.enter_context(closing(writer)).take_over()
            return writer

        yield start


@pytest.fixture
def gateway(broker):
    with closing(FaultyGateway(broker.bootstrap_servers)) as gateway:
        yield gateway


def write(writer, topic, values):
    zeros = np.zeros(len(values), np.int64)
    writer.append(topic, zeros, bodies_of(Spans.of(values), Spans.of(values), b"\0"), zeros)
    writer.send_if_due()


def committed(writer, topic):
    [offsets] = writer.inspector.settled_ranges(topic, 1)
    return [record.value for record in writer.inspector.read(topic, {0: offsets})[0]]


def test_the_broker_accepts_every_compression(start, topic):
    for compression in CODECS:
        writer = start({"compression.type": compression})
        write(writer, topic, VALUES)
        writer.commit({})
    assert committed(writer, topic) == VALUES * len(CODECS)


def test_lost_responses_repeat_no_record(start, topic, monkeypatch):
    receive, calls = Brokers.receive, count()

    def lossy(self, wire, api):
        found = receive(self, wire, api)
        if "FindCoordinator" not in api.name and next(calls) % 2 == 0:
            raise wire.lost("the response was lost")
        return found

    monkeypatch.setattr(Brokers, "receive", lossy)
    writer = start({"batch.size": "1500"})
    for at in range(0, 40, 20):
        write(writer, topic, VALUES[at : at + 3])
        write(writer, topic, VALUES[at + 3 : at + 20])
        writer.commit({"at": at})
    assert committed(writer, topic) == VALUES
    assert writer.take_over() == {"at": 20}


def test_a_replaced_or_aborted_transaction_is_never_committed(start, topic):
    write(old := start(), topic, [b"replaced"])
    new = start()
    for _ in range(2):
        with pytest.raises(TransactionLost):
            old.commit({})
    write(new, topic, [b"aborted"])
    new.abort()
    assert new.take_over() is None
    write(new, topic, [b"kept"])
    new.commit({})
    assert committed(new, topic) == [b"kept"]


@pytest.mark.parametrize(("first", "second"), [("commit", "abort"), ("abort", "commit")])
def test_a_late_end_of_a_transaction_does_not_end_the_next_one(gateway, start, topic, first, second):
    writer, gateway.delays = start(via=gateway), END_TRANSACTION
    write(writer, topic, [first.encode()])
    getattr(writer, first)()
    write(writer, topic, [second.encode()])
    writer.flush()
    gateway.deliver()
    getattr(writer, second)()
    write(writer, topic, [b"last"])
    writer.commit({})
    assert committed(writer, topic) == [b"commit", b"last"]


@pytest.mark.parametrize("is_open", [False, True], ids=["idle successor", "busy successor"])
def test_a_replaced_writer_takes_no_new_epoch(gateway, start, topic, is_open):
    old, gateway.delays = start(via=gateway), END_TRANSACTION
    old.commit({"by": "old"})
    new = start()
    new.produce(topic, b"new")
    if is_open:
        new.flush()
    with pytest.raises(TransactionLost):
        old.commit({"by": "old again"})
    new.commit({"by": "new"})
    assert committed(new, topic) == [b"new"]


def test_a_writer_that_is_replaced_while_it_renews_its_epoch_stays_fenced(gateway, start, monkeypatch):
    old, gateway.delays = start(via=gateway), END_TRANSACTION
    old.commit({})
    brokers, successors = old._producer._brokers, []

    def overtaken(api, *fields):
        if api.key == INIT_PRODUCER_ID and not successors:
            successors.append(start())
        return Brokers.request_coordinator(brokers, api, *fields)

    monkeypatch.setattr(brokers, "request_coordinator", overtaken)
    with pytest.raises(TransactionLost):
        old.commit({})
    successors[0].commit({})


def test_a_throttle_time_is_waited_out(gateway, start, topic):
    writer, gateway.throttle_ms = start(via=gateway), 400
    write(writer, topic, VALUES)
    writer.commit({})
    assert (committed(writer, topic), gateway.too_early) == (VALUES, [])


def test_a_long_throttle_time_delays_neither_an_abort_nor_a_cancellation(gateway, start, topic, monkeypatch):
    monkeypatch.setattr("totalorder.kafka.connection.broker.THROTTLING", Throttling())
    for is_cancelled in (False, True):
        writer, gateway.throttle_ms = start(via=gateway), 3_600_000
        write(writer, topic, VALUES)
        writer.flush()
        if is_cancelled:
            writer.cancel()
            with pytest.raises(BrokerUnavailable, match="was closed"):
                writer.commit({})
        writer.abort()
        assert (writer.is_active, gateway.too_early) == (False, [])


def test_a_commit_replaces_connections_that_were_idle(gateway, start, monkeypatch):
    writer, clock = start(via=gateway), time.monotonic
    writer.commit({})
    gateway.forget()
    monkeypatch.setattr(time, "monotonic", lambda: clock() + 239)
    writer.commit({})
    assert not gateway.swallowed


@pytest.mark.parametrize("compression", ["none", "lz4"])
def test_batches_are_split_to_fit_the_topic(start, new_topic, compression):
    writer, small = start({"compression.type": compression}), new_topic(max_message_bytes="1000")
    values = [random.Random(number).randbytes(number * 20) for number in range(40)]
    for _ in range(2):
        for value in values:
            writer.produce(small, value)
        writer.commit({})
    assert committed(writer, small) == values * 2


def test_a_refused_batch_ends_the_transaction(start, topic, new_topic):
    writer, small = start({"compression.type": "none"}), new_topic(max_message_bytes="500")
    write(writer, topic, VALUES)
    write(writer, small, [bytes(500)])
    for _ in range(2):
        with pytest.raises(Error, match=f"MessageSizeTooLarge.*{small}.*max.message.bytes"):
            writer.commit({})
    assert (committed(writer, topic), writer.read(), writer.is_active) == ([], None, False)


def test_a_refused_record_without_a_key_ends_the_transaction(start, new_topic):
    writer = start()
    writer.produce(new_topic(cleanup_policy="compact"), b"value")
    with pytest.raises(Error, match="InvalidRecord"):
        writer.commit({})
    assert writer.read() is None


def test_single_records_are_written_as_librdkafka_writes_them(start, broker, new_topic):
    writer, ours, theirs = start(), new_topic(partitions=7), new_topic(partitions=7)
    producer = Producer({"bootstrap.servers": broker.bootstrap_servers, "partitioner": "murmur2_random"})
    keys = [b"", b"\xff" * 300, *(b"key %d" % number for number in range(30))]
    given = [*((value, key, -1) for key in keys for value in (None, b"", key)), (b"", None, 6), (b"", keys[2], 0)]
    headers, time_ms = [("a", None), ("\u00e9", b""), ("a", b"1")], round(time.time()) * 1000
    for number, record in enumerate(given):
        writer.produce(ours, *record, headers[: number % 4], time_ms - number)
        producer.produce(theirs, *record, headers=headers[: number % 4], timestamp=time_ms - number)
    writer.commit()
    assert producer.flush(60) == 0

    def found(topic):
        ranges = dict(enumerate(writer.inspector.settled_ranges(topic, 7)))
        return [record._replace(topic="") for record in chain(*writer.inspector.read(topic, ranges))]

    assert len(written := found(ours)) == len(given)
    assert written == found(theirs)


def test_large_records_for_many_partitions_take_several_requests(start, new_topic, monkeypatch):
    writer, topic, ask, sizes = (
        start({"compression.type": "none"}),
        new_topic(partitions=8),
        BrokerConnection.send_request,
        [],
    )

    def measured(wire, request, **options):
        sizes.append(len(request))
        ask(wire, request, **options)

    monkeypatch.setattr(BrokerConnection, "send_request", measured)
    bodies = bodies_of(Spans.of([None] * 8), Spans.of([bytes(900_000)] * 8), b"\0")
    writer.append(topic, np.arange(8), bodies, np.zeros(8, np.int64))
    writer.commit({})
    assert max(sizes) < 5_000_000
    assert writer.inspector.settled_ranges(topic, 8) == [range(2)] * 8


def test_an_outage_ends_the_writer_after_its_limit(start, monkeypatch):
    def silent(_, wire, __):
        raise wire.lost("no route")

    writer = start()
    writer._outage_s = 0.05
    monkeypatch.setattr(Brokers, "receive", silent)
    with pytest.raises(BrokerUnavailable, match="no route"):
        writer.commit({})
    assert not writer.is_active


@pytest.mark.parametrize("name", ["compression.type", "linger.ms"])
def test_an_invalid_setting_is_named(start, name):
    with pytest.raises(SettingsError, match=name):
        start({name: "fast"})


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_transactions_continue_over_tls_while_each_broker_fails():
    with (
        LocalCluster(secure=True) as cluster,
        closing(StateWriter("out.position", cluster.bootstrap_servers, cluster.kafka | {"linger.ms": "0"})) as writer,
    ):
        writer.create(NewTopic(name="out", partitions=1, configs={}))
        writer.take_over()
        write(writer, "out", VALUES)
        os.kill(frozen := cluster.node(cluster.leader("out")).pid, signal.SIGSTOP)
        try:
            write(writer, "out", VALUES)
            writer.commit({})
        finally:
            os.kill(frozen, signal.SIGCONT)
        for node in cluster.nodes:  # One of them is the coordinator.
            cluster.wait_until_in_sync()
            write(writer, "out", VALUES)
            node.kill()
            write(writer, "out", VALUES)
            writer.commit({})
            node.start()
        assert committed(writer, "out") == VALUES * 8

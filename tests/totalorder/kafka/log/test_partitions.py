"""A transport's writes stay in order and keep working after timeouts, rejections and interruptions."""

import threading
from contextlib import closing

import pytest
from fakes.brokers import INIT_PRODUCER_ID, PRODUCE
from fakes.round_trips import PARTITION, SOURCE, TOPIC, cluster
from waiting import wait_until

from totalorder.errors import BrokerUnavailable, Error
from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.connection.broker import BrokerConnection
from totalorder.kafka.log import partitions
from totalorder.kafka.log.reader import LogReader
from totalorder.kafka.transport import Partition

NOT_ENOUGH_REPLICAS, OUT_OF_ORDER_SEQUENCE, TOO_LARGE = 19, 45, 10


@pytest.fixture
def brokers():
    with cluster(1) as made:
        made.leaders[TOPIC, 1] = 0
        yield made


@pytest.fixture
def transport(brokers):
    with closing(BuiltinTransport(brokers.bootstrap_servers)) as made:
        yield made


def stored(servers, topic):
    with LogReader(servers, {}, 30) as reader:
        return [(one.key, one.value, one.headers) for one in reader.records(reader.held({topic: 1}))]


def test_nulls_are_written(brokers, transport):
    assert transport.send(PARTITION, None, None, headers=[("null", None), ("empty", b"")]) == 0
    assert stored(brokers.bootstrap_servers, TOPIC) == [(None, None, (("null", None), ("empty", b"")))]


def test_a_timed_out_record_blocks_no_other_partition_and_is_written_during_polls(brokers, transport):
    brokers.errors[SOURCE] = NOT_ENOUGH_REPLICAS
    with pytest.raises(BrokerUnavailable):
        transport.send(PARTITION, None, b"late", timeout_s=0.05)
    assert transport.send(Partition(TOPIC, 1), None, b"other") == 0
    brokers.errors.clear()
    wait_until(lambda: transport.poll(0) or brokers.ends.get(SOURCE) == 1, "the record is written")
    assert transport.send(PARTITION, None, b"next") == 1


def test_a_write_works_after_a_rejected_one(brokers, transport):
    brokers.errors[SOURCE] = TOO_LARGE
    with pytest.raises(Error, match="refused: MessageSizeTooLargeError"):
        transport.send(PARTITION, None, b"large")
    brokers.errors.clear()
    assert transport.send(PARTITION, None, b"small") == 0


def test_lost_sequence_numbers_lead_to_a_new_producer_id(brokers, transport):
    def forget(_number, key, answer):
        if key == INIT_PRODUCER_ID:
            brokers.errors.clear()
        return answer

    transport.send(PARTITION, None, b"first")
    brokers.errors[SOURCE], brokers.mangle = OUT_OF_ORDER_SEQUENCE, forget
    assert transport.send(PARTITION, None, b"second") == 1


def test_an_interrupted_request_is_repeated_with_its_producer_id(brokers, transport, monkeypatch):
    def interrupt(_wire):
        monkeypatch.undo()
        raise KeyboardInterrupt

    transport.send(PARTITION, None, b"first")
    half_read = transport._writers._writers[PARTITION]._link.wire
    monkeypatch.setattr(BrokerConnection, "_missing", lambda wire: interrupt(wire) if wire is half_read else 4)
    with pytest.raises(KeyboardInterrupt):
        transport.send(PARTITION, None, b"interrupted")
    assert transport.send(PARTITION, None, b"last") == brokers.ends[SOURCE] - 1
    assert half_read.fileno() == -1
    assert (brokers.asked.count((0, INIT_PRODUCER_ID)), brokers.asked.count((0, PRODUCE))) == (1, 4)


def test_a_write_needs_no_new_thread(transport, monkeypatch):
    """Python 3.12 refuses them in exit handlers."""
    start = threading.Thread.start

    def refuse(thread):
        if thread.name.startswith("totalorder"):
            raise RuntimeError("can't create new thread at interpreter shutdown")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert transport.send(PARTITION, None, b"position") == 0


def test_a_partition_that_was_added_is_found_and_connections_are_limited(brokers, transport, monkeypatch):
    monkeypatch.setattr(partitions, "_MAX_WRITERS", 1)
    transport.send(PARTITION, None, b"first")
    with pytest.raises(Error, match="it has no partition 2"):
        transport.send(Partition(TOPIC, 2), None, b"early")
    brokers.leaders[TOPIC, 2] = 0
    assert transport.send(Partition(TOPIC, 2), None, b"value") == 0
    assert len(transport._writers._writers) == 1


def test_a_closed_transport_does_not_connect_again(transport):
    transport.close()
    with pytest.raises(BrokerUnavailable, match="are closed"):
        transport.send(PARTITION, None, b"value")

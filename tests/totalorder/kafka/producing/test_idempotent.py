"""Each record of the requests' producer is settled once, and is written once or not at all."""

import threading
import time
from contextlib import closing

import pytest
from fakes.brokers import INIT_PRODUCER_ID, NOT_LEADER, PRODUCE
from fakes.round_trips import SOURCE, TOPIC, cluster
from kafka.partitioner import murmur2
from waiting import wait_until

from totalorder.errors import BrokerUnavailable, LimitExceeded, OutcomeUnknown
from totalorder.kafka.connection.broker import BrokerConnection
from totalorder.kafka.log.reader import LogReader
from totalorder.kafka.producing import idempotent
from totalorder.kafka.producing.brokers import Brokers
from totalorder.kafka.producing.idempotent import IdempotentProducer, Record

NOT_AUTHORIZED, OUT_OF_ORDER_SEQUENCE, UNKNOWN_PRODUCER_ID = 29, 45, 59
KEYS = {(murmur2(key) & 0x7FFF_FFFF) % 2: key for key in (b"a", b"b", b"c", b"d")}
"""A key for each of two partitions."""


class Noted(Record):
    def __init__(self, topic, value, key, headers):
        super().__init__(topic, key, value, list(headers))
        self.outcomes = []

    def is_wanted(self):
        return True

    def settle(self, outcome):
        self.outcomes.append(outcome)

    @property
    def kind(self):
        [outcome] = self.outcomes
        return type(outcome)


def connected(servers, **kafka):
    return closing(IdempotentProducer(servers, kafka, threading.Event()))


def send(producer, topic, value=b"value", key=None, headers=()):
    producer.send(record := Noted(topic, value, key, headers))
    return record


def flush(producer):
    wait_until(lambda: producer.exchange() is None, "every record is settled")


def stored(servers, topic, partitions=1):
    with LogReader(servers, {}, 30) as reader:
        return list(reader.records(reader.held({topic: partitions})))


@pytest.mark.broker
@pytest.mark.parametrize("compression", ["none", "gzip"])
def test_records_keep_their_parts_and_get_the_partitions_of_other_producers(broker, new_topic, compression):
    topic = new_topic(partitions=3)
    with connected(broker.bootstrap_servers, **{"compression.type": compression}) as producer:
        sent = [send(producer, topic, bytes([n]) * 40_000, b"%d" % n, [("n", b"%d" % n)]) for n in range(60)]
        sent.append(send(producer, topic, None, b"gone"))
        flush(producer)

    found = stored(broker.bootstrap_servers, topic, 3)
    for partition in range(3):
        own = [it for it in sent if (murmur2(it.key) & 0x7FFF_FFFF) % 3 == partition]
        expected = [(it.key, it.value, tuple(it.headers), it.outcomes) for it in own]
        assert [
            (it.key, it.value, it.headers, [it.timestamp_ms]) for it in found if it.partition == partition
        ] == expected


@pytest.mark.broker
def test_a_batch_whose_response_is_lost_is_stored_once(broker, new_topic, monkeypatch):
    topic, receive, lost = new_topic(partitions=1), Brokers.receive, []

    def lose_first(self, wire: BrokerConnection, api):
        response = receive(self, wire, api)
        if api == idempotent.PRODUCE and not lost:
            lost.append(response)
            raise wire.lost("the response was lost")
        return response

    with connected(broker.bootstrap_servers) as producer:
        send(producer, topic, b"the leader is ready")
        flush(producer)
        monkeypatch.setattr(Brokers, "receive", lose_first)
        first = send(producer, topic, b"first")
        assert producer.exchange() is not None
        second = send(producer, topic, b"second")
        flush(producer)

    assert (first.kind, second.kind) == (int, int)
    assert [it.value for it in stored(broker.bootstrap_servers, topic)[1:]] == [b"first", b"second"]


@pytest.mark.broker
def test_a_refused_record_fails_alone(broker, new_topic):
    topic = new_topic(partitions=1, max_message_bytes="2000", cleanup_policy="compact")
    with connected(broker.bootstrap_servers, **{"max.request.size": "9000"}) as producer:
        parts = [(b"first", b"1"), (bytes(3_000), b"2"), (b"without a key", None), (b"last", b"3")]
        sent = [send(producer, topic, *each) for each in parts]
        with pytest.raises(LimitExceeded, match="an event of 9,000 bytes"):
            send(producer, topic, bytes(9_000))
        flush(producer)

    assert [it.kind for it in sent] == [int, LimitExceeded, OutcomeUnknown, int]
    assert [it.value for it in stored(broker.bootstrap_servers, topic)] == [b"first", b"last"]


@pytest.mark.broker
def test_a_record_gets_the_brokers_time_if_the_topic_sets_it(broker, new_topic, monkeypatch):
    topic = new_topic(partitions=1, message_timestamp_type="LogAppendTime")
    with connected(broker.bootstrap_servers) as producer:
        with monkeypatch.context() as patch:
            patch.setattr(idempotent, "time", type("Wrong", (), {"time": lambda: 1.0, "monotonic": time.monotonic}))
            record = send(producer, topic)
        flush(producer)

    assert record.outcomes == [it.timestamp_ms for it in stored(broker.bootstrap_servers, topic)] != [1_000]


def test_a_missing_topic_is_named(monkeypatch):
    monkeypatch.setattr(idempotent, "_METADATA_S", 0.05)
    with cluster(1) as brokers, connected(brokers.bootstrap_servers) as producer:
        with pytest.raises(BrokerUnavailable, match="not published to missing"):
            send(producer, "missing")
        record = send(producer, TOPIC)
        flush(producer)
    assert record.kind is int


def test_a_partition_without_a_leader_delays_no_other():
    with cluster(2) as brokers, connected(brokers.bootstrap_servers) as producer:
        brokers.leaders[TOPIC, 1] = -1
        late = send(producer, TOPIC, key=KEYS[1])
        for key in (KEYS[0], *[None] * 10):
            record = send(producer, TOPIC, key=key)
            assert producer.exchange() is not None
            assert record.kind is int
        assert not late.outcomes

        brokers.elect((TOPIC, 1), 1)
        flush(producer)
        assert (late.kind, brokers.ends[TOPIC, 1]) == (int, 1)


def test_records_follow_the_leader_after_a_kill():
    with cluster(2) as brokers, connected(brokers.bootstrap_servers) as producer:
        send(producer, TOPIC)
        flush(producer)
        brokers.kill(0)
        record = send(producer, TOPIC)
        assert producer.exchange() is not None

        brokers.elect(SOURCE, 1)
        flush(producer)
        assert (record.kind, brokers.ends[SOURCE]) == (int, 2)


@pytest.mark.parametrize(
    ("code", "kind", "ids"),
    [
        (NOT_LEADER, int, 1),
        (UNKNOWN_PRODUCER_ID, int, 2),
        (OUT_OF_ORDER_SEQUENCE, OutcomeUnknown, 2),
        (NOT_AUTHORIZED, OutcomeUnknown, 2),
    ],
)
def test_the_producer_goes_on_after_an_error_and_renews_a_doubtful_id(code, kind, ids):
    with cluster(1) as brokers, connected(brokers.bootstrap_servers) as producer:
        brokers.errors[SOURCE] = code
        first = send(producer, TOPIC)
        producer.exchange()
        brokers.errors.clear()
        second = send(producer, TOPIC)
        flush(producer)

        assert (first.kind, second.kind) == (kind, int)
        assert brokers.ends[SOURCE] == 1 + (kind is int)
        assert brokers.asked.count((0, INIT_PRODUCER_ID)) == ids


def test_cancelling_ends_the_wait_for_a_silent_broker_and_closing_settles_the_rest():
    cancelled = threading.Event()
    with cluster(1) as brokers, closing(IdempotentProducer(brokers.bootstrap_servers, {}, cancelled)) as producer:
        brokers.delays_s[PRODUCE] = 600
        record = send(producer, TOPIC)
        thread = threading.Thread(target=producer.exchange)
        thread.start()
        wait_until(lambda: (0, PRODUCE) in brokers.asked, "the batch is sent")
        cancelled.set()
        thread.join(20)
        assert not thread.is_alive()
    assert record.kind is OutcomeUnknown

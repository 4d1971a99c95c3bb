"""Acknowledged cuts are stored in order on a real broker, even if the broker stalls."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from fakes.brokers import INIT_PRODUCER_ID, PRODUCE
from fakes.round_trips import SOURCE, TOPIC, cluster
from harness.frozen_broker import frozen
from harness.secure_broker import PASSWORD, USER, SecureBroker
from kafka import TopicPartition
from waiting import wait_until

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.connection.broker import BrokerConnection
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.log.reader import LogReader
from totalorder.kafka.log.shared import SharedLog, Stopped
from totalorder.kafka.log.writer import OWN_MAX_BYTES, LogWriter, write
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.wire.cuts import Cut, CutEncoder, CutsAssembler
from totalorder.sequencer.wire.limits import MAX_ROW_BYTES
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import WireRecord

pytestmark = pytest.mark.broker
A = Source("a", "id-a", 0)


def cut(number: int) -> Cut:
    return Cut.of(domain="d", incarnation=1, cut=number, sources=(A,), begins=[number - 1], ends=[number], looks=[])


def send(writer: LogWriter, record: WireRecord) -> None:
    writer.send(record.value, record.headers)


def there(broker: LocalBroker, topic: str) -> list[int]:
    """The numbers of the cuts on the topic."""
    place, assembler = TopicPartition(topic, 0), CutsAssembler(domain="d")
    found: list[int] = []
    with kafka_clients.consumer(broker.bootstrap_servers) as consumer:
        consumer.assign([place])
        consumer.seek_to_beginning(place)
        end = consumer.end_offsets([place])[place]
        deadline = time.monotonic() + 30
        while consumer.position(place) < end:
            assert time.monotonic() < deadline
            for records in consumer.poll(timeout_ms=500).values():
                for record in records:
                    found += [one.cut for one in assembler.add(record.value, dict(record.headers))]
    return found


@pytest.fixture
def publisher(broker: LocalBroker, new_topic: Callable[..., str]) -> Iterator[LogWriter]:
    made = LogWriter(broker.bootstrap_servers, {"client.id": "it", "linger.ms": "500"}, new_topic("d.cuts"))
    yield made
    made.close()


def test_acknowledged_cuts_are_in_the_log_in_order(broker: LocalBroker, publisher: LogWriter) -> None:
    encoder = CutEncoder(key_every=3)
    publisher.await_acknowledged(0)
    for number in range(1, 11):
        send(publisher, encoder.encode(cut(number)))
        if number % 2:
            publisher.await_acknowledged(30)
    publisher.await_acknowledged(30)
    assert there(broker, publisher._topic) == list(range(1, 11))


def test_the_largest_record_is_taken(broker: LocalBroker, new_topic: Callable[..., str]) -> None:
    topic = new_topic("large.cuts", max_message_bytes=str(16 << 20))
    publisher = LogWriter(broker.bootstrap_servers, {}, topic)
    publisher.send(np.random.default_rng(1).bytes(MAX_ROW_BYTES))
    publisher.await_acknowledged(30)
    publisher.close()


def test_wait_for_a_frozen_broker_times_out_and_can_be_repeated(broker: LocalBroker, publisher: LogWriter) -> None:
    send(publisher, CutEncoder().encode(cut(1)))
    publisher.await_acknowledged(30)
    with frozen(broker):
        send(publisher, CutEncoder().encode(cut(2)))
        with pytest.raises(BrokerUnavailable, match=r"did not acknowledge a record of d\.cuts.* within 0\.3 s"):
            publisher.await_acknowledged(0.3)
    publisher.await_acknowledged(60)
    assert there(broker, publisher._topic) == [1, 2]


def test_an_absent_broker_is_named() -> None:
    publisher = LogWriter("127.0.0.1:1", {}, "d.cuts")
    send(publisher, CutEncoder().encode(cut(1)))
    with pytest.raises(BrokerUnavailable, match=r"last client error: .*127\.0\.0\.1:1"):
        publisher.await_acknowledged(2)
    publisher.close()


def test_refused_record_blocks_later_records(broker: LocalBroker, new_topic: Callable[..., str]) -> None:
    publisher = LogWriter(broker.bootstrap_servers, {}, new_topic("small.cuts", max_message_bytes="1000"))
    publisher.send(np.random.default_rng(1).bytes(10_000))
    with pytest.raises(Error, match=r"could not be written to small\.cuts.*Raise the topic's max\.message\.bytes"):
        publisher.await_acknowledged(30)
    with pytest.raises(Error, match=r"could not be written to small\.cuts"):
        send(publisher, CutEncoder().encode(cut(1)))
    publisher.close()


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureBroker]:
    with SecureBroker(data_dir=tmp_path_factory.mktemp("secure")) as running:
        yield running


@pytest.mark.long
def test_login_and_tls_as_the_java_client_names_them(secure: SecureBroker, tmp_path: Path) -> None:
    with kafka_clients.admin(secure.bootstrap_servers) as admin:
        admin.create_topics({"d.cuts": {"num_partitions": 1}})
        admin.wait_for_topics(["d.cuts"])
    kafka = {
        "security.protocol": "SASL_SSL",
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": str(secure.certificate),
        "sasl.mechanism": "PLAIN",
        "sasl.plain.username": USER,
        "sasl.plain.password": PASSWORD,
    }
    publisher = LogWriter(secure.both, kafka, "d.cuts")
    send(publisher, CutEncoder().encode(cut(1)))
    publisher.await_acknowledged(30)
    publisher.close()
    wrong = LogWriter(secure.both, kafka | {"sasl.plain.password": "wrong"}, "d.cuts")
    send(wrong, CutEncoder().encode(cut(2)))
    with pytest.raises(SettingsError, match="refused the login"):
        wrong.await_acknowledged(30)
    wrong.close()
    assert there(secure, "d.cuts") == [1]


def test_invalid_setting_value_is_reported() -> None:
    """The source's process creates the producer first, so without this error the job would end with a traceback."""
    with pytest.raises(SettingsError, match=r"fetch\.min\.bytes.* is not a whole number"):
        LogWriter("127.0.0.1:1", {"fetch.min.bytes": "many"}, "d.cuts")


def test_an_unknown_setting_is_named() -> None:
    with pytest.raises(SettingsError, match=r"Unknown Kafka client setting: kafka\.lingr\.ms"):
        LogWriter("127.0.0.1:1", {"lingr.ms": "1"}, "d.cuts")


def stored(broker, topic):
    with LogReader(broker.bootstrap_servers, {}, 30) as reader:
        return list(reader.records(reader.held({topic: 1})))


def test_a_batch_whose_response_is_lost_is_stored_once(broker, publisher, monkeypatch):
    assert publisher.append([b"first"], 30) == 1
    receive, losses = BrokerConnection.receive_view, [publisher._link.wire]

    def lossy(wire):
        if (answer := receive(wire)) is not None and wire in losses:
            raise losses.pop().lost("the response was lost")
        return answer

    monkeypatch.setattr(BrokerConnection, "receive_view", lossy)
    assert publisher.append([b"second", b"third"], 30) == 3
    assert not losses
    assert [record.value for record in stored(broker, publisher._topic)] == [b"first", b"second", b"third"]


def test_records_keep_their_keys_headers_and_order_across_batches(broker, publisher):
    sent = [(b"%d" % n if n % 2 else None, b"%d" % n * 1000, (("n", b"%d" % n),) * (n % 3)) for n in range(600)]
    for key, value, headers in sent:
        publisher.send(value, headers, key)
    publisher.await_acknowledged(30)
    assert [(one.key, one.value, one.headers) for one in stored(broker, publisher._topic)] == sent


def test_batches_are_split_to_fit_the_topic(broker, new_topic):
    topic, values = new_topic("small", max_message_bytes="1000"), [b"%0100d" % number for number in range(50)]
    with closing(LogWriter(broker.bootstrap_servers, {}, topic)) as writer:
        assert writer.append(values, 30) == 50
        with pytest.raises(Error, match="MessageSizeTooLarge"):
            writer.append([b"fits", bytes(1000), b"later"], 30)
    assert [record.value for record in stored(broker, topic)] == [*values, b"fits"]


def test_the_driver_applies_the_users_compression(broker, new_topic):
    topic, kafka = new_topic("packed", max_message_bytes="1000"), {"compression.type": "gzip"}
    settings = SimpleNamespace(bootstrap_servers=broker.bootstrap_servers, kafka=kafka, broker_timeout_s=30)
    assert write(settings, topic, bytes(10_000)) == 0


def test_an_oversized_record_is_not_sent(publisher):
    with pytest.raises(Error, match="the limit is 16,777,216"):
        publisher.send(bytes(OWN_MAX_BYTES))


def test_a_missing_topic_is_named_and_not_created(broker, unique_name):
    with closing(LogWriter(broker.bootstrap_servers, {}, unique_name("absent"))) as writer:
        writer.send(b"value")
        wait_until(lambda: "is missing or has no leader" in timeout_of(writer), "the metadata has arrived")


def timeout_of(writer):
    with pytest.raises(BrokerUnavailable) as caught:
        writer.await_acknowledged(0.05)
    return caught.value.what


@pytest.mark.parametrize(("code", "name", "ids"), [(19, "NotEnoughReplicas", 1), (59, "UnknownProducerId", 2)])
def test_a_transient_error_is_named_and_retried(code, name, ids):
    with cluster(1) as brokers, closing(LogWriter(brokers.bootstrap_servers, {}, TOPIC)) as writer:
        brokers.errors[SOURCE] = code
        writer.send(b"value")
        wait_until(lambda: name in timeout_of(writer), "the broker has returned the error")
        brokers.errors.clear()
        writer.await_acknowledged(30)
        assert brokers.ends[SOURCE] == 1
        assert min(2, brokers.asked.count((0, INIT_PRODUCER_ID))) == ids


@pytest.mark.parametrize(("code", "words"), [(29, "Write on one that it writes"), (45, "OutOfOrderSequence")])
def test_a_permanent_error_is_explained(code, words):
    with cluster(1) as brokers, closing(LogWriter(brokers.bootstrap_servers, {}, TOPIC)) as writer:
        brokers.errors[SOURCE] = code
        with pytest.raises(Error, match=f"could not be written to {TOPIC}.*{words}"):
            writer.append([b"value"], 30)


def test_a_stop_request_ends_the_wait_for_a_silent_broker():
    def is_stopping():
        return (0, PRODUCE) in brokers.asked

    with cluster(1) as brokers:
        brokers.delays_s[PRODUCE] = 600
        log = SharedLog(brokers.bootstrap_servers, {}, TOPIC, timeout_s=600, is_stopping=is_stopping)
        with closing(log):
            with pytest.raises(Stopped):
                log.append([b"value"])
            with pytest.raises(Stopped):
                list(log.read(0, 5))

"""Reads ranges of an internal topic on a real broker while its oldest records are deleted."""

import math
import time
from collections.abc import Callable, Iterator

import pytest
from fakes.round_trips import SOURCE, cluster
from kafka import KafkaProducer, TopicPartition
from waiting import wait_until

from totalorder.errors import BrokerUnavailable, EventsLost
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.log.errors import ReadDenied
from totalorder.kafka.log.reader import LogReader
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.local.broker import LocalBroker

pytestmark = pytest.mark.broker
COUNT = 10


@pytest.fixture
def source(broker: LocalBroker, new_topic: Callable[..., str]) -> TopicPartition:
    """A partition with ten records."""
    topic = new_topic("trimmed")
    producer: KafkaProducer
    with kafka_clients.producer(broker.bootstrap_servers) as producer:
        for number in range(COUNT):
            producer.send(topic, value=b"%d" % number, partition=0)
        producer.flush()
    return TopicPartition(topic, 0)


@pytest.fixture
def reader(broker: LocalBroker) -> Iterator[LogReader]:
    with LogReader(broker.bootstrap_servers, {}, 30) as reader:
        yield reader


def offsets(reader: LogReader, source: TopicPartition, *, trimmed: bool = False) -> list[int]:
    """Reads the range of all ten records and returns their offsets."""
    return [one.offset for one in reader.records({source: (0, COUNT)}, trimmed=trimmed)]


@pytest.mark.parametrize("begin", [4, COUNT])
def test_records_deleted_before_the_read_are_skipped_if_allowed(kafka_admin, reader, source, begin):
    kafka_admin.delete_records({source: begin})
    assert offsets(reader, source, trimmed=True) == list(range(begin, COUNT))


def test_records_deleted_before_the_read_are_an_error_if_all_are_required(kafka_admin, reader, source):
    kafka_admin.delete_records({source: 4})
    with pytest.raises(EventsLost, match="no longer has offset 0"):
        offsets(reader, source)


def test_a_log_that_is_too_short_is_not_read_again_from_its_start(reader, source):
    with pytest.raises(BrokerUnavailable, match="no longer has offset 20"):
        list(reader.records({source: (20, 30)}, trimmed=True))


def test_offsets_of_a_topic_that_is_not_in_the_cached_metadata(reader, source, new_topic):
    assert offsets(reader, source) == list(range(COUNT))
    other = new_topic("unseen")
    assert reader.held({source.topic: 1, other: 1}) == {source: (0, COUNT), (other, 0): (0, 0)}


def test_offsets_of_a_missing_partition_time_out(reader, source):
    with pytest.raises(BrokerUnavailable, match="no partition 1"):
        reader.held({source.topic: 2})


def test_a_read_ends_an_unfinished_one_and_stops_at_its_own_end(reader, source):
    assert next(reader.records({source: (5, COUNT)})).value == b"5"
    assert [one.value for one in reader.records({source: (1, 3)})] == [b"1", b"2"]
    wait_until(lambda: [one.offset for one in reader.follow(NamedPartition(*source), 8)] == [8, 9], "the rest is read")


def test_a_read_ends_early_if_only_partitions_that_are_ahead_are_left(reader, source):
    ranges = {source: (0, COUNT), NamedPartition(source.topic, 1): (0, 1)}
    assert len(list(reader.records(ranges, is_ahead=lambda at: at.partition == 1))) == COUNT


def test_a_topic_that_is_deleted_while_it_is_followed_is_reported(monkeypatch):
    monkeypatch.setattr("totalorder.kafka.log.reader.CERTAIN_S", 0.1)
    with cluster(1) as brokers, LogReader(brokers.bootstrap_servers, {}, 30) as reader:
        brokers.add(SOURCE, b"value")
        wait_until(lambda: reader.follow(NamedPartition(*SOURCE), 0), "the record arrives")
        brokers.ids, brokers.leaders = {}, {}
        with pytest.raises(EventsLost):
            wait_until(lambda: reader.follow(NamedPartition(*SOURCE), 1), "the deletion is noticed")


@pytest.mark.parametrize(
    ("code", "error", "words"), [(0, BrokerUnavailable, "before offset 1"), (29, ReadDenied, "Read")]
)
def test_a_range_that_cannot_be_read_is_reported(code, error, words):
    with cluster(1) as brokers, LogReader(brokers.bootstrap_servers, {}, 30 if code else 0.2) as reader:
        brokers.errors[SOURCE] = code
        with pytest.raises(error, match=words):
            list(reader.records({SOURCE: (0, 1)}))


def test_first_times_distinguish_records_from_aborted_and_unread_ones(broker, new_topic, reader):
    at = NamedPartition(new_topic("times"), 0)
    with kafka_clients.producer(broker.bootstrap_servers, transactional_id=at.topic) as producer:
        producer.init_transactions()
        producer.begin_transaction()
        producer.send(at.topic, value=b"aborted", partition=0, timestamp_ms=(time_ms := int(time.time() * 1000))).get(
            30
        )
        assert reader.first_times({at: (0, 1)}, time.monotonic() + 0.3) == {}
        with LogReader(broker.bootstrap_servers, {}, 30, is_committed=False) as uncommitted:
            assert uncommitted.first_times({at: (0, 1)}, math.inf) == {at: time_ms}
        producer.abort_transaction()
    assert reader.first_times({at: (0, 2)}, math.inf) == {at: None}
    assert reader.first_times({at: (5, 6)}, math.inf) == {}

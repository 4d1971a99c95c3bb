"""Reads ranges of an internal topic on a real broker while its oldest records are deleted."""

from collections.abc import Callable, Iterator

import pytest
from kafka import KafkaAdminClient, KafkaConsumer, KafkaProducer, TopicPartition
from kafka.errors import KafkaTimeoutError, OffsetOutOfRangeError

from totalorder.kafka.kafka_python import clients as kafka_clients, ranges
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
def consumer(broker: LocalBroker) -> Iterator[KafkaConsumer]:
    """A consumer that never resets offsets."""
    with kafka_clients.consumer(broker.bootstrap_servers, auto_offset_reset="none") as consumer:
        yield consumer


def offsets(consumer: KafkaConsumer, source: TopicPartition, *, trimmed: bool) -> list[int]:
    """Reads the range of all ten records and returns their offsets."""
    return [one.offset for one in ranges.records(consumer, {source: (0, COUNT)}, 30, trimmed=trimmed)]


@pytest.mark.parametrize("begin", [4, COUNT])
def test_records_deleted_before_the_read_are_skipped_if_allowed(
    kafka_admin: KafkaAdminClient, consumer: KafkaConsumer, source: TopicPartition, begin: int
) -> None:
    kafka_admin.delete_records({source: begin})
    assert offsets(consumer, source, trimmed=True) == list(range(begin, COUNT))


def test_records_deleted_before_the_read_are_an_error_if_all_are_required(
    kafka_admin: KafkaAdminClient, consumer: KafkaConsumer, source: TopicPartition
) -> None:
    kafka_admin.delete_records({source: 4})
    with pytest.raises(OffsetOutOfRangeError):
        offsets(consumer, source, trimmed=False)


@pytest.mark.parametrize(("lookup", "offset"), [("beginning_offsets", 0), ("end_offsets", COUNT)])
def test_offsets_of_a_topic_that_is_not_in_the_cached_metadata(consumer, source, new_topic, lookup, offset):
    assert offsets(consumer, source, trimmed=False) == list(range(COUNT))
    other = TopicPartition(new_topic("unseen"), 0)
    assert getattr(consumer, lookup)([source, other]) == {source: offset, other: 0}


def test_offsets_of_a_missing_partition_time_out(consumer, source):
    assert offsets(consumer, source, trimmed=False) == list(range(COUNT))
    with pytest.raises(KafkaTimeoutError):
        consumer.end_offsets([source, TopicPartition(source.topic, 7)], timeout_ms=1000)

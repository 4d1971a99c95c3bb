"""Tests changes to a log, or to its readers, between any two steps of the source."""

from collections.abc import Callable, Iterator
from typing import Any
from uuid import UUID

import pytest
from builders.event_topics import World, chunks, plan_of, reader_of, rows_of, whole
from confluent_kafka import Producer
from harness.source_driver import Driver
from kafka import KafkaAdminClient
from waiting import wait_until

from totalorder.errors import StateError
from totalorder.jobs.reading.reader import RangeReader
from totalorder.local.broker import LocalBroker

pytestmark = pytest.mark.broker
NewTopic = Callable[..., str]


@pytest.fixture
def reader(broker: LocalBroker) -> Iterator[RangeReader]:
    with reader_of(broker.bootstrap_servers) as made:
        yield made


def test_prefetched_records_keep_their_topic_names(
    reader: RangeReader, broker: LocalBroker, new_topic: NewTopic
) -> None:
    """Each plan numbers the names afresh."""
    topic, count, step = new_topic("keys"), 6_000, 500
    producer: Any = Producer({"bootstrap.servers": broker.bootstrap_servers})
    for at in range(count):
        producer.produce(topic, b"v", key=b"name-%d" % (at % 700), partition=0)
    assert producer.flush(60) == 0
    for begin in range(0, count, step):
        plan = plan_of(broker.bootstrap_servers, [whole(topic, 0, begin, begin + step)], topic_by="key")
        named = [(row.offset, row.name) for row in rows_of(chunks(plan, reader))]
        assert named == [(at, f"name-{at % 700}") for at in range(begin, begin + step)]


def test_a_range_is_read_again_from_before_what_was_read_ahead(
    reader: RangeReader, broker: LocalBroker, new_topic: NewTopic
) -> None:
    topic, count = new_topic("again"), 30_000
    producer: Any = Producer({"bootstrap.servers": broker.bootstrap_servers})
    for at in range(count):
        producer.produce(topic, b"%d" % at, partition=0)
    assert producer.flush(60) == 0
    for begin, end in [(0, 20_000), (0, 20_000), (20_000, 25_000), (10, 20_000), (0, 100), (100, 200), (5, 30_000)] * 3:
        plan = plan_of(broker.bootstrap_servers, [whole(topic, 0, begin, end)])
        assert [row.offset for row in rows_of(chunks(plan, reader))] == list(range(begin, end))


def test_recreated_topic_is_detected_although_all_its_records_are_aborted(
    reader: RangeReader, broker: LocalBroker, new_topic: NewTopic, kafka_admin: KafkaAdminClient
) -> None:
    """The read then returns no records, and the old topic's records in that range would be silently missing."""
    topic, world = new_topic("aborted"), World(broker.bootstrap_servers)
    world.write("none", [((topic, 0), b"v", 1)] * 9, outcome="abort")
    plan = plan_of(broker.bootstrap_servers, [whole(topic, 0, 0, 9, topic_id=str(UUID(int=1)))])
    with pytest.raises(StateError, match=f"Topic was deleted and recreated .*: {topic}"):
        chunks(plan, reader)


def test_a_topic_that_is_deleted_while_a_backlog_is_divided(
    drive: Callable[..., Driver], new_topic: NewTopic, kafka_admin: KafkaAdminClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = new_topic("divided")
    driver = drive([topic], on_topic_deleted="stop")
    World(driver.settings.bootstrap_servers).write("none", [((topic, 0), b"v", at) for at in range(500)])
    cutter = driver.cutter()
    begin, awaited = cutter.beginning(), cutter._awaited

    def deleting(*given: Any) -> Any:
        waiting = awaited(*given)
        kafka_admin.delete_topics([topic])
        wait_until(lambda: topic not in kafka_admin.list_topics(), "the topic is deleted")
        return waiting

    monkeypatch.setattr(cutter, "_awaited", deleting)
    with pytest.raises(StateError, match=f"Topic was deleted while the job was running: {topic}"):
        cutter.end_after(begin, 3, 30.0)

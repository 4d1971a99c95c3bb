"""Tests the topic id checks and the errors of both readers while the requested records do not arrive."""

import time
from collections.abc import Callable, Iterator

import pytest
from builders.event_topics import World, chunks, plan_of, rows_of, whole
from kafka import KafkaAdminClient
from waiting import wait_until

from totalorder.errors import BrokerUnavailable, StateError
from totalorder.jobs.reading import pool
from totalorder.jobs.reading.fallback import PythonRangeReader
from totalorder.jobs.reading.native import NativeRangeReader
from totalorder.jobs.reading.ranges import ReadPlan
from totalorder.jobs.reading.records import Names, RangeReader
from totalorder.jobs.reading.topic_ids import present_ids
from totalorder.local.broker import LocalBroker

pytestmark = pytest.mark.broker
NewTopic = Callable[..., str]
LONG_S = 1_000.0
"""A timeout longer than any test, so that it can never be the reason why a read ends."""


@pytest.fixture(params=[PythonRangeReader, NativeRangeReader])
def reader(request: pytest.FixtureRequest, broker: LocalBroker) -> Iterator[RangeReader]:
    made = request.param(pool.client_settings(broker.bootstrap_servers, {}))
    yield made
    made.close()


@pytest.fixture
def world(broker: LocalBroker) -> World:
    return World(broker.bootstrap_servers)


def ids_of(admin: KafkaAdminClient, topic: str) -> str:
    return str(admin.describe_topics([topic])[0]["topic_id"])


@pytest.mark.parametrize("again", [False, True])
def test_topic_deleted_during_a_read_is_reported_before_the_timeout(
    world: World, reader: RangeReader, new_topic: NewTopic, kafka_admin: KafkaAdminClient, again: bool
) -> None:
    """A recreated topic is empty, so the broker reports the planned offsets as out of range."""
    topic, other = new_topic("gone"), new_topic("beside")
    world.write("none", [((topic, 0), b"v", 1)] * 3)
    topic_id = ids_of(kafka_admin, topic)
    ranges = [whole(topic, 0, 0, 4, topic_id=topic_id), whole(other, 0, 0, 1, topic_id=ids_of(kafka_admin, other))]
    plan = plan_of(world.servers, ranges, silence_s=LONG_S)
    asked = 0

    def deleting(plan: ReadPlan) -> dict[str, str | None]:
        nonlocal asked
        asked += 1
        if asked == 1:  # The reader has all existing records and waits for one more per partition.
            kafka_admin.delete_topics([topic])
            if again:
                kafka_admin.create_topics({topic: {"num_partitions": 1}})
        return dict(present_ids(plan))

    did = "deleted and recreated" if again else "deleted"
    with pytest.raises(
        StateError, match=f"Topic was {did} before all of its records were stamped: {topic} .planned id"
    ):
        chunks(plan, reader, deleting)
    kept = plan_of(world.servers, [whole(other, 0, 0, 0, topic_id=ranges[1].topic_id)], silence_s=LONG_S)
    assert chunks(kept, reader, present_ids) == []


def test_topic_missing_from_one_response_is_checked_again(
    world: World, reader: RangeReader, new_topic: NewTopic
) -> None:
    """A lagging broker that does not know the topic alternates with one that does. Then the record arrives."""
    topic = new_topic("lags")
    plan = plan_of(world.servers, [whole(topic, 0, 0, 1)], silence_s=LONG_S)
    asked = 0

    def by_turns(_: ReadPlan) -> dict[str, str | None]:
        nonlocal asked
        asked += 1
        if asked == 3:
            world.write("none", [((topic, 0), b"v", 1)])
        return {topic: "id" if asked % 2 == 0 or asked > 3 else None}

    assert rows_of(chunks(plan, reader, by_turns)) == world.expected(plan)
    assert asked == 4


def test_unresponsive_brokers_are_tolerated_until_the_read_timeout(
    world: World, reader: RangeReader, new_topic: NewTopic
) -> None:
    topic = new_topic("away")
    plan = plan_of(world.servers, [whole(topic, 0, 0, 1)], silence_s=2.0)
    asked = 0

    def away(_: ReadPlan) -> dict[str, str | None]:
        nonlocal asked
        asked += 1
        raise BrokerUnavailable("no answer")

    with pytest.raises(BrokerUnavailable, match=rf"sent no records for 2 s\. Still missing: {topic}\[0\] 0 to 1"):
        chunks(plan, reader, away)
    assert 1 <= asked <= 4


@pytest.mark.parametrize(("count", "silence_s"), [(1, 0.7), (5, 1.5)])
def test_records_that_arrive_during_a_topic_check_are_read(
    world: World, reader: RangeReader, new_topic: NewTopic, count: int, silence_s: float
) -> None:
    """This holds even if one check, or several successful ones together, took longer than the read timeout."""
    topic, began_s = new_topic("late"), time.monotonic()
    plan = plan_of(world.servers, [whole(topic, 0, 0, count)], silence_s=silence_s)

    def writing(plan: ReadPlan) -> dict[str, str | None]:
        if len(world.records.get((topic, 0), ())) < count:
            world.write("none", [((topic, 0), b"v", 1)])
            if count == 1:
                wait_until(lambda: time.monotonic() > began_s + 3 * silence_s, "longer than the timeout")
        return {part.topic: part.topic_id for part in plan.ranges}

    assert rows_of(chunks(plan, reader, writing)) == world.expected(plan)


def test_the_end_of_a_partition_is_not_taken_for_a_record(
    world: World, reader: RangeReader, new_topic: NewTopic
) -> None:
    """The last record is not visible at first, as on a new leader. Before 2.13.2, librdkafka's position passed it."""
    topic = new_topic("late")
    world.write("none", [((topic, 0), b"v", 1)] * 3)
    plan = plan_of(world.servers, [whole(topic, 0, 0, 4)], silence_s=LONG_S)
    offsets: list[int] = []
    late = [((topic, 0), b"v", 2)]

    def write_last() -> None:
        if offsets and late:
            world.write("none", [late.pop()])

    for _, records in reader.read(plan, Names(), write_last):
        offsets += records.offset.tolist()
    assert offsets == [0, 1, 2, 3]

"""On a real broker, a record that is dated ahead does not disorder the history after it."""

import time

import numpy as np
import pytest
from confluent_kafka import Producer
from structlog.testing import capture_logs
from waiting import wait_until

from totalorder.jobs.reading import task
from totalorder.streaming.source.sampling import division

pytestmark = pytest.mark.broker
ROUNDS, LIMIT = 2_000, 1_000


def stamped(source, begin, count):
    """Plans batches until they have `count` events. Returns their end, and the topics and timestamps in total order."""
    events = []

    def has_all():
        nonlocal begin
        end = source.end_after(begin, LIMIT, 0.1)
        for chunk in filter(None, map(task.read_sorted, source.plans(begin, end))):
            topics = np.array([at.topic for at in chunk.sources])[chunk.source]
            events.extend(zip(topics.tolist(), chunk.timestamp_ms.tolist(), strict=True))
        begin = end
        return len(events) >= count

    wait_until(has_all, "the batches")
    return begin, events


@pytest.mark.parametrize("divider", ["sampler", "planner"])
@pytest.mark.parametrize("wrong", ["stamped", "stamped, and its time has passed", "on a first day"])
def test_history_after_a_record_that_is_dated_ahead_is_in_timestamp_order(
    broker, drive, new_topic, monkeypatch, wrong, divider
):
    monkeypatch.setattr(division, "TIMEOUT_S", 120.0)
    if divider == "planner":
        monkeypatch.setattr(division, "split_points", lambda *_, **__: ())
    topics = [new_topic(name) for name in "abc"]
    driver, producer = drive(topics), Producer({"bootstrap.servers": broker.bootstrap_servers})
    now_ms = int(time.time() * 1000)
    wrong_ms = now_ms - 1_000 if "passed" in wrong else now_ms + 1_800_000
    producer.produce(topics[0], b"wrong", timestamp=wrong_ms)
    assert not producer.flush(30)

    source = driver.cutter()
    begin = source.beginning()
    if wrong != "on a first day":
        begin, _ = stamped(source, begin, 1)
    source.close()

    history = [(topics[number % 3], now_ms - 600_000 + number) for number in range(3 * ROUNDS)]
    for topic, time_ms in history:
        producer.produce(topic, b"v", timestamp=time_ms)
    assert not producer.flush(30)

    with capture_logs() as logs:
        _, events = stamped(driver.cutter(), begin, len(history) + (wrong == "on a first day"))
    assert not [line for line in logs if line["event"] == "large offset sample not divided"]
    in_order = [event for event in events if event[1] != wrong_ms] == history
    assert in_order, "history is not in the order of time"


def test_a_late_partition_is_reported_although_its_first_record_is_dated_ahead(broker, drive, new_topic):
    driver, servers = drive([topic := new_topic("late")]), {"bootstrap.servers": broker.bootstrap_servers}
    source = driver.cutter()
    source.end_after(source.beginning(), LIMIT, 0.0)
    wait_until(lambda: source._feed.writer.layout is not None, "the slice log")
    source.close()

    driver.admin.create_partitions({topic: 2})
    wait_until(lambda: len(driver.admin.describe_topics([topic])[0]["partitions"]) == 2, "the partition exists")
    producer = Producer(servers)
    for time_ms in (int(time.time() * 1000) + 1_800_000, 1):
        producer.produce(topic, b"v", partition=1, timestamp=time_ms)
    assert not producer.flush(30)

    source = driver.cutter()
    with capture_logs() as logs:
        source.end_after(source.beginning(), LIMIT, 0.0)
    assert [line["partitions"] for line in logs if line["event"] == "partitions joined late"] == [f"{topic}[1]"]

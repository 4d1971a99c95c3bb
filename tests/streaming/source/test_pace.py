"""When batches start with `trigger_ms = "auto"`: the policy, and the source that applies it."""

import pytest
from waiting import wait_until

from totalorder.kafka.kafka_python import clients
from totalorder.streaming.source import pace
from totalorder.streaming.source.pace import Pace, Unstamped


def test_an_interval_starts_only_when_a_batch_has_caught_up():
    policy = Pace()

    def delay_s(now_s):
        return policy.delay_s(now_s, Unstamped(offsets=9, requests=0), full_at=10, is_awaited=False)

    assert delay_s(0) == 0
    policy.note_batch(100, has_caught_up=True)
    assert [delay_s(now_s) for now_s in (100, 102, 103, 200)] == [3, 1, 0, 0]
    policy.note_batch(101, has_caught_up=False)
    assert delay_s(101) == 0


@pytest.mark.broker
def test_the_source_holds_a_batch_back_until_there_is_a_reason(drive, new_topic, broker, monkeypatch):
    monkeypatch.setattr(pace, "INTERVAL_S", 3_600)
    driver = drive([topic := new_topic()], trigger_ms="auto")
    driver.handover.give_awaited(is_awaited=False)
    source = driver.cutter()
    ends = [source.end_after(source.beginning(), 4, 0)]

    def reached_after(*topics):
        """Writes a slice for each topic. Returns the control and event offsets after one trigger."""
        for name in topics:
            total = sum(source._feed.writer.ends().values())
            producer.send(name, b"v").get(30)
            wait_until(lambda total=total: sum(source._feed.writer.ends().values()) > total, "the slice")
        ends.append(source.end_after(ends[-1], 4, 0.05))
        return ends[-1].flat.tolist()

    with clients.producer(broker.bootstrap_servers) as producer:
        assert reached_after(topic) == [0, 1], "the first batch"
        assert reached_after(topic) == [0, 1]
        assert reached_after(driver.settings.own_topics.control) == [1, 2], "a request"
        assert reached_after(topic, topic, topic) == [1, 2]
        assert reached_after(topic, topic) == [1, 6], "a full batch"
        assert reached_after() == [1, 7], "the rest of it"

        assert reached_after(topic, topic, topic) == [1, 7]
        driver.handover.give_awaited(is_awaited=True)
        monkeypatch.setattr("totalorder.streaming.source.slice_queue.MAX_SAMPLES", 2)
        assert reached_after() == [1, 9], "a subscriber by stamps"
        driver.handover.give_awaited(is_awaited=False)
        assert reached_after() == [1, 10], "the slices beyond a full queue"
        assert reached_after(topic) == [1, 10]

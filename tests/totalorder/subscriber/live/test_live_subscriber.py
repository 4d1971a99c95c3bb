"""Subscriber(live=True) on in-memory Kafka. Most tests stop the job, so that only live delivery can bring an event."""

import asyncio
import json

import pytest
from live_delivery.domain import LiveSimulation, drain, values
from sim.receipts import receipts_of

from totalorder.errors import Error, Fenced, SequencerUnavailable, SettingsError, SubscriptionEnded
from totalorder.kafka.transport import Partition
from totalorder.subscriber import LiveEvent, Subscriber
from totalorder.subscriber.api.dead_letter import ParkedEvent


@pytest.fixture
def sim():
    return LiveSimulation()


def test_events_arrive_in_the_stamped_order_while_the_job_is_down(sim):
    subscriber = sim.live()
    sim.running = False
    sim.write("a", "late", time_ms=30)
    sim.write("a", "stuck behind late", time_ms=5)
    sim.write("b", "early", time_ms=10)
    sim.write("c", "unsubscribed", time_ms=1)
    first = drain(subscriber)
    sim.write("b", "next slice", partition=1, time_ms=1)
    events = first + drain(subscriber)
    assert values(events) == ["early", "late", "stuck behind late", "next slice"] == sim.stamped_values()
    assert [event.sequence for event in events] == [1, 2, 3, 4]
    assert (subscriber.metrics().live, subscriber.metrics().unconfirmed) == (4, 4)
    assert drain(subscriber) == []
    assert (subscriber.metrics().delivered, subscriber.metrics().unconfirmed) == (4, 0)


def test_live_event_reports_that_it_has_no_stamp(sim):
    subscriber = sim.live(deserializer=lambda event: json.loads(event.value))
    sim.write("a", "[1]")
    (event,) = drain(subscriber)
    assert isinstance(event, LiveEvent)
    assert (event.payload, event.topic, event.offset, event.is_stamped) == ([1], "a", 0, False)
    assert "entries" not in repr(event)
    for name in ("g", "n", "entries"):
        with pytest.raises(Error, match=f"A live event has no {name}"):
            getattr(event, name)


def test_acknowledgement_is_saved_with_receipts_once_the_stamp_arrives(sim):
    subscriber = sim.live()
    sim.running, before = False, subscriber.position
    for value in "xyz":
        sim.write("a", value)
    events = drain(subscriber)
    subscriber.ack(events[1])
    drain(subscriber)
    assert (subscriber.position, receipts_of(sim.kafka, "s")) == (before, [])
    sim.running = True
    drain(subscriber)
    assert subscriber.position.g == before.g + 2
    assert [(receipt.offset, receipt.n) for receipt in receipts_of(sim.kafka, "s")] == [(0, 1), (1, 2)]
    assert [(event.value, event.tag) for event in drain(sim.subscriber("ab"))] == [(b"z", "redelivered")]


@pytest.mark.parametrize("successor_is_live", [False, True])
def test_unconfirmed_events_are_redelivered_with_a_tag_after_a_crash(sim, successor_is_live):
    subscriber = sim.live()
    sim.running = False
    for number in range(100):
        sim.write("c", "takes a position")
        sim.write("a", str(number))
        event = subscriber.poll(1)
        if not successor_is_live:  # a live one would skip the acknowledged events
            subscriber.ack(event)
    sim.running = True
    live = {"live": True, "live_transport": sim.transport()} if successor_is_live else {}
    successor = sim.subscriber("ab", **live)
    assert [(event.value, event.tag) for event in drain(successor)] == [(b"%d" % n, "redelivered") for n in range(100)]
    for _ in range(1_000):
        sim.write("a", "new")
    assert drain(successor)[-1].tag is None


def test_close_waits_for_the_stamps_so_that_nothing_is_redelivered(sim):
    with sim.live() as subscriber:
        sim.running = False
        sim.write("a", "x")
        drain(subscriber, ack=True)
        sim.running = True
    sim.write("a", "y")
    assert [(event.value, event.tag) for event in drain(sim.subscriber("ab"))] == [(b"y", None)]


def test_close_without_the_job_warns_and_keeps_the_reservation(sim, caplog):
    with sim.live() as subscriber:
        sim.running = False
        sim.write("a", "x")
        drain(subscriber, ack=True)
    assert "closing before the stamps of the last 1 live events" in caplog.text
    sim.running = True
    assert [(event.value, event.tag) for event in drain(sim.subscriber("ab"))] == [(b"x", "redelivered")]


def test_requests_of_others_are_passed_and_a_takeover_is_not(sim):
    subscriber = sim.live(lease_s=3, nonce="unmarked")  # so the successor does not wait for the job first
    sim.running = False
    with pytest.raises(SequencerUnavailable):
        sim.subscriber("a", id="other", start_timeout_s=2)
    assert drain(subscriber) == []  # it renews its lease
    sim.write("a", "before")
    assert values(drain(subscriber)) == ["before"]
    with pytest.raises(SequencerUnavailable):
        sim.subscriber("a", start_timeout_s=0.5)
    sim.write("a", "after")
    assert drain(subscriber) == []
    sim.running = True
    with pytest.raises((Fenced, SubscriptionEnded)):
        drain(subscriber)
    assert subscriber.metrics().delivered == 1


def test_change_of_topics_takes_effect_at_one_point_and_delivery_is_live_again(sim):
    changes = []
    subscriber = sim.live("a", on_change=lambda change: changes.append(change.topics))
    sim.write("a", "a before")
    sim.write("b", "b before")
    sim.tick(0)
    subscriber.subscribe(["b"])
    assert values(drain(subscriber)) == ["a before"]
    sim.running = False
    sim.write("a", "a after")
    sim.write("b", "b after")
    assert values(drain(subscriber)) == ["b after"]
    assert changes == [("b",)]


def test_change_of_topics_needs_the_stamps_of_earlier_deliveries(sim):
    subscriber = sim.live(start_timeout_s=5)
    sim.running, requests = False, sim.kafka.end(Partition("d.control", 0))
    sim.write("a", "x")
    drain(subscriber)
    with pytest.raises(SequencerUnavailable, match="1 live events are not stamped yet"):
        subscriber.subscribe(["c"])
    assert all(b'"renew"' in record.value for record in sim.kafka.logs[Partition("d.control", 0)][requests:])
    sim.write("a", "y")
    assert values(drain(subscriber)) == ["y"]


def test_pattern_takes_a_new_topic_and_delivers_it_live(sim):
    settings = sim.settings("s", None)
    subscriber = Subscriber(pattern="a|n", live=True, live_transport=sim.transport(), **settings)
    sim.kafka.create("n", 1)
    sim.sequencer.event_topics.append("n")
    for _ in range(30):
        sim.write("a", "busy")
        assert subscriber.poll(10).value == b"busy"
        assert subscriber.poll(0.3) is None
    assert subscriber.topics == ("a", "n")
    sim.running = False
    sim.write("n", "new")
    assert values(drain(subscriber)) == ["new"]


def test_backlog_waits_for_its_stamps_and_then_delivery_is_live_again(sim):
    sim.sequencer.backlog_above = 5
    subscriber = sim.live()
    sim.running = False
    for number in range(12):
        sim.write("ab"[number % 2], str(number), time_ms=100 - number)
    assert drain(subscriber) == []
    sim.write("a", "small slice")
    assert drain(subscriber) == []
    events = []
    for _ in range(3):
        sim.sequencer.run(limit=4)
        events += drain(subscriber)
    assert subscriber.metrics().live == 1
    assert values(events) == sim.stamped_values()


def test_delivery_waits_at_the_bound_and_reports_why(sim, caplog):
    subscriber = sim.live(max_unconfirmed=3)
    sim.running = False
    for value in "12345":
        sim.write("a", value)
    assert values(drain(subscriber)) == ["1", "2", "3"]
    assert caplog.text.count("live delivery waits for the job: 3 events") == 1
    sim.running = True
    assert values(drain(subscriber)) == ["4", "5"]


def test_topics_by_key_count_the_timestamps_of_other_topics():
    sim = LiveSimulation(topic_by="key")
    subscriber = sim.live(["x"])
    sim.running = False
    sim.write("a", "raises the partition's time", key=b"y", time_ms=50)
    sim.write("a", "second", key=b"x", time_ms=1)
    sim.write("b", "first", key=b"x", time_ms=20)
    sim.write("b", "no topic", time_ms=20)
    events = drain(subscriber)
    assert values(events) == ["first", "second"] == sim.stamped_values(["x"])
    assert [(event.topic, event.kafka_topic) for event in events] == [("x", "b"), ("x", "a")]


def test_batches_and_filters(sim):
    subscriber = sim.live(where="_topic = 'a'")
    sim.running = False
    for topic, value in ["a1", "b2", "a3", "b4"]:
        sim.write(topic, value, time_ms=int(value))
    batch = subscriber.poll_batch(10, 1)
    assert (batch.value, batch.offset.tolist(), batch.topic) == ([b"1", b"3"], [0, 1], ["a", "a"])
    assert batch.to_arrow().column_names == ["topic", "partition", "offset", "key", "value", "timestamp"]
    assert [values(part) for part in batch.split(1)] == [["1"], ["3"]]
    with pytest.raises(Error, match="A live event has no g"):
        batch.g  # noqa: B018
    subscriber.ack(batch)
    sim.running = True
    subscriber.close()
    assert drain(sim.subscriber("ab")) == []


def test_paused_subscriber_delivers_nothing_and_still_confirms(sim):
    subscriber = sim.live()
    sim.running = False
    sim.write("a", "x")
    drain(subscriber)
    subscriber.pause()
    sim.write("a", "y")
    sim.running = True
    assert (drain(subscriber), subscriber.metrics().unconfirmed) == ([], 0)
    subscriber.resume()
    assert values(drain(subscriber)) == ["y"]


def test_run_parks_an_event_with_its_stamp(sim):
    sim.kafka.create("parked", 1)
    sim.kafka.policies["parked"] = "compact"
    subscriber = sim.live()
    sim.running = False
    sim.write("a", "bad")

    def handler(event):
        sim.running = True
        subscriber.stop()
        raise ValueError

    subscriber.run(handler, park="parked")
    about = ParkedEvent.read(sim.kafka.logs[Partition("parked", 0)][0]).about
    assert (subscriber.metrics().live, about.n, about.g) == (1, 1, subscriber.granted_g + 1)


def test_async_subscriber(sim):
    async def main():
        async with sim.async_subscriber("ab", live=True, live_transport=sim.transport()) as subscriber:
            assert await subscriber.poll(1) is None
            sim.running = False
            sim.write("a", "x")
            event = await subscriber.poll(5)
            await subscriber.ack(event)
            sim.running = True
            return event

    event = asyncio.run(main())
    assert (type(event), event.value) == (LiveEvent, b"x")
    assert drain(sim.subscriber("ab")) == []


def test_expired_lease_ends_live_delivery_and_the_next_process_gets_the_events_tagged(sim):
    subscriber = sim.live(lease_s=5)
    sim.running = False
    sim.write("a", "x")
    drain(subscriber, ack=True)
    sim.sequencer.time_ms += 60_000
    sim.running = True
    with pytest.raises(SubscriptionEnded, match="expired"):
        drain(subscriber)
    subscriber.close()
    assert [(event.value, event.tag) for event in drain(sim.subscriber("ab"))] == [(b"x", "redelivered")]


def test_unsupported_combinations_are_refused_by_name(sim):
    with pytest.raises(SettingsError, match="live=True needs min_subscriptions = 1"):
        LiveSimulation(min_subscriptions=2).live()
    with pytest.raises(SettingsError, match="live is 'yes'"):
        sim.subscriber("a", live="yes")
    without_log = sim.transport()
    without_log.partitions = lambda topic, **_: 0
    with pytest.raises(Error, match=r"there is no topic d\.slices"):
        sim.live(live_transport=without_log)
    assert without_log.closed

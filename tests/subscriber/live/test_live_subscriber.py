"""Subscriber(live=True) on in-memory Kafka. Most tests stop the job, so that only live delivery can bring an event."""

import asyncio
import json

import pytest
from live_delivery.domain import LiveWorld, drain, values
from sim.receipts import receipts_of

from totalorder.errors import Error, Fenced, SequencerUnavailable, SettingsError, SubscriptionEnded
from totalorder.kafka.transport import Partition
from totalorder.subscriber import LiveEvent, Subscriber
from totalorder.subscriber.api.dead_letter import ParkedEvent


@pytest.fixture
def world():
    return LiveWorld()


def test_events_arrive_in_the_stamped_order_while_the_job_is_down(world):
    subscriber = world.live()
    world.running = False
    world.write("a", "late", time_ms=30)
    world.write("a", "stuck behind late", time_ms=5)
    world.write("b", "early", time_ms=10)
    world.write("c", "unsubscribed", time_ms=1)
    first = drain(subscriber)
    world.write("b", "next slice", partition=1, time_ms=1)
    events = first + drain(subscriber)
    assert values(events) == ["early", "late", "stuck behind late", "next slice"] == world.stamped_values()
    assert [event.sequence for event in events] == [1, 2, 3, 4]
    assert (subscriber.metrics().live, subscriber.metrics().unconfirmed) == (4, 4)
    assert drain(subscriber) == []
    assert (subscriber.metrics().delivered, subscriber.metrics().unconfirmed) == (4, 0)


def test_live_event_says_that_it_has_no_stamp(world):
    subscriber = world.live(deserializer=lambda event: json.loads(event.value))
    world.write("a", "[1]")
    (event,) = drain(subscriber)
    assert isinstance(event, LiveEvent)
    assert (event.payload, event.topic, event.offset, event.is_stamped) == ([1], "a", 0, False)
    assert "entries" not in repr(event)
    for name in ("g", "n", "entries"):
        with pytest.raises(Error, match=f"A live event has no {name}"):
            getattr(event, name)


def test_acknowledgement_is_saved_with_receipts_once_the_stamp_arrives(world):
    subscriber = world.live()
    world.running, before = False, subscriber.position
    for value in "xyz":
        world.write("a", value)
    events = drain(subscriber)
    subscriber.ack(events[1])
    drain(subscriber)
    assert (subscriber.position, receipts_of(world.kafka, "s")) == (before, [])
    world.running = True
    drain(subscriber)
    assert subscriber.position.g == before.g + 2
    assert [(receipt.offset, receipt.n) for receipt in receipts_of(world.kafka, "s")] == [(0, 1), (1, 2), (2, 3)]
    assert [(event.value, event.tag) for event in drain(world.subscriber("ab"))] == [(b"z", "redelivered")]


@pytest.mark.parametrize("successor_is_live", [False, True])
def test_unconfirmed_events_come_again_tagged_after_a_crash(world, successor_is_live):
    subscriber = world.live()
    world.running = False
    for number in range(100):
        world.write("c", "takes a position")
        world.write("a", str(number))
        subscriber.ack(subscriber.poll(1))
    world.running = True
    live = {"live": True, "live_transport": world.transport()} if successor_is_live else {}
    successor = world.subscriber("ab", **live)
    assert [(event.value, event.tag) for event in drain(successor)] == [(b"%d" % n, "redelivered") for n in range(100)]
    for _ in range(1_000):
        world.write("a", "new")
    assert drain(successor)[-1].tag is None


def test_close_waits_for_the_stamps_so_that_nothing_comes_again(world):
    with world.live() as subscriber:
        world.running = False
        world.write("a", "x")
        drain(subscriber, ack=True)
        world.running = True
    world.write("a", "y")
    assert [(event.value, event.tag) for event in drain(world.subscriber("ab"))] == [(b"y", None)]


def test_close_without_the_job_warns_and_keeps_the_reservation(world, caplog):
    with world.live() as subscriber:
        world.running = False
        world.write("a", "x")
        drain(subscriber, ack=True)
    assert "closing before the stamps of the last 1 live events" in caplog.text
    world.running = True
    assert [(event.value, event.tag) for event in drain(world.subscriber("ab"))] == [(b"x", "redelivered")]


def test_requests_of_others_are_passed_and_a_takeover_is_not(world):
    subscriber = world.live(lease_s=3)
    world.running = False
    with pytest.raises(SequencerUnavailable):
        world.subscriber("a", id="other", start_timeout_s=2)
    assert drain(subscriber) == []  # it renews its lease
    world.write("a", "before")
    assert values(drain(subscriber)) == ["before"]
    with pytest.raises(SequencerUnavailable):
        world.subscriber("a", start_timeout_s=0.5)
    world.write("a", "after")
    assert drain(subscriber) == []
    world.running = True
    with pytest.raises((Fenced, SubscriptionEnded)):
        drain(subscriber)
    assert subscriber.metrics().delivered == 1


def test_change_of_topics_takes_effect_at_one_point_and_delivery_is_live_again(world):
    changes = []
    subscriber = world.live("a", on_change=lambda change: changes.append(change.topics))
    world.write("a", "a before")
    world.write("b", "b before")
    world.tick(0)
    subscriber.subscribe(["b"])
    assert values(drain(subscriber)) == ["a before"]
    world.running = False
    world.write("a", "a after")
    world.write("b", "b after")
    assert values(drain(subscriber)) == ["b after"]
    assert changes == [("b",)]


def test_change_of_topics_needs_the_stamps_of_earlier_deliveries(world):
    subscriber = world.live(start_timeout_s=5)
    world.running, requests = False, world.kafka.end(Partition("d.control", 0))
    world.write("a", "x")
    drain(subscriber)
    with pytest.raises(SequencerUnavailable, match="1 live events are not stamped yet"):
        subscriber.subscribe(["c"])
    assert world.kafka.end(Partition("d.control", 0)) == requests


def test_pattern_takes_a_new_topic_and_delivers_it_live(world):
    settings = world.settings("s", None)
    subscriber = Subscriber(pattern="a|n", live=True, live_transport=world.transport(), **settings)
    world.kafka.create("n", 1)
    world.sequencer.event_topics.append("n")
    for _ in range(30):
        world.write("a", "busy")
        assert subscriber.poll(10).value == b"busy"
        assert subscriber.poll(0.3) is None
    assert subscriber.topics == ("a", "n")
    world.running = False
    world.write("n", "new")
    assert values(drain(subscriber)) == ["new"]


def test_backlog_waits_for_its_stamps_and_then_delivery_is_live_again(world):
    world.sequencer.backlog_above = 5
    subscriber = world.live()
    world.running = False
    for number in range(12):
        world.write("ab"[number % 2], str(number), time_ms=100 - number)
    assert drain(subscriber) == []
    world.write("a", "small slice")
    assert drain(subscriber) == []
    events = []
    for _ in range(3):
        world.sequencer.run(limit=4)
        events += drain(subscriber)
    assert subscriber.metrics().live == 1
    assert values(events) == world.stamped_values()


def test_delivery_waits_at_the_bound_and_says_why(world, caplog):
    subscriber = world.live(max_unconfirmed=3)
    world.running = False
    for value in "12345":
        world.write("a", value)
    assert values(drain(subscriber)) == ["1", "2", "3"]
    assert caplog.text.count("live delivery waits for the job: 3 events") == 1
    world.running = True
    assert values(drain(subscriber)) == ["4", "5"]


def test_topics_by_key_count_the_timestamps_of_other_topics():
    world = LiveWorld(topic_by="key")
    subscriber = world.live(["x"])
    world.running = False
    world.write("a", "raises the partition's time", key=b"y", time_ms=50)
    world.write("a", "second", key=b"x", time_ms=1)
    world.write("b", "first", key=b"x", time_ms=20)
    world.write("b", "no topic", time_ms=20)
    events = drain(subscriber)
    assert values(events) == ["first", "second"] == world.stamped_values(["x"])
    assert [(event.topic, event.kafka_topic) for event in events] == [("x", "b"), ("x", "a")]


def test_batches_and_filters(world):
    subscriber = world.live(where="_topic = 'a'")
    world.running = False
    for topic, value in ["a1", "b2", "a3", "b4"]:
        world.write(topic, value, time_ms=int(value))
    batch = subscriber.poll_batch(10, 1)
    assert (batch.value, batch.offset.tolist(), batch.topic) == ([b"1", b"3"], [0, 1], ["a", "a"])
    assert batch.to_arrow().column_names == ["topic", "partition", "offset", "key", "value", "timestamp"]
    assert [values(part) for part in batch.split(1)] == [["1"], ["3"]]
    with pytest.raises(Error, match="A live event has no g"):
        batch.g  # noqa: B018
    subscriber.ack(batch)
    world.running = True
    subscriber.close()
    assert drain(world.subscriber("ab")) == []


def test_paused_subscriber_delivers_nothing_and_still_confirms(world):
    subscriber = world.live()
    world.running = False
    world.write("a", "x")
    drain(subscriber)
    subscriber.pause()
    world.write("a", "y")
    world.running = True
    assert (drain(subscriber), subscriber.metrics().unconfirmed) == ([], 0)
    subscriber.resume()
    assert values(drain(subscriber)) == ["y"]


def test_run_parks_an_event_with_its_stamp(world):
    world.kafka.create("parked", 1)
    world.kafka.policies["parked"] = "compact"
    subscriber = world.live()
    world.running = False
    world.write("a", "bad")

    def handler(event):
        world.running = True
        subscriber.stop()
        raise ValueError

    subscriber.run(handler, park="parked")
    about = ParkedEvent.read(world.kafka.logs[Partition("parked", 0)][0]).about
    assert (subscriber.metrics().live, about.n, about.g) == (1, 1, subscriber.granted_g + 1)


def test_async_subscriber(world):
    async def main():
        async with world.async_subscriber("ab", live=True, live_transport=world.transport()) as subscriber:
            assert await subscriber.poll(1) is None
            world.running = False
            world.write("a", "x")
            event = await subscriber.poll(5)
            await subscriber.ack(event)
            world.running = True
            return event

    event = asyncio.run(main())
    assert (type(event), event.value) == (LiveEvent, b"x")
    assert drain(world.subscriber("ab")) == []


def test_expired_lease_ends_live_delivery_and_the_next_process_gets_the_events_tagged(world):
    subscriber = world.live(lease_s=5)
    world.running = False
    world.write("a", "x")
    drain(subscriber, ack=True)
    world.sequencer.time_ms += 60_000
    world.running = True
    with pytest.raises(SubscriptionEnded, match="expired"):
        drain(subscriber)
    subscriber.close()
    assert [(event.value, event.tag) for event in drain(world.subscriber("ab"))] == [(b"x", "redelivered")]


def test_unsupported_combinations_are_refused_by_name(world):
    with pytest.raises(SettingsError, match="live=True needs min_subscriptions = 1"):
        LiveWorld(min_subscriptions=2).live()
    with pytest.raises(SettingsError, match="live is 'yes'"):
        world.subscriber("a", live="yes")
    without_log = world.transport()
    without_log.partitions = lambda topic, **_: 0
    with pytest.raises(Error, match=r"there is no topic d\.slices"):
        world.live(live_transport=without_log)
    assert without_log.closed

"""The Subscriber's public behaviour, on the in-memory Kafka."""

import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
from sim.small_domain import Simulation, await_ready, take

from totalorder.errors import (
    BrokerUnavailable,
    Error,
    EventsLost,
    Fenced,
    Rejected,
    SequencerUnavailable,
    SettingsError,
    SubscriptionEnded,
    WireError,
)
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.control import Unsubscribe, encode_request
from totalorder.subscriber import Event, Position, Subscriber
from totalorder.testing.kafka import SimTransport


@pytest.mark.parametrize("m", [1, 2])
def test_delivers_in_order_and_resumes_after_a_restart(m: int) -> None:
    sim = Simulation(min_subscriptions=m)
    first = sim.subscriber("ab", save_interval_s=0)
    for topic in "aabbcab":
        sim.publish(topic)
    events = take(first, 4)
    first.close()
    second = sim.subscriber("ab")
    events += take(second, 2)
    assert [event.value for event in sorted(events, key=lambda e: e.g)] == [b"a1", b"a2", b"b3", b"b4", b"a6", b"b7"]
    assert second.poll(1) is None


def values(events: list[Event]) -> list[str]:
    return [(event.value or b"").decode() for event in events]


def drained(subscriber: Subscriber) -> list[Event]:
    """Take and acknowledge all available events."""
    events = []
    while (event := subscriber.poll(2)) is not None:
        subscriber.ack(event)
        events.append(event)
    return events


# --- positions --------------------------------------------------------------------------------------------------------


def test_unacknowledged_events_are_redelivered_with_a_tag() -> None:
    sim = Simulation()
    first = sim.subscriber("a", save_interval_s=0)
    for _ in range(3):
        sim.publish("a")
    take(first, 1)
    sim.now += 1  # such a slow application reserves one event at a time
    assert first.poll(60) is not None
    second = sim.subscriber("a")
    sim.publish("a")
    assert [(e.value, e.tag) for e in take(second, 3)] == [
        (b"a2", "redelivered"),
        (b"a3", None),
        (b"a4", None),
    ]


def test_failed_with_block_saves_only_acknowledged_progress() -> None:
    sim = Simulation()

    def work() -> None:
        with sim.subscriber("a", save_interval_s=1000) as first:
            for _ in range(3):
                sim.publish("a")
            take(first, 1)
            assert first.poll(60) is not None
            raise RuntimeError

    with pytest.raises(RuntimeError):
        work()
    assert values(take(sim.subscriber("a"), 2)) == ["a2", "a3"]


def test_acknowledging_is_cumulative_and_an_older_event_changes_nothing() -> None:
    sim = Simulation()
    first = sim.subscriber("a")
    for _ in range(3):
        sim.publish("a")
    one, two = first.poll(60), first.poll(60)
    assert one is not None
    assert two is not None
    first.ack(two)
    first.ack(one)
    assert first.position == two.position
    assert first.metrics().unacknowledged == 0
    first.close()
    assert values(take(sim.subscriber("a"), 1)) == ["a3"]


def test_an_event_of_another_subscriber_cannot_be_acknowledged() -> None:
    sim = Simulation()
    first, second = sim.subscriber("a"), sim.subscriber("a", id="other")
    sim.publish("a")
    event = first.poll(60)
    assert event is not None
    message = (
        r"ack.. was given a#1 .a.1.@0, g \d+., which subscriber 'other' has not delivered. Acknowledge an event with"
    )
    with pytest.raises(Error, match=message):
        second.ack(event)
    assert second.poll(60) is not None, "it is still usable"
    elsewhere = event._replace(origin=Position("elsewhere", "id", 0))
    with pytest.raises(Error, match="which subscriber 'other' has not delivered"):
        second.ack(elsewhere)
    assert second.metrics().unacknowledged == 1


def test_new_start_skips_to_the_present() -> None:
    sim = Simulation()
    sim.subscriber("a").close()
    sim.publish("a")
    second = sim.subscriber("a", start="now")
    sim.publish("a")
    assert values(take(second, 1)) == ["a2"]


def test_positions_are_saved_periodically_and_old_ones_deleted() -> None:
    sim = Simulation()
    partitions = [Partition("d.positions", number) for number in range(2)]

    def keys() -> list[tuple[bytes | None, bool]]:
        return [(r.key, r.value is None) for at in partitions for r in sim.kafka.logs.get(at, [])]

    first = sim.subscriber("a", save_interval_s=5)
    assert keys() == [(b"s/1", False)]
    sim.publish("a")
    take(first, 1)
    assert keys() == [(b"s/1", False)] * 2  # the second record shrinks the reservation to this event
    sim.now += 5
    first.poll(0)
    assert keys() == [(b"s/1", False)] * 3
    sim.subscriber("a")
    assert keys()[3:] == [(b"s/2", False), (b"s/1", True)]


def test_idle_subscriber_advances_its_saved_offsets() -> None:
    """With topics by key, other events fill the partition. Their expiry must not look like a loss."""
    sim = Simulation(topic_by="key")

    def publish(key: bytes) -> None:
        sim.count += 1
        sim.kafka.append(Partition("a", 0), key=key, value=b"", timestamp_ms=sim.count)

    first = sim.subscriber("x", save_interval_s=0)
    publish(b"x")
    take(first, 1)
    for _ in range(10):
        publish(b"other")
        sim.now += 30
        assert first.poll(1) is None
    sim.kafka.trim(Partition("a", 0), 6)
    second = sim.subscriber("x")
    publish(b"x")
    assert [(event.offset, event.tag) for event in take(second, 1)] == [(11, None)]


def test_failed_save_is_retried_soon() -> None:
    """The save interval must not delay the retry, or the end of an outage would go unnoticed for long."""
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport)
    sim.publish("a")
    take(subscriber, 1)
    transport.sent.clear()
    transport.refused = {"d.positions": BrokerUnavailable("gone")}
    sim.publish("b")
    while sim.now < 70:
        assert subscriber.poll(0.5) is None
    transport.refused, started = {}, sim.now
    while "d.positions" not in transport.sent:
        assert sim.now < started + 3
        assert subscriber.poll(0.5) is None
    transport.sent.clear()
    while sim.now < started + 50:
        assert subscriber.poll(0.5) is None
    assert "d.positions" not in transport.sent


def test_multipart_batch_is_reread_from_its_first_part() -> None:
    sim = Simulation(stamps_partitions=1, max_part_bytes=1)
    first = sim.subscriber("a")
    for _ in range(3):
        sim.publish("a")
    await_ready(first, 3)
    assert sim.kafka.end(Partition("d.stamps", 0)) > 3
    take(first, 1)
    first.close()
    assert values(take(sim.subscriber("a"), 2)) == ["a2", "a3"]


def test_damaged_position_is_refused_with_a_remedy() -> None:
    sim = Simulation()
    sim.subscriber("a").close()
    for number in range(2):
        sim.kafka.append(Partition("d.positions", number), key=b"s/1", value=b"{}")
    with pytest.raises(WireError, match="--start now"):
        sim.subscriber("a")
    sim.subscriber("a", start="now").close()


# --- one process per id -----------------------------------------------------------------------------------------------


def test_the_newer_process_wins_and_the_older_stops() -> None:
    sim = Simulation()
    old = sim.subscriber("a")
    new = sim.subscriber("a")
    sim.publish("a")
    assert values(take(new, 1)) == ["a1"]
    for _ in range(2):
        with pytest.raises(Fenced, match="subscriber id 's'"):
            old.poll(60)
    old.close()
    assert values(drained(new)) == []


def test_external_unsubscribe_takes_effect_after_pending_events() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    sim.publish("a")
    sim.tick(0)
    request = Unsubscribe(id="s", generation=2, nonce="operator")
    sim.kafka.append(Partition("d.control", 0), value=encode_request(request), timestamp_ms=0)
    sim.publish("a")
    assert values(take(subscriber, 1)) == ["a1"]
    with pytest.raises(SubscriptionEnded, match="unsubscribed"):
        subscriber.poll(60)


# --- ending the subscription ------------------------------------------------------------------------------------------


def test_topics_can_be_unsubscribed_one_by_one() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("abc", max_buffered=1)
    for number in range(3):
        for topic in "abc":
            sim.publish(topic, f"{topic}{number}")
    sim.tick(0)
    subscriber.unsubscribe(["a"])
    subscriber.unsubscribe(["b"])  # from the last granted set, which delivery has not reached yet
    for topic in "abc":
        sim.publish(topic, f"{topic}3")
    events = take(subscriber, 10)
    assert [event.value for event in events] == [f"{topic}{n}".encode() for n in range(3) for topic in "abc"] + [b"c3"]
    assert subscriber.topics == ("c",)
    assert subscriber.poll(5) is None


@pytest.mark.parametrize(
    ("given", "drain", "why"),
    [
        (["a", "b"], True, "no topic would be left"),
        (["a", "x"], True, "Not subscribed to: x"),
        (["a"], False, "drain=False is allowed only when ending"),
        ("a", True, "topics is not a list: 'a'"),
        ([], True, "number of topics: got 0"),
    ],
)
def test_invalid_unsubscribe_changes_nothing(given: Any, drain: bool, why: str) -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab")
    with pytest.raises(SettingsError, match=why):
        subscriber.unsubscribe(given, drain=drain)
    sim.publish("b", "b1")
    assert [event.value for event in take(subscriber, 1)] == [b"b1"]
    assert subscriber.topics == ("a", "b")


def test_unsubscribe_drains_or_drops() -> None:
    sim = Simulation()
    for drain, expected in ((True, ["a1"]), (False, [])):
        subscriber = sim.subscriber("a", start="now")
        sim.count = 0
        sim.publish("a")
        sim.tick(0)
        subscriber.unsubscribe(drain=drain)
        sim.publish("a")
        assert values(list(subscriber)) == expected
        assert subscriber.finished
        subscriber.close()


def test_ended_subscription_can_be_started_again() -> None:
    sim = Simulation()
    first = sim.subscriber("a")
    sim.publish("a")
    assert values(take(first, 1)) == ["a1"]
    first.unsubscribe(drain=False)
    first.close()
    sim.publish("a")
    sim.tick(0)
    second = sim.subscriber("a")
    sim.publish("a")
    assert [(e.value, e.tag) for e in take(second, 1)] == [(b"a3", None)]


def test_lease_expiry_stops_a_process_and_the_next_one_loses_nothing() -> None:
    sim = Simulation()
    first = sim.subscriber("ab", lease_s=10)
    sim.publish("a")
    take(first, 1)
    sim.now += 100
    sim.sequencer.time_ms += 100_000
    sim.publish("b")  # an idle domain expires nothing
    sim.sequencer.run()
    sim.publish("a")
    sim.sequencer.run()
    with pytest.raises(SubscriptionEnded, match=r"id 's' in domain 'd' expired at g \d+: .* lease of 10 s"):
        drained(first)
    first.close()
    second = sim.subscriber("ab", lease_s=10)
    sim.publish("b")
    assert sorted(values(take(second, 3))) == ["a3", "b2", "b4"]


def test_the_lease_is_renewed_in_time() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a", lease_s=9)
    started = sim.now
    for _ in range(20):
        sim.publish("a")
        subscriber.poll(2)
        sim.now += 2
    kinds = [
        encoded for r in sim.kafka.logs[Partition("d.grants", 0)] if (encoded := r.value) and b"renewed" in encoded
    ]
    assert (sim.now - started) / 6 <= len(kinds) <= (sim.now - started) / 3 + 1


@pytest.mark.parametrize(
    ("setting", "sent"), [({"lease_s": 1}, "d.control"), ({"save_interval_s": 0.4}, "d.positions")]
)
def test_periodic_work_runs_although_events_are_ready(setting: dict[str, object], sent: str) -> None:
    sim = Simulation()
    transport = sim.transport()
    settings: dict[str, object] = {"save_interval_s": 1000} | setting
    subscriber = sim.subscriber("a", "s", transport, **settings)
    for _ in range(5):
        sim.publish("a")
    await_ready(subscriber, 5)
    take(subscriber, 1)
    transport.sent.clear()
    sim.now += 0.4
    take(subscriber, 1)
    assert sent in transport.sent


# --- changes ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("topic_by", ["topic", "key"])
def test_changes_its_topics_at_one_position(topic_by: str) -> None:
    sim = Simulation(topic_by=topic_by)

    def publish(topic: str) -> None:
        sim.count += 1
        kafka_topic = topic if topic_by == "topic" else "a"
        sim.kafka.append(
            Partition(kafka_topic, 0),
            key=topic.encode(),
            value=f"{topic}{sim.count}".encode(),
            timestamp_ms=sim.count,
        )

    subscriber = sim.subscriber("ab")
    for topic in "abc":
        publish(topic)
    sim.tick(0)
    subscriber.subscribe(["b", "c"])
    assert subscriber.topics in (("a", "b"), ("b", "c"))
    for topic in "abc":
        publish(topic)
    assert values(take(subscriber, 4)) == ["a1", "b2", "b5", "c6"]
    assert subscriber.topics == ("b", "c")


class GrantsFirst(SimTransport):
    """Returns all available records at each poll, grants first."""

    def __init__(self, sim: Simulation) -> None:
        super().__init__(sim.kafka, sim.rng, sim.tick, most=50, fair=True)

    def poll(self, timeout_s: float) -> list[Record]:
        return sorted(super().poll(timeout_s), key=lambda record: record.topic != "d.grants")


def test_records_fetched_before_a_seek_are_discarded() -> None:
    """The new topic's events were discarded, and a later one arrives together with the grant."""
    sim = Simulation(topic_by="key")

    def publish(key: bytes) -> None:
        sim.count += 1
        sim.kafka.append(Partition("a", 0), key=key, value=b"%s%d" % (key, sim.count), timestamp_ms=sim.count)

    transport = GrantsFirst(sim)
    subscriber = sim.subscriber("x", transport=transport)
    publish(b"x")
    take(subscriber, 1)
    sim.running = False
    publish(b"y")
    assert subscriber.poll(0) is None
    publish(b"y")
    sim.running = True
    subscriber.subscribe(["x", "y"])
    assert values(take(subscriber, 2)) == ["y2", "y3"]


def test_fetching_is_bounded_while_the_application_takes_no_events() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a", max_buffered=2)
    for _ in range(60):
        sim.publish("a")
    for _ in range(100):
        subscriber._session.pump(0)
    held = subscriber.metrics()
    assert 2 <= held.ready + held.buffered_events < 30
    assert values(take(subscriber, 60)) == [f"a{number}" for number in range(1, 61)]


def test_pause_stops_delivery_and_resume_continues_it() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a", lease_s=30)
    subscriber.pause()
    for _ in range(5):
        sim.publish("a")
        assert subscriber.poll(10) is None
    subscriber.resume()
    assert values(take(subscriber, 5)) == ["a1", "a2", "a3", "a4", "a5"]


# --- rejections -------------------------------------------------------------------------------------------------------


def test_wrong_settings_are_refused_before_anything_is_sent() -> None:
    sim = Simulation()
    bad: list[Callable[[], Subscriber]] = [
        lambda: sim.subscriber(""),
        lambda: Subscriber("abc", id="s", domain="d", transport=sim.transport()),
        lambda: sim.subscriber("a", id="a/b"),
        lambda: sim.subscriber("a", lease_s=-1),
        lambda: sim.subscriber("a", start_timeout_s=0),
        lambda: sim.subscriber("a", max_buffered=0),
        lambda: sim.subscriber("a", save_interval_s=-1),
        lambda: sim.subscriber("a", start="oldest"),
    ]
    for make in bad:
        with pytest.raises(SettingsError):
            make()
    assert Partition("d.control", 0) not in sim.kafka.logs


def test_unresponsive_sequencer_is_reported() -> None:
    sim = Simulation()
    sim.running = False
    with pytest.raises(SequencerUnavailable, match=r"within 60 s.*totalorder sequence"):
        sim.subscriber("a")
    assert sim.now < 70
    del sim.kafka.topics["d.stamps"]
    with pytest.raises(SequencerUnavailable, match=r"no topic d\.stamps"):
        sim.subscriber("a", start_timeout_s=1)


def test_a_rejection_carries_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = Simulation()
    monkeypatch.setattr("totalorder.subscriber.validation.valid_topic", lambda name: True)
    with pytest.raises(Rejected, match="not a usable name"):
        sim.subscriber(["a", "x" * 256])


def test_closed_subscriber_raises_and_its_iterator_ends() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    subscriber.close()
    subscriber.close()
    assert list(subscriber) == []
    with pytest.raises(SubscriptionEnded, match="closed"):
        subscriber.poll()


def test_stop_ends_the_iterator() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    sim.publish("a")
    sim.publish("a")
    seen = []
    for event in subscriber:
        seen.append(event)
        subscriber.stop()
    assert len(seen) == 1


def test_foreign_records_in_domain_topics_raise_a_specific_error() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    sim.kafka.append(Partition("d.grants", 0), value=b"hello")
    with pytest.raises(WireError, match="grants"):
        subscriber.poll(60)
    other = Simulation()
    subscriber = other.subscriber("a")
    for number in range(2):
        other.kafka.append(Partition("d.stamps", number), value=b"hello")
    with pytest.raises(WireError, match=r"d\.stamps"):
        subscriber.poll(60)


def test_trimmed_partitions_raise_a_specific_error() -> None:
    sim = Simulation()
    first = sim.subscriber("a")
    for _ in range(4):
        sim.publish("a")
    take(first, 1)
    first.close()
    for number in range(2):
        sim.kafka.trim(Partition("a", number), 2)
    with pytest.raises(EventsLost, match=r"of topic 'a' is stamped .* but Kafka no longer has it"):
        sim.subscriber("a").poll(60)


def test_broker_outage_does_not_hide_an_earlier_error(caplog: pytest.LogCaptureFixture) -> None:
    """If the save on close fails, the previous position stands and the block's own error propagates."""
    sim = Simulation()

    def work() -> None:
        transport = sim.transport()
        with sim.subscriber("a", transport=transport) as subscriber:
            sim.publish("a")
            assert subscriber.poll(60) is not None
            transport.refused = dict.fromkeys(("d.positions", "d.receipts"), BrokerUnavailable("gone"))
            raise RuntimeError("mine")

    with pytest.raises(RuntimeError, match="mine"):
        work()
    assert (
        "subscriber 's' of domain 'd' was closed without saving its position: events acknowledged since" in caplog.text
    )
    assert caplog.text.count("gone") == 1


def test_importing_the_library_needs_no_spark_and_no_client() -> None:
    code = "import sys, totalorder.subscriber; print(sorted({'pyspark', 'pandas', 'kafka'} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"

"""Deleted stamps: the subscriber stops, or continues after one notice for all events that cannot be ordered."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sim.receipts import receipts_of
from sim.retention import batch_of
from sim.small_domain import Simulation, take

from totalorder.cli.subscribe import event_line
from totalorder.errors import BrokerUnavailable, EventsLost, SubscriptionEnded
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import Grant, Unsubscribe, encode_request
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber import Changed, Event, Lost, PassedOver, SqlitePositions, Stalled, Subscriber


def publish(sim: Simulation, topics: str) -> None:
    """Publish each event in its own batch. Its value is its topic and its overall number."""
    for topic in topics:
        sim.publish(topic)
        sim.tick(0)


def expire(sim: Simulation) -> None:
    """Delete all stamps so far."""
    for number in range(sim.kafka.topics["d.stamps"]):
        at = Partition("d.stamps", number)
        sim.kafka.trim(at, sim.kafka.end(at))


def rest(subscriber: Subscriber[Any], *, acks: bool = True) -> list[Any]:
    found = []
    while (event := subscriber.poll(20)) is not None:
        found.append(event)
        if acks:
            subscriber.ack(event)
    return found


def summary(events: list[Event | Lost]) -> list[Any]:
    """Return the values of events and the topics of notices."""
    return [
        (one.passed_over and one.passed_over.topics) if isinstance(one, Lost) else (one.value or b"").decode()
        for one in events
    ]


def sim_with_gap(**domain: object) -> Simulation:
    """Set up a subscriber of a and b that has received a1.

    The stamps of a2, b3, c4 and a5 are deleted, and those of b6 and a7 remain.
    """
    sim = Simulation(**domain)
    with sim.subscriber("ab") as subscriber:
        publish(sim, "a")
        take(subscriber, 1)
    publish(sim, "abca")
    expire(sim)
    publish(sim, "ba")
    return sim


def source(sim: Simulation, topic: str, partition: int) -> Source:
    return Source(topic, sim.kafka.ids[topic], partition)


def test_expired_stamps_stop_a_subscriber_by_default() -> None:
    with pytest.raises(EventsLost, match=r"d\.stamps") as raised:
        rest(sim_with_gap().subscriber("ab"))
    assert "order of events of topics a, b after g 2 is unknown" in raised.value.what
    assert 'on_lost="skip"' in raised.value.remedy


def test_expired_stamps_are_never_skipped_in_pairwise_mode() -> None:
    with pytest.raises(EventsLost, match=r"d\.stamps"):
        rest(sim_with_gap(min_subscriptions=2).subscriber("ab", on_lost="skip"))


def test_one_notice_covers_the_whole_gap(caplog: pytest.LogCaptureFixture) -> None:
    sim = sim_with_gap()
    with sim.subscriber("ab", on_lost="skip") as subscriber:
        lost, *events = rest(subscriber)
        publish(sim, "b")
        events += rest(subscriber)
    assert [(event.value, event.n, event.sequence) for event in events] == [(b"b6", 2, 2), (b"a7", 4, 3), (b"b8", 3, 4)]
    offsets = {source(sim, "a", 0): (0, 0), source(sim, "a", 1): (1, 1), source(sim, "b", 1): (0, 0)}
    assert lost.passed_over == PassedOver(2, ("a", "b"), offsets)
    assert (lost.kafka_topic, lost.first_offset, lost.last_offset) == ("d.stamps", 2, 5)
    assert (lost.topic, lost.n, lost.g, lost.sequence) == (None, None, events[0].g - 1, 1)
    assert sum(receipt.is_of(lost) for receipt in receipts_of(sim.kafka, "s")) == 1
    assert "so the order of events of topics a, b after g 2 through g 6 is unknown" in caplog.text
    assert rest(sim.subscriber("ab")) == []


def test_printed_notice_describes_the_gap() -> None:
    lost = rest(sim_with_gap().subscriber("ab", on_lost="skip"))[0]
    assert event_line(lost, as_json=False).endswith(
        "@2 to 5  (lost)  events of a, b after g 2 through g 6 have no order, and are left out; Kafka may still have "
        "them, within a[0]@0 to 0, a[1]@1 to 1, b[1]@0 to 0"
    )
    passed = json.loads(event_line(lost, as_json=True))["passed_over"]
    first = {"kafka_topic": "a", "topic_id": "id1", "partition": 0, "first_offset": 0, "last_offset": 0}
    assert (passed["after_g"], passed["topics"], passed["offsets"][0]) == (2, ["a", "b"], first)


def test_most_trimmed_partition_determines_the_gap() -> None:
    sim = Simulation(stamps_partitions=8)
    sim.subscriber("abc").close()
    publish(sim, "abcabc")
    for number in range(8):
        at = Partition("d.stamps", number)
        has_c = number == stamps_partition("c", 8)
        sim.kafka.trim(at, next(one.offset for one in sim.kafka.logs[at] if batch_of(one) > (5 if has_c else 2)))
    assert summary(rest(sim.subscriber("abc", on_lost="skip"))) == [("a", "b", "c"), "b5", "c6"]


def test_unacknowledged_notice_is_redelivered() -> None:
    sim = sim_with_gap()
    with sim.subscriber("ab", on_lost="skip") as subscriber:
        assert summary(rest(subscriber, acks=False)) == [("a", "b"), "b6", "a7"]
        assert (subscriber.position.g, subscriber.metrics().unacknowledged) == (2, 3)
    again = rest(sim.subscriber("ab", on_lost="skip"))
    assert summary(again) == [("a", "b"), "b6", "a7"]
    assert {one.tag for one in again} == {"redelivered"}


def test_gap_without_pending_events_has_no_notice() -> None:
    sim = Simulation()
    sim.subscriber("ab").close()
    publish(sim, "ccc")
    expire(sim)
    publish(sim, "a")
    assert summary(rest(sim.subscriber("ab", on_lost="skip"))) == ["a4"]


def test_topic_without_skipped_events_is_not_listed_and_continues() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab", on_lost="skip")
    publish(sim, "aa")
    expire(sim)
    assert summary(rest(subscriber)) == [("a",)]
    publish(sim, "ba")
    assert [(event.topic, event.n) for event in rest(subscriber)] == [("b", 1), ("a", 3)]


def test_events_before_the_gap_are_acknowledged_separately() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab", on_lost="skip")
    publish(sim, "ab")
    first, second = rest(subscriber, acks=False)
    publish(sim, "aa")
    expire(sim)
    publish(sim, "b")
    lost, last = rest(subscriber, acks=False)
    assert (lost.sequence, lost.passed_over.after_g, last.value) == (3, second.g, b"b5")
    for one in (first, second, lost):
        subscriber.ack(one)
        assert subscriber.position == one.position


def test_topic_changes_within_the_gap_are_applied() -> None:
    sim = Simulation()
    sim.subscriber("a").close()
    publish(sim, "ab")
    sim.subscriber("b").close()
    publish(sim, "abc")
    expire(sim)
    publish(sim, "ab")
    changes: list[Changed] = []
    subscriber = sim.subscriber("c", on_lost="skip", on_change=changes.append)
    publish(sim, "bc")
    lost, *events = rest(subscriber)
    assert (lost.passed_over.topics, summary(events)) == (("a", "b"), ["b7", "c9"])
    assert {source: ends for source, ends in lost.passed_over.offsets.items() if source.topic == "b"} == {
        source(sim, "b", 0): (1, 1)
    }
    assert [change.topics for change in changes] == [("b",), ("c",)]


def test_notice_includes_events_lost_before_stamping() -> None:
    sim = Simulation()
    sim.sequencer.minds_losses = sim.sequencer.records_losses = True
    sim.subscriber("ab").close()
    for kept in (False, True):
        sim.publish("a")
        at = Partition("a", sim.count % 2)
        sim.kafka.trim(at, sim.kafka.end(at))
        for _ in range(3):
            sim.tick(0)
        if not kept:
            expire(sim)
            publish(sim, "b")
    assert summary(rest(sim.subscriber("ab", on_lost="skip"))) == [("a",), "b2", None]


def test_notice_includes_an_unstamped_loss_before_the_resume_offset() -> None:
    sim = Simulation()
    sim.sequencer.minds_losses = sim.sequencer.records_losses = True
    with sim.subscriber("a", on_lost="skip") as subscriber:
        publish(sim, "aa")
        take(subscriber, 2)
        sim.publish("a")
        sim.kafka.trim(Partition("a", 1), 2)
        assert summary(rest(subscriber, acks=False)) == [None]
    publish(sim, "c")
    expire(sim)
    (lost,) = rest(sim.subscriber("a", on_lost="skip"))
    assert lost.passed_over.offsets == {source(sim, "a", 1): (1, 1)}


@pytest.mark.parametrize("left", ["", "a"])
def test_draining_subscription_ends_across_a_gap(left: str) -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab", on_lost="skip")
    publish(sim, "ab")
    expire(sim)
    publish(sim, left)
    subscriber.unsubscribe()
    if not left:
        expire(sim)
    assert summary(rest(subscriber)) == [("a", "b"), *(["a3"] if left else [])]
    assert subscriber.finished


def test_draining_stop_waits_for_the_gap_to_be_skipped() -> None:
    subscriber = sim_with_gap().subscriber("ab", on_lost="skip")
    subscriber.stop(drain=True)
    assert summary(list(subscriber)) == [("a", "b"), "b6", "a7"]


def test_subscription_ended_meanwhile_is_not_restarted() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab", on_lost="skip")
    publish(sim, "ab")
    expire(sim)
    subscriber._session.pump(0)
    sim.kafka.append(Partition("d.control", 0), value=encode_request(Unsubscribe(id="s", generation=2, nonce="x")))
    assert isinstance(subscriber.poll(20), Lost)
    with pytest.raises(SubscriptionEnded, match="by another process"):
        rest(subscriber)
    assert sum(isinstance(answer, Grant) for answer in sim.sequencer.answers) == 1


def test_expired_lease_leaves_the_gap_to_the_next_process() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab", on_lost="skip", lease_s=10)
    publish(sim, "a")
    sim.tick(60)
    publish(sim, "b")
    expire(sim)
    for _ in range(20):
        subscriber._session.pump(0)
    with pytest.raises(EventsLost, match="its lease has expired"):
        rest(subscriber)
    assert summary(rest(sim.subscriber("ab", on_lost="skip"))) == [("a", "b")]


def test_open_transaction_leaves_the_gap_to_the_next_process(tmp_path: Path) -> None:
    sim, path = Simulation(), tmp_path / "app.db"
    subscriber = sim.subscriber("ab", on_lost="skip", positions=SqlitePositions(path))
    publish(sim, "a")
    with closing(sqlite3.connect(path)) as connection:
        subscriber.ack(rest(subscriber, acks=False)[0], within=connection)
        publish(sim, "b")
        expire(sim)
        with pytest.raises(EventsLost, match="wait for the application's open transaction"):
            rest(subscriber)
        connection.commit()
        subscriber.close()
        for expected in ([("b",)], []):
            with sim.subscriber("ab", on_lost="skip", positions=SqlitePositions(path)) as subscriber:
                found = rest(subscriber, acks=False)
                assert summary(found) == expected
                for one in found:
                    with connection:
                        subscriber.ack(one, within=connection)


def test_grant_whose_stamps_also_expired_is_followed_by_another() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab", on_lost="skip")
    outrun(sim)
    subscriber._session.pump(0)
    subscriber.subscribe(["a", "b"])
    publish(sim, "b")
    expire(sim)
    publish(sim, "a")
    assert summary(rest(subscriber)) == [("a", "b"), "a5"]


def test_retention_that_is_always_quicker_ends_with_an_error() -> None:
    sim = sim_with_gap()
    transport = sim.transport()
    subscriber = sim.subscriber("ab", on_lost="skip", transport=transport)

    def tick(timeout_s: float) -> None:
        sim.tick(timeout_s)
        publish(sim, "c")
        expire(sim)

    transport.on_poll = tick
    with pytest.raises(EventsLost, match="retention deleted more stamps during every search"):
        rest(subscriber)


def outrun(sim: Simulation) -> None:
    publish(sim, "ab")
    expire(sim)
    publish(sim, "a")


def test_a_notice_has_its_effect_once_in_a_store(tmp_path: Path) -> None:
    sim, path = Simulation(), tmp_path / "app.db"
    subscriber = sim.subscriber("ab", on_lost="skip", positions=SqlitePositions(path))
    publish(sim, "ab")
    expire(sim)
    lost = subscriber.poll(20)
    assert isinstance(lost, Lost)
    with closing(sqlite3.connect(path)) as connection, connection:
        subscriber.ack(lost, within=connection)
    # Killed. Nothing is published, nothing more expires.
    assert rest(sim.subscriber("ab", on_lost="skip", positions=SqlitePositions(path))) == []


def test_temporary_job_outage_is_tolerated() -> None:
    sim = Simulation()
    stalls: list[Stalled] = []
    subscriber = sim.subscriber("ab", on_lost="skip", on_stalled=stalls.append)
    outrun(sim)
    sim.running = False
    assert subscriber.poll(120) is None
    assert stalls
    sim.running = True
    assert len(rest(subscriber)) == 2


def test_draining_stop_does_not_wait_forever_for_the_job() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab", on_lost="skip")
    outrun(sim)
    sim.running = False
    subscriber.stop(drain=True)
    with pytest.raises(EventsLost, match="has not received the grant"):
        subscriber.poll(3_600)


def test_stop_interrupts_the_wait_for_the_grant() -> None:
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("ab", on_lost="skip", transport=transport)
    outrun(sim)
    sim.running, started = False, sim.now

    def tick(timeout_s: float) -> None:
        sim.tick(timeout_s)
        if sim.now > started + 1:
            subscriber.stop()

    transport.on_poll = tick
    assert list(subscriber) == []
    assert sim.now < started + 5


def with_pattern(sim: Simulation, transport: Any = None) -> Subscriber[Any]:
    publish(sim, "c")
    subscriber: Subscriber[Any] = Subscriber(pattern="[abx]", on_lost="skip", **sim.settings("s", transport))
    assert rest(subscriber) == []
    sim.kafka.create("x", 2)
    sim.sequencer.event_topics.append("x")
    publish(sim, "x")
    return subscriber


def test_new_grant_keeps_all_topics_of_a_pattern() -> None:
    sim = Simulation()
    transport = sim.transport()
    subscriber = with_pattern(sim, transport)
    transport.refused = {"d.control": BrokerUnavailable("for a moment")}
    subscriber.poll(5)
    transport.refused = {}
    outrun(sim)
    subscriber._session.pump(0)

    def tick(timeout_s: float) -> None:
        sim.publish("x")
        sim.tick(timeout_s)

    transport.on_poll = tick
    numbers = [one.n for one in take(subscriber, 60) if one.topic == "x"]
    sets = [answer.topics for answer in sim.sequencer.answers if isinstance(answer, Grant)]
    assert numbers == list(range(numbers[0], numbers[-1] + 1)), sets


def test_counters_do_not_decrease() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab", on_lost="skip")
    publish(sim, "ab")
    for number in range(2):
        at = Partition("d.stamps", number)
        last = sim.kafka.logs[at][-1]
        sim.kafka.append(at, key=last.key, value=last.value, headers=last.headers)
    rest(subscriber)
    before = subscriber.metrics().repeated_batches
    assert before
    outrun(sim)
    rest(subscriber)
    assert subscriber.metrics().repeated_batches >= before


def test_no_stall_is_reported_before_the_grant_is_requested() -> None:
    """The gap is found while run() waits between two attempts."""
    sim, stalls = Simulation(), list[Stalled]()
    subscriber = sim.subscriber("ab", on_lost="skip", on_stalled=stalls.append)
    outrun(sim)
    subscriber._rest(30)
    rest(subscriber)
    assert stalls == []


def test_grant_whose_stamps_also_expired_is_not_awaited_in_an_idle_domain() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab", on_lost="skip")
    publish(sim, "a")
    expire(sim)
    for _ in range(100):
        if subscriber.metrics().generation == 1:
            subscriber._session.tick()
            subscriber._session.pump(0)
    assert subscriber.metrics().generation == 2
    expire(sim)
    assert summary(rest(subscriber)) == [("a",)]

"""Subscribers and Readers skip and count stamped events that compaction has removed, but report every other loss."""

import sqlite3

import pytest
from harness.logs import by_us
from sim.receipts import receipts_of
from sim.small_domain import Simulation, take

from totalorder.errors import Contradiction, EventsLost, LimitExceeded
from totalorder.kafka.transport import Partition
from totalorder.subscriber import Lost, Reader, SqlitePositions
from totalorder.subscriber.delivery import ack_tracker

A, B = Partition("a", 0), Partition("b", 0)


def backlog(keys, *, policy="compact", **domain):
    """Subscribe "s", then stamp one event of topic a for each key and compact it. A "-" is an event of topic b."""
    sim = Simulation(**domain)
    sim.kafka.policies["a"] = policy
    sim.subscriber("ab").close()
    publish(sim, keys)
    return sim


def publish(sim, keys):
    for key in keys:
        sim.count += 1
        sim.kafka.append(B if key == "-" else A, key=key.encode(), value=b"%d" % sim.count, timestamp_ms=sim.count)
    sim.sequencer.run()
    sim.kafka.compact(A)


def reader(sim, **settings):
    return Reader(["a", "b"], domain="d", transport=sim.transport(), clock=lambda: sim.now, **settings)


def names(events):
    return [f"{event.topic}{event.n}" for event in events]


def idle(subscriber):
    assert subscriber.poll(3) is None


@pytest.mark.parametrize("m", [1, 2])
def test_a_subscriber_gets_the_remaining_events_and_counts_the_others(m) -> None:
    subscriber = backlog("xy-xx-y", min_subscriptions=m).subscriber("ab")
    events = take(subscriber, 4)
    idle(subscriber)
    assert sorted(names(events)) == ["a4", "a5", "b1", "b2"]
    assert m == 2 or names(events) == ["b1", "a4", "b2", "a5"]
    metrics = subscriber.metrics()
    assert (metrics.delivered, metrics.compacted, metrics.unacknowledged) == (4, 3, 0)


def test_a_reader_gets_the_same_and_its_frontier_passes_the_skipped_events() -> None:
    found = reader(backlog("xy-xx-y"), until="now")
    events = list(found)
    assert names(events) == ["b1", "a4", "b2", "a5"]
    assert [event.sequence for event in events] == [1, 2, 3, 4]
    assert (found.compacted, found.frontier) == (3, events[-1].position)


@pytest.mark.parametrize("by_batch", [False, True])
def test_receipts_cover_skipped_events_in_their_place(by_batch) -> None:
    sim = backlog("xy-xx-y")
    with sim.subscriber("ab") as subscriber:
        got = []
        while len(got) < 4:
            got += subscriber.poll_batch(10, 60) if by_batch else [subscriber.poll(60)]
    receipts = receipts_of(sim.kafka, "s")
    assert names(receipts) == ["a1", "a2", "b1", "a3", "a4", "b2", "a5"]
    assert [receipt.sequence for receipt in receipts] == list(range(1, 8))
    assert [receipt.sequence for receipt in receipts if not receipt.compacted] == [event.sequence for event in got]


def test_a_tombstone_is_delivered_and_one_that_was_removed_from_the_end_of_the_log_is_skipped() -> None:
    sim = backlog("x")
    sim.kafka.append(A, key=b"x", value=None, timestamp_ms=2)
    sim.kafka.append(A, key=b"y", value=None, timestamp_ms=3)
    publish(sim, "")
    sim.kafka.logs[A].pop()
    sim.count = 3
    publish(sim, "-")
    for events in (take(sim.subscriber("ab"), 2), list(reader(sim, until="now"))):
        assert [(event.key, event.value) for event in events] == [(b"x", None), (b"-", b"4")]


def test_the_position_passes_skipped_events_only_with_the_event_before_them() -> None:
    sim = backlog("-xx")
    sim.kafka.logs[A].clear()
    with sim.subscriber("ab") as subscriber:
        first = subscriber.poll(60)
        idle(subscriber)
        assert (subscriber.metrics().compacted, subscriber.metrics().unacknowledged) == (2, 1)
        assert subscriber.position < first.position
    with sim.subscriber("ab") as subscriber:
        (again,) = take(subscriber, 1)
        idle(subscriber)
        assert (again.g, again.tag) == (first.g, "redelivered")
        assert subscriber.position.g > first.g + 1
    publish(sim, "x")
    with sim.subscriber("ab") as subscriber:
        assert names(take(subscriber, 1)) == ["a3"]
        assert subscriber.metrics().compacted == 0


def test_a_position_store_follows_past_skipped_events(tmp_path) -> None:
    sim, path = Simulation(), tmp_path / "app.db"
    sim.kafka.policies["a"] = "compact"
    sim.subscriber("ab", initial="earliest", positions=SqlitePositions(path)).close()
    publish(sim, "-xx")
    sim.kafka.logs[A].clear()
    connection = sqlite3.connect(path)
    for expected in ("b1", "a3"):
        with sim.subscriber("ab", positions=SqlitePositions(path)) as subscriber:
            event = subscriber.poll(60)
            with connection:
                connection.execute("BEGIN")
                subscriber.ack(event, within=connection)
            idle(subscriber)
            assert names([event]) == [expected]
            assert subscriber.position.g >= event.g + (2 if expected == "b1" else 0)
        publish(sim, "x")
    connection.close()


def test_retention_is_still_a_loss_on_a_compacted_topic() -> None:
    sim = backlog("xyzzw", policy="compact,delete")
    sim.kafka.trim(A, 2)
    with pytest.raises(EventsLost, match=r"a\[0\]@0"), sim.subscriber("ab") as subscriber:
        subscriber.poll(60)
    subscriber = sim.subscriber("ab", on_lost="skip")
    got = [(type(event) is Lost, event.n) for event in take(subscriber, 4)]
    assert got == [(True, 1), (True, 2), (False, 4), (False, 5)]
    assert subscriber.metrics().compacted == 1


@pytest.mark.parametrize("is_last", [False, True])
def test_a_gap_in_a_topic_that_is_not_compacted_is_a_loss(is_last) -> None:
    sim = backlog("xx", policy="delete")
    if is_last:
        sim.kafka.logs[A].clear()
    for consumer in (sim.subscriber("ab"), reader(sim)):
        with pytest.raises(EventsLost, match=r"a\[0\]@0"):
            consumer.poll(60)


@pytest.mark.parametrize("leaves", [False, True])
def test_a_fetched_event_that_is_compacted_before_the_job_reads_it_is_not_delivered(leaves) -> None:
    subscriber, sim = fetched_before_the_job("compact")
    sim.sequencer.run()
    if leaves:
        stamps = subscriber._session._fetcher.stamps  # Hold these back, so that the change is known first.
        for partition in stamps:
            subscriber._transport.pause(partition)
        subscriber.subscribe(["b"])
        for partition in stamps:
            subscriber._transport.resume(partition)
    assert [(event.n, event.offset) for event in take(subscriber, 1)] == [(2, 3)]
    assert [(event.n, event.offset) for event in reader(sim, until="now")] == [(1, 0), (2, 3)]


def test_without_compaction_a_fetched_event_that_gets_no_stamp_is_a_contradiction() -> None:
    subscriber, _ = fetched_before_the_job("delete")
    with pytest.raises(Contradiction, match=r"a\[0\]@1 of topic 'a' has no stamp"):
        subscriber.poll(60)


def fetched_before_the_job(policy):
    """Return a subscriber that has buffered offsets 1 to 3, of which the job finds only the last, and its sim."""
    sim = backlog("y", policy=policy)
    subscriber = sim.subscriber("ab")
    take(subscriber, 1)
    sim.running = False
    for _ in range(3):
        sim.kafka.append(A, key=b"x", value=b"v", timestamp_ms=5)
    idle(subscriber)
    assert subscriber.metrics().buffered_events == 3
    sim.kafka.compact(A)
    sim.running = True
    return subscriber, sim


def test_a_hidden_policy_is_taken_for_compaction_with_one_warning(caplog) -> None:
    subscriber = backlog("xx-yy", policy="").subscriber("ab")
    assert names(take(subscriber, 3)) == ["a2", "b1", "a4"]
    (warning,) = by_us(caplog)
    assert "Grant DescribeConfigs" in warning


def test_draining_goes_past_skipped_events() -> None:
    subscriber = backlog("-xxxx-yyy").subscriber("ab")
    subscriber.stop(drain=True)
    assert names(subscriber) == ["b1", "a4", "b2", "a7"]


def test_skipped_events_do_not_pile_up_while_the_application_is_slow() -> None:
    sim = backlog("-")
    for _ in range(20):
        publish(sim, "xxxxx")
    subscriber = sim.subscriber("ab")
    session = subscriber._session
    session.machine._deliverer._max_waiting = 10
    for _ in range(200):
        session.pump(0)
    assert session.machine.g < session.machine.known_g - 10
    assert names(take(subscriber, 2)) == ["b1", "a100"]


def test_skipped_events_have_their_own_limit_while_an_event_is_unacknowledged(monkeypatch) -> None:
    monkeypatch.setattr(ack_tracker, "MAX_UNACKNOWLEDGED", 3)
    subscriber = backlog("-xxxxxxxx").subscriber("ab")
    assert names([subscriber.poll(60), subscriber.poll(60)]) == ["b1", "a8"]
    monkeypatch.setattr(ack_tracker, "MAX_COMPACTED", 5)
    with pytest.raises(LimitExceeded, match="Too many compacted events"):
        take(backlog("-xxxxxxxx").subscriber("ab"), 2)

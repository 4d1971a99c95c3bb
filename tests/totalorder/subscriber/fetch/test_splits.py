"""Splitting the stamps partitions does not change what running, lagging or stopped clients receive."""

import random
from functools import partial
from typing import Any

import pytest
from sim.recovery import recover
from sim.small_domain import Simulation, take

from totalorder.errors import EventsLost
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.subscriber import Event, Reader, Subscriber


def published(sim: Simulation, topics: str) -> list[bytes]:
    """Publish one event per letter, in one batch."""
    values = []
    for topic in topics:
        sim.publish(topic)
        values.append(f"{topic}{sim.count}".encode())
    sim.sequencer.run()
    return values


def split(sim: Simulation, by: int = 4) -> None:
    assert recover(sim.sequencer, split_by=by)


def values(events: list[Event]) -> list[bytes | None]:
    return [event.value for event in events]


def rest(subscriber: Subscriber) -> list[bytes | None]:
    return values(list(iter(lambda: subscriber.poll(20), None)))


def reader(sim: Simulation, **more: Any) -> Reader:
    """Events outlive their stamps here, which "earliest" accepts only with on_lost="skip"."""
    on_lost = "skip" if more.get("start", "earliest") == "earliest" else "fail"
    return Reader(list("abc"), domain="d", transport=sim.transport(), on_lost=on_lost, clock=lambda: sim.now, **more)


def expire(sim: Simulation, numbers: range) -> None:
    for at in (Partition("d.stamps", number) for number in numbers):
        sim.kafka.trim(at, sim.kafka.end(at))


def test_gap_is_skipped_if_a_grant_after_a_split_names_a_deleted_offset() -> None:
    sim = Simulation(stamps_partitions=1)
    subscriber = sim.subscriber("a")
    published(sim, "a")
    early = sim.kafka.end(stamps(0))
    published(sim, "a")
    kept, expected = sim.kafka.end(stamps(0)), published(sim, "a")
    split(sim, 2)
    expected += published(sim, "a")
    subscriber.close()
    transport, added = sim.transport(), next(name for name in "defghi" if stamps_partition(name, 2) == 0)
    end_offsets = transport.end_offsets  # as if the request had been delayed since `early`
    transport.end_offsets = lambda ats, **_: end_offsets(ats) | {at: early for at in ats if at == stamps(0)}
    sim.subscriber(["a", added], transport=transport)
    expected += published(sim, "a")
    sim.kafka.trim(stamps(0), kept)
    lost, *events = iter(partial(sim.subscriber(["a", added], on_lost="skip").poll, 20), None)
    assert lost.passed_over.topics == ("a",)
    assert values(events) == expected


def test_subscriber_continues_only_in_the_partitions_of_its_topics() -> None:
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport)
    expected = published(sim, "aa")
    split(sim)
    expected += published(sim, "aa")
    assert rest(subscriber) == expected
    (read,) = (at.number for at in transport.positions if at.topic == "d.stamps")
    assert read >= 2


@pytest.mark.parametrize("acknowledged", range(10))
def test_next_process_resumes_before_between_and_after_splits(acknowledged: int) -> None:
    sim = Simulation()
    with sim.subscriber("abc") as first:
        expected = published(sim, "abc")
        for _ in range(2):
            split(sim, 2)
            expected += published(sim, "abc")
        events = list(iter(lambda: first.poll(20), None))
        for event in events[:acknowledged]:
            first.ack(event)
    assert values(events) == expected
    assert rest(sim.subscriber("abc")) == expected[acknowledged:]


def test_subscriber_past_a_split_needs_no_earlier_stamps() -> None:
    sim = Simulation()
    with sim.subscriber("ab") as first:
        split(sim)
        take(first, len(published(sim, "ab")))
        assert rest(first) == []
        expire(sim, range(8))
        first.subscribe(list("abc"))
        expected = published(sim, "abc")
    assert rest(sim.subscriber("abc")) == expected


@pytest.mark.parametrize("ended", [False, True])
def test_stopped_subscriber_resumes_with_other_topics(ended: bool) -> None:
    sim = Simulation()
    with sim.subscriber("a") as first:
        if ended:
            first.unsubscribe()
            assert rest(first) == []
    pending = published(sim, "a")
    split(sim)
    pending += published(sim, "abc")[:1]
    second = sim.subscriber("bc")
    expected = ([] if ended else pending) + published(sim, "abc")[1:]
    assert rest(second) == expected


def test_partition_at_a_split_does_not_hold_back_one_before_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a lease expiry frontiers decide. One partition has none yet; the other is too full to reach the split."""
    sim = Simulation(stamps_partitions=4)
    with sim.subscriber("ab", lease_s=1_000) as first:
        expected = [value for _ in range(30) for value in published(sim, "aa")]
        assert rest(first) == expected
    split(sim, 2)
    sim.tick(2_000)
    monkeypatch.setattr("totalorder.subscriber.session.startup._MAX_WAITING", 2)
    assert rest(sim.subscriber("ab")) == expected


def test_drain_includes_events_stamped_after_a_split() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("abc")
    split(sim)
    expected = [value for _ in range(40) for value in published(sim, "abc")]
    subscriber.stop(drain=True)
    assert values(list(subscriber)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_any_operations_around_splits_deliver_each_event_once_and_in_order(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Buffers are so small that each partition waits for the others, and leases expire so that frontiers decide."""
    monkeypatch.setattr("totalorder.subscriber.session.startup._MAX_WAITING", 2)
    rng, sim, topics = random.Random(seed), Simulation(stamps_partitions=3 + seed % 3), "abc"
    begin = partial(sim.subscriber, max_buffered=1, lease_s=1_000)
    subscriber, expected, got = begin(topics), list[bytes](), list[Event]()
    for step in rng.sample(["split"] * 2 + ["change", "killed", "lapsed"] * 2 + ["publish", "take"] * 8, 24):
        if step == "split":
            split(sim, 2)
        elif step == "publish":
            expected += [one for one in published(sim, "".join(rng.choices("abc", k=4))) if chr(one[0]) in topics]
        elif step == "take":
            got += take(subscriber, min(rng.randint(1, 3), len(expected) - len(got)))
        elif step == "change":
            topics = "".join(rng.sample("abc", rng.randint(1, 3)))
            subscriber.subscribe(list(topics))
        else:
            sim.tick(2_000 if step == "lapsed" else 0)
            subscriber = begin(topics)
    assert values(got) + rest(subscriber) == expected


def test_reading_starts_at_any_position_before_and_after_splits() -> None:
    sim = Simulation()
    expected = published(sim, "abc")
    for _ in range(2):
        split(sim, 2)
        assert values(list(reader(sim, until="now"))) == expected, "even while the new partitions are empty"
        expected += published(sim, "cba")
    for at, event in enumerate(reader(sim, until="now"), 1):
        assert values(list(reader(sim, start=event.position, until="now"))) == expected[at:]
        assert rest(sim.subscriber("abc", id=f"late{at}", start=event.position)) == expected[at:]


def test_now_is_found_while_new_partitions_are_empty() -> None:
    sim = Simulation()
    published(sim, "abc")
    following = [reader(sim, start="now")]
    split(sim, 16)
    following.append(reader(sim, start="now"))
    expected = published(sim, "abc")
    for one in following:
        assert one.position.g == 3
        assert values(list(iter(partial(one.poll, 20), None))) == expected


def test_retention_in_new_partitions_affects_only_their_readers() -> None:
    sim = Simulation()
    sim.subscriber("abc").close()
    published(sim, "abc")
    split(sim)
    published(sim, "abc")
    first = next(reader(sim))
    expire(sim, range(2, 8))
    expected = published(sim, "abc") + published(sim, "abc")
    events = list(reader(sim, until="now"))
    assert values(events) == expected
    assert values(list(reader(sim, start=events[2].position, until="now"))) == expected[3:]
    with pytest.raises(EventsLost):
        list(reader(sim, start=first.position, until="now"))
    with pytest.raises(EventsLost):
        rest(sim.subscriber("abc"))


# --- retention and stale duplicates -----------------------------------------------------------------------------------
# Topics a, b, c use stamps partition 1 of 2; 3, 1, 3 of 4; and 7, 5, 3 of 8. A split by 1 changes nothing.

with_and_without = pytest.mark.parametrize("by", [1, 4])


def stamps(number: int) -> Partition:
    return Partition("d.stamps", number)


def once_more(sim: Simulation, number: int, offset: int) -> None:
    record = sim.kafka.ever(stamps(number))[offset]
    sim.kafka.append(stamps(number), value=record.value, headers=record.headers)


@with_and_without
@pytest.mark.parametrize("who", ["reader", "subscriber"])
@pytest.mark.parametrize("where", ["earliest", "position"])
def test_retention_in_a_partition_of_other_topics_causes_no_loss(by: int, who: str, where: str) -> None:
    sim = Simulation()
    expected = published(sim, "abc") + published(sim, "abc")
    first = next(reader(sim))
    split(sim, by)
    expire(sim, range(1))
    expected += published(sim, "abc")
    start, expected = ("earliest", expected) if where == "earliest" else (first.position, expected[1:])
    if who == "reader":
        assert values(list(reader(sim, start=start, until="now"))) == expected
    else:
        assert rest(sim.subscriber("abc", start=start)) == expected


@with_and_without
def test_loss_is_reported_while_new_partitions_are_empty(by: int) -> None:
    sim = Simulation()
    published(sim, "abc")
    published(sim, "abc")
    first = next(reader(sim))
    split(sim, by)
    expire(sim, range(2))
    with pytest.raises(EventsLost):
        list(reader(sim, start=first.position, until="now"))


@with_and_without
def test_earliest_is_the_next_event_if_old_partitions_expired_and_new_ones_are_empty(by: int) -> None:
    sim = Simulation()
    published(sim, "abc")
    split(sim, by)
    expire(sim, range(2))
    one = reader(sim)
    expected = published(sim, "abc")
    assert values(list(iter(partial(one.poll, 20), None))) == expected


@pytest.mark.parametrize("where", ["earliest", "position"])
@pytest.mark.parametrize("more", [False, True])
def test_retention_in_a_parent_does_not_affect_events_after_the_split(where: str, more: bool) -> None:
    sim = Simulation()
    published(sim, "abc")
    split(sim)
    expected = published(sim, "abc") + published(sim, "abc") + published(sim, "abc")
    place = list(reader(sim, until="now"))[6].position
    expire(sim, range(1, 2))
    expected += published(sim, "abc") if more else []
    start, expected = ("earliest", expected) if where == "earliest" else (place, expected[4:])
    assert values(list(reader(sim, start=start, until="now"))) == expected


@with_and_without
def test_stale_duplicate_in_a_parent_does_not_send_a_reader_to_offset_0_of_new_partitions(by: int) -> None:
    sim = Simulation()
    published(sim, "abc")
    split(sim, by)
    published(sim, "abc")
    expire(sim, range(1, 2 * by))
    expected = [value for _ in range(4) for value in published(sim, "abc")]
    place = list(reader(sim, until="now"))[-4].position
    once_more(sim, 1, 0)
    assert values(list(reader(sim, start=place, until="now"))) == expected[-3:]


@pytest.mark.parametrize("restarts", [False, True])
def test_subscriber_before_a_split_adds_a_topic_of_a_trimmed_partition(restarts: bool) -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    split(sim)
    expected = published(sim, "ab")[:1]
    expire(sim, range(5, 6))  # stamps of b, from before anyone subscribed to it
    subscriber.subscribe(list("ab"))
    expected += published(sim, "ab")
    assert rest(sim.subscriber("ab") if restarts else subscriber) == expected


@pytest.mark.parametrize("by", [1, 2])
def test_drain_ends_if_the_job_died_twice_in_the_first_batch_after_a_split(by: int) -> None:
    sim = Simulation(stamps_partitions=4)
    subscriber = sim.subscriber("ab")
    take(subscriber, len(published(sim, "ab")))
    split(sim, by)
    sim.kafka.hold(stamps(1))  # the batch is not written to this partition
    published(sim, "ab")
    sim.running = False
    rest(subscriber)
    once_more(sim, 3, -1)
    subscriber.stop(drain=True)
    rest(subscriber)
    assert subscriber.stopped


def test_old_foreign_record_in_a_partition_of_other_topics_does_not_block_start_now() -> None:
    sim = Simulation()
    sim.kafka.append(stamps(0), value=b"hello")
    published(sim, "abc")
    assert reader(sim, start="now").position.g == 3


@pytest.mark.slow
@pytest.mark.parametrize("by", [1, 2])
def test_unsubscribed_id_with_pending_events_resumes_after_two_splits(by: int) -> None:
    sim = Simulation()
    with sim.subscriber("a") as first:
        expected = published(sim, "a")
        first.unsubscribe()
    for _ in range(2):
        for _ in range(40):
            published(sim, "b")
        split(sim, by)
    second = sim.subscriber("a")
    expected += published(sim, "a")
    assert values(list(iter(lambda: second.poll(200), None))) == expected


@pytest.mark.parametrize("who", ["reader", "subscriber"])
def test_earliest_is_after_two_splits_if_all_stamps_between_them_expired(who: str) -> None:
    sim = Simulation(stamps_partitions=1)
    for by in (2, 4):
        published(sim, "abc")
        split(sim, by)
    expire(sim, range(1, 2))
    expected = published(sim, "abc")
    if who == "reader":
        assert values(list(reader(sim, until="now"))) == expected
    else:
        assert rest(sim.subscriber("abc", start="earliest", on_lost="skip")) == expected


def test_stamps_before_a_split_are_not_scanned_if_new_partitions_are_trimmed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The few allowed scans are reserved for stamps that retention deletes during the search."""
    monkeypatch.setattr("totalorder.subscriber.fetch.seek._MAX_WALKS", 1)
    sim = Simulation()
    published(sim, "abc")
    split(sim)
    published(sim, "abc")
    expire(sim, range(2, 8))
    expected = published(sim, "abc")
    assert values(list(reader(sim, until="now"))) == expected

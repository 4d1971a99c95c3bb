"""`stop(drain=True)` delivers the events that are already stamped, and then ends."""

import asyncio
import itertools
import random
from typing import Any

import pytest
from sim.small_domain import Simulation, await_ready, take

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.transport import Partition, Record
from totalorder.subscriber import Event, Subscriber
from totalorder.testing.kafka import SimTransport


def drained(subscriber: Subscriber[Any]) -> list[Any]:
    """Take and acknowledge events until iteration ends. No minute may pass without an event."""
    found = []
    subscriber.stop(drain=True)
    while (event := subscriber.poll(60)) is not None:
        subscriber.ack(event)
        found.append(event)
        assert len(found) < 500
    assert subscriber.stopped
    return found


def published(sim: Simulation, count: int, topics: str = "ab") -> None:
    for number in range(count):
        sim.publish(topics[number % len(topics)])


def numbers(events: list[Event]) -> list[int]:
    return [int((event.value or b"")[1:]) for event in events]


@pytest.mark.parametrize("min_subscriptions", [1, 2])
@pytest.mark.parametrize("max_buffered", [1, 1_000])
def test_drain_delivers_all_stamped_events_and_ends(min_subscriptions: int, max_buffered: int) -> None:
    sim = Simulation(min_subscriptions=min_subscriptions)
    subscriber = sim.subscriber("ab", max_buffered=max_buffered)
    for _ in range(4):
        published(sim, 10)
        sim.tick(0)
    assert sorted(numbers(drained(subscriber))) == list(range(1, 41))


@pytest.mark.parametrize("min_subscriptions", [1, 2])
def test_drain_ends_although_events_keep_arriving(min_subscriptions: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The subscriber polls before each event, so that some event is always ready."""
    monkeypatch.setattr("totalorder.subscriber.session.session._NEWS_S", 0.0)
    sim = Simulation(min_subscriptions=min_subscriptions)
    sim.subscriber("ab", id="other")
    subscriber = sim.subscriber("ab")
    published(sim, 10)
    sim.tick(0)
    subscriber.stop(drain=True)
    found = []
    for event in itertools.islice(subscriber, 200):
        found.append(event)
        published(sim, 2)
    assert 10 <= len(found) < 100
    assert numbers(found) == list(range(1, len(found) + 1))


@pytest.mark.slow
def test_later_events_do_not_prolong_a_slow_drain() -> None:
    """With one ack per event, events arrive faster than they are taken, and many are always ready."""
    sim = Simulation()
    transport = SimTransport(sim.kafka, sim.rng, sim.tick, most=1_000, fair=True)
    subscriber = sim.subscriber("ab", transport=transport)
    published(sim, 200)
    await_ready(subscriber, 200)
    found, there = [], 0
    for event in subscriber:
        subscriber.ack(event)
        found.append(event)
        published(sim, 3)
        sim.tick(0.01)
        if len(found) == 50:
            there = sim.count
            subscriber.stop(drain=True)
    assert numbers(found) == list(range(1, len(found) + 1))
    assert there <= len(found) < there + 10


def test_drain_without_events_ends_at_once() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab")
    published(sim, 3)
    take(subscriber, 3)
    started = sim.now
    assert drained(subscriber) == []
    assert sim.now - started < 3


def test_drain_needs_no_sequencer() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab")
    published(sim, 6)
    sim.tick(0)
    sim.running = False
    published(sim, 6)
    assert numbers(drained(subscriber)) == [1, 2, 3, 4, 5, 6]


def test_drain_does_not_wait_for_unstamped_events() -> None:
    """This holds for any number of them, even if their partition is paused."""
    sim = Simulation()
    subscriber = sim.subscriber("ab", max_buffered=3)
    published(sim, 6)
    sim.tick(0)
    sim.running = False
    published(sim, 60)
    assert numbers(drained(subscriber)) == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("writes", range(1, 5))
def test_drain_does_not_wait_for_a_partly_stamped_batch(writes: int) -> None:
    sim = Simulation(stamps_partitions=3)
    subscriber = sim.subscriber("abc")
    published(sim, 6, "abc")
    sim.tick(0)
    sim.running = False
    published(sim, 6, "abc")
    sim.sequencer.run(crash_after=writes)
    found = numbers(drained(subscriber))
    assert found[:6] == [1, 2, 3, 4, 5, 6]
    subscriber.close()
    sim.running = True
    assert sorted(found + numbers(drained(sim.subscriber("abc")))) == list(range(1, 13))


def test_drain_continues_through_a_topic_change() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a")
    published(sim, 4, "a")
    sim.tick(0)
    subscriber.subscribe(["b"])
    published(sim, 4, "b")
    sim.tick(0)
    assert [event.topic for event in drained(subscriber)] == ["a"] * 4 + ["b"] * 4


def test_unacknowledged_events_are_redelivered() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab")
    published(sim, 4)
    sim.tick(0)
    subscriber.stop(drain=True)
    events = list(subscriber)
    subscriber.ack(events[1])
    subscriber.close()
    assert numbers(drained(sim.subscriber("ab"))) == [3, 4]


def test_plain_stop_ends_a_drain() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab")
    published(sim, 4)
    sim.tick(0)
    subscriber.stop(drain=True)
    assert next(subscriber).value == b"a1"
    subscriber.stop()
    assert list(subscriber) == []


def test_drain_ends_batch_polling() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab")
    published(sim, 20)
    sim.tick(0)
    subscriber.stop(drain=True)
    found: list[Event] = []
    while not subscriber.stopped:
        found += subscriber.poll_batch(7, 0.3)
    assert numbers(found) == list(range(1, 21))


class GrantsLast(SimTransport):
    """Delays responses, so that stamps wait for a record that is written but not yet read."""

    def __init__(self, sim: Simulation, after: int) -> None:
        super().__init__(sim.kafka, sim.rng, sim.tick, most=100, fair=True)
        self.after: int | None = None
        self.polls = after

    def poll(self, timeout_s: float) -> list[Record]:
        grants = Partition("d.grants", 0)
        if self.after is not None and self.polls:
            self.polls -= 1
            self.paused.add(grants)
        else:
            self.paused.discard(grants)
        return super().poll(timeout_s)


def test_drain_reads_the_responses_that_stamps_depend_on() -> None:
    sim = Simulation()
    transport = GrantsLast(sim, 20)
    subscriber = sim.subscriber("a", transport=transport)
    published(sim, 4)
    sim.subscriber("c", id="other")
    published(sim, 4)
    sim.tick(0)
    transport.after = 0
    subscriber.stop(drain=True)
    found = []
    for _ in range(100):
        try:
            event = next(subscriber)
        except StopIteration:
            break
        found.append(event)
    assert numbers(found) == [1, 3, 5, 7]


def test_drain_tolerates_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("ab", transport=transport)
    published(sim, 4)
    sim.tick(0)
    ends, silent = transport.end_offsets, [0]

    def fail(partitions: Any, *, once: bool = False) -> dict[Partition, int]:
        if any(at.topic == "d.stamps" for at in partitions) and silent[0] < 5:
            silent[0] += 1
            raise BrokerUnavailable("silence")
        return ends(partitions, once=once)

    monkeypatch.setattr(transport, "end_offsets", fail)
    assert numbers(drained(subscriber)) == [1, 2, 3, 4]
    assert silent == [5]


@pytest.mark.parametrize("seed", range(15))
def test_drain_delivers_every_event_stamped_before_it(seed: int) -> None:
    rng = random.Random(seed)
    sim = Simulation(stamps_partitions=rng.choice([1, 2, 4]), min_subscriptions=rng.choice([1, 2]))
    sim.rng.seed(seed)
    subscriber = sim.subscriber("ab", max_buffered=rng.choice([1, 5, 1_000]))
    got = []
    for _ in range(rng.randrange(30)):
        published(sim, rng.randrange(4), "abc")
        sim.tick(0)
        if rng.random() < 0.4 and (event := subscriber.poll(0)) is not None:
            got.append(event)
    expected = {event for event in range(1, sim.count + 1) if event}
    subscriber.stop(drain=True)
    for event in itertools.islice(subscriber, 500):
        got.append(event)
        published(sim, rng.randrange(3), "abc")
    assert subscriber.stopped
    read = {record.value for at in (0, 1) for record in sim.kafka.logs.get(Partition("c", at), [])}
    others = {int((value or b"")[1:]) for value in read}
    assert expected - others <= set(numbers(got))
    assert len(set(numbers(got))) == len(got)


def test_async_subscriber_drains_too() -> None:
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("ab") as subscriber:
            published(sim, 9)
            sim.tick(0)
            subscriber.stop(drain=True)
            assert not subscriber.stopped
            found = [event async for event in subscriber]
            assert numbers(found) == list(range(1, 10))
            assert subscriber.stopped

    asyncio.run(main())

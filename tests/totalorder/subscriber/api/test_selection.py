"""`where=` on Subscriber, AsyncSubscriber and Reader, and a Reader's frontier, over in-memory Kafka."""

import asyncio
import json
import sqlite3
from contextlib import closing

import pytest
from sim.small_domain import Simulation, take

from totalorder.errors import SettingsError
from totalorder.kafka.transport import Partition
from totalorder.subscriber import Lost, Reader, SqlitePositions


def publish(sim, numbers, topics="ab"):
    for number in numbers:
        sim.publish(topics[number % len(topics)], json.dumps({"i": number, "rest": number % 7}))
    sim.tick(1)


def reader_of(sim, topics="ab", **settings):
    return Reader(list(topics), domain="d", transport=sim.transport(), clock=lambda: sim.now, **settings)


def numbers(events):
    return [json.loads(event.value)["i"] for event in events]


def by_batches(source, size):
    return [event for batch in iter(lambda: source.poll_batch(size, 120) or None, None) for event in batch]


@pytest.mark.slow
@pytest.mark.parametrize("size", [None, 1, 3, 1_000])
def test_readers_and_subscribers_return_the_matching_events_in_order(size):
    sim = Simulation()
    subscriber = sim.subscriber("ab", where="rest IN (2, 3)", max_buffered=5)
    publish(sim, range(100))
    expected = [number for number in numbers(reader_of(sim, until="now")) if number % 7 in (2, 3)]
    for source in (subscriber, reader_of(sim, where="rest IN (2, 3)", max_buffered=5)):
        events = by_batches(source, size) if size else list(iter(lambda source=source: source.poll(120), None))
        assert numbers(events) == expected
    assert (subscriber.metrics().delivered, subscriber.metrics().filtered) == (28, 72)


def test_an_async_subscriber_filters_too():
    async def run():
        sim = Simulation()
        async with sim.async_subscriber("a", where="rest = 0") as subscriber:
            publish(sim, range(20), "a")
            return [await subscriber.poll(60) for _ in range(3)]

    assert sorted(numbers(asyncio.run(run()))) == [0, 7, 14]


def test_the_saved_position_advances_while_nothing_matches():
    sim = Simulation()
    subscriber = sim.subscriber("ab", where="i < 0")
    publish(sim, range(30))
    assert subscriber.poll(10) is None
    publish(sim, [30])
    assert numbers(take(sim.subscriber("ab"), 1)) == [30], "the first process was never closed"


@pytest.mark.parametrize("acknowledged", [True, False])
@pytest.mark.parametrize("batches", [True, False])
def test_dropped_events_never_acknowledge_a_returned_one(acknowledged, batches):
    sim = Simulation()
    with sim.subscriber("ab", where="i = 4") as subscriber:
        publish(sim, range(10))
        (event,) = by_batches(subscriber, 3) if batches else iter(lambda: subscriber.poll(120), None)
        if acknowledged:
            subscriber.ack(event)
    publish(sim, [10])
    assert numbers(take(sim.subscriber("ab", where="i IN (4, 10)"), 1)) == [10 if acknowledged else 4]


def test_a_store_continues_after_the_last_acknowledged_match(tmp_path):
    sim, path = Simulation(), tmp_path / "shop.db"
    with sim.subscriber("ab", where="rest = 3", positions=SqlitePositions(path)) as subscriber:
        publish(sim, range(30))
        for _ in range(2):
            event = subscriber.poll(60)
            with closing(sqlite3.connect(path)) as connection, connection:
                subscriber.ack(event, within=connection)
        assert numbers(by_batches(subscriber, 10)) == [17, 24]
    again = sim.subscriber("ab", where="rest = 3", positions=SqlitePositions(path))
    assert numbers(by_batches(again, 10)) == [17, 24]


def test_a_drain_ends_when_the_rest_is_dropped():
    sim = Simulation()
    subscriber = sim.subscriber("ab", where="i = 2")
    publish(sim, range(30))
    subscriber.stop(drain=True)
    assert numbers(subscriber) == [2]


def test_a_loss_passes_every_filter():
    sim = Simulation()
    sim.tick(0)
    publish(sim, range(4), "a")
    start = reader_of(sim, "a").position.at(0)
    sim.kafka.trim(Partition("a", 1), 1)
    found = list(reader_of(sim, "a", where="i < 0", start=start, until="now", on_lost="skip"))
    assert [type(each) for each in found] == [Lost]


def test_a_bad_filter_is_refused_before_anything_is_requested():
    sim = Simulation()
    with pytest.raises(SettingsError, match="Invalid filter"):
        sim.subscriber("a", where="a >")
    assert sim.now == 0


def test_the_frontier_advances_while_the_topics_are_idle():
    sim = Simulation(stamps_partitions=4)
    publish(sim, [0], "a")
    reader = reader_of(sim, "a")
    first = reader.poll(60)
    publish(sim, range(5), "b")
    last, before = list(reader_of(sim, "b", until="now"))[-1], sim.now
    assert not reader.poll_batch(10, 600, progress=True)
    assert sim.now - before < 60
    assert (reader.position, reader.frontier) == (first.position, last.position)
    assert reader.silent_s == 0


def test_a_reader_that_starts_at_any_frontier_gets_exactly_the_rest():
    sim = Simulation(stamps_partitions=4)
    for start in range(0, 40, 8):
        publish(sim, range(start, start + 8), "abc")
    everything = [event.g for event in reader_of(sim, until="now")]
    reader, seen, frontiers = reader_of(sim, until="now", max_buffered=2), [], []
    while not reader.finished:
        batch = reader.poll_batch(2, 60, progress=True)
        assert batch.headers == [event.headers for event in batch]
        seen += batch.g.tolist() if batch else []
        frontiers.append(reader.frontier)
        assert seen + [event.g for event in reader_of(sim, start=reader.frontier, until="now")] == everything
    assert frontiers == sorted(frontiers)
    assert seen == everything

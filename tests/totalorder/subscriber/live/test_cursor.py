"""Events that are built ahead count as delivered only when the application has taken them."""

import asyncio
import random
from contextlib import nullcontext
from dataclasses import replace

import pytest
from live_delivery.domain import LiveSimulation, drain, values
from sim.receipts import receipts_of

from totalorder.errors import Error, ForeignEvent, HandlerFailed
from totalorder.subscriber.api.worker_thread import WorkerThread
from totalorder.subscriber.live.session import LiveSession


def write_events(sim, count=200):
    for number in range(count):
        sim.write(sim.rng.choice("ab"), str(number), time_ms=sim.rng.randint(1, 50))
        if number % 7 == 6:
            sim.sequencer.look()


@pytest.fixture
def sim():
    """A domain with 200 stamped events for the subscribers `s` and `t`."""
    sim = LiveSimulation()
    sim.live().close()
    sim.live(id="t").close()
    write_events(sim)
    sim.stamped_values()
    return sim


def unstamped(**settings):
    """Return a domain with 200 events that have no stamps, and a subscriber that is about to get them."""
    sim = LiveSimulation()
    subscriber = sim.live(**settings)
    sim.running = False
    write_events(sim)
    return sim, subscriber


def resume(sim, name="s"):
    return sim.subscriber("ab", name, live=True, live_transport=sim.transport(), save_interval_s=5)


@pytest.mark.parametrize("count", [3, 21, 110])
def test_receipts_metrics_and_the_saved_position_cover_only_taken_events(sim, count):
    with resume(sim) as subscriber:
        for _ in range(count):
            subscriber.ack(next(subscriber))
        next(subscriber)
        assert (subscriber.metrics().delivered, subscriber.metrics().unacknowledged) == (count + 1, 1)
    assert len(receipts_of(sim.kafka, "s")) == count + 1
    rest = drain(resume(sim))
    assert values(rest) == sim.stamped_values()[count:]
    assert [event.tag for event in rest[:2]] == ["redelivered", None]


@pytest.mark.parametrize("count", [3, 21, 110])
def test_every_taken_event_is_tagged_after_a_crash(sim, count):
    crashed = resume(sim)
    taken = [next(crashed) for _ in range(count)]
    again = drain(resume(sim))[:count]
    assert (values(again), {event.tag for event in again}) == (values(taken), {"redelivered"})


@pytest.mark.parametrize("seed", range(8))
def test_any_mix_of_calls_gives_each_event_once_with_its_position(sim, seed):
    rng, reader, events = random.Random(seed), sim.reader(max_buffered=20), []
    expected = list(sim.reader(live=False, until="now"))
    while len(events) < len(expected):
        events += reader.poll_batch(rng.randint(1, 5), 5) if rng.random() < 0.1 else [next(reader)]
        assert reader.frontier >= reader.position == expected[len(events) - 1].position
        if rng.random() < 0.1:
            assert reader.live_frontier >= events[-1].position
        sim.now += rng.choice([0, 0, 0, 0.03])
    assert values(events) == values(expected)
    assert [event.sequence for event in events] == list(range(1, 201))
    assert [event.position.confirmed for event in events] == [event.position for event in expected]


def test_the_fast_path_still_obeys_pause_and_close_and_refuses_foreign_events(sim):
    one, other = resume(sim), resume(sim, "t")
    foreign = [next(other) for _ in range(40)][-1]
    own = [next(one) for _ in range(21)][-1]
    with pytest.raises(ForeignEvent):
        one.ack(foreign)
    for _ in range(10):
        next(other)
        other.pause()
        assert other.poll() is None
        other.resume()
    one.close()
    for call in (one.poll, lambda: one.ack(own)):
        with pytest.raises(Error, match="closed"):
            call()


@pytest.mark.parametrize("count", [3, 21, 110])
def test_the_records_cover_only_taken_events_that_have_no_stamps(count):
    sim, subscriber = unstamped()
    with subscriber:
        for _ in range(count):
            subscriber.ack(next(subscriber))
        next(subscriber)
        metrics = subscriber.metrics()
        assert (metrics.delivered, metrics.live, metrics.unacknowledged) == (count + 1, count + 1, 1)
        sim.running = True
    assert [receipt.outcome for receipt in receipts_of(sim.kafka, "s")].count("acknowledged") == count
    assert values(drain(resume(sim))) == sim.stamped_values()[count:]


def test_a_filter_never_acknowledges_the_event_that_ends_a_block():
    for count in range(2, 8):
        sim, subscriber = unstamped(where="_topic = 'a'")
        with subscriber:
            for _ in range(count):
                subscriber.ack(next(subscriber))
            last = next(subscriber)
            sim.running = True
        successor = sim.subscriber("ab", live=True, live_transport=sim.transport(), where="_topic = 'a'")
        assert next(successor).value == last.value


def live_life(seed):
    """Return what a live application sees while the job comes and goes, and its receipts."""
    (sim, subscriber), rng, seen = unstamped(nonce="mine"), random.Random(seed), []
    while len(seen) < 200:
        event = next(subscriber)
        seen.append((event, event.position.key, event.position.record, subscriber.metrics().delivered))
        if rng.random() < 0.7:
            subscriber.ack(event)
        if rng.random() < 0.05:
            sim.now, sim.running = sim.now + rng.choice([0.002, 0.4]), rng.random() < 0.3
    sim.running = True
    subscriber.close()
    return seen, [(receipt.g, receipt.outcome) for receipt in receipts_of(sim.kafka, "s")]


@pytest.mark.parametrize("seed", range(12))
def test_live_blocks_match_checked_deliveries(seed, monkeypatch):
    found = live_life(seed)
    monkeypatch.setattr(LiveSession, "next_block", lambda *_: None)
    assert found == live_life(seed)


def test_receipts_have_the_time_at_which_each_event_was_taken():
    (sim, subscriber), times_ms = unstamped(), []
    with subscriber:
        for _ in range(100):
            subscriber.ack(next(subscriber))
            times_ms.append(int(subscriber._source.options.wall_clock() * 1000))
            sim.now += 0.0015
        sim.running = True
    assert [receipt.delivered_ms for receipt in receipts_of(sim.kafka, "s")] == times_ms


def test_an_event_of_another_domain_is_refused_although_its_number_was_delivered(sim):
    subscriber = resume(sim)
    event = [next(subscriber) for _ in range(5)][2]
    with pytest.raises(ForeignEvent):
        subscriber.ack(event._replace(origin=replace(event.origin, domain="other")))


@pytest.mark.parametrize("count", [5, 21, 110])
@pytest.mark.parametrize("end", ["stop", "failure"])
def test_run_acknowledges_exactly_the_events_that_its_handler_has_finished(sim, count, end):
    seen = []

    def handle(event):
        if len(seen) == count:
            raise ValueError("no")
        seen.append(event)
        if end == "stop" and len(seen) == count:
            subscriber.stop()

    with resume(sim) as subscriber, pytest.raises(HandlerFailed) if end == "failure" else nullcontext():
        subscriber.run(handle, signals=False)
    assert values([*seen, *drain(resume(sim))]) == sim.stamped_values()
    assert len(seen) == count


def test_a_call_from_a_handler_ends_the_block_without_repeating_its_rest(sim):
    seen = []

    def handle(event):
        seen.append(event)
        if len(seen) % 10 == 0:
            subscriber.save()
        if len(seen) == 200:
            subscriber.stop()

    with resume(sim) as subscriber:
        subscriber.run(handle, signals=False)
    assert values(seen) == sim.stamped_values()


# --- a service that is behind -----------------------------------------------------------------------------------------


def by_run(subscriber, seen):
    def handle(event):
        seen.append(event)
        if len(seen) == 200:
            subscriber.stop()

    async def handle_async(event):
        handle(event)

    return subscriber.run(handle_async if hasattr(subscriber, "start") else handle, signals=False)


def by_position(subscriber, seen):
    while len(seen) < 200:
        seen.append(next(subscriber))
        subscriber.ack(seen[-1])
        assert subscriber.position.g >= 0


def by_batches(subscriber, seen):
    while len(seen) < 200:
        seen += (batch := subscriber.poll_batch(2, 1))
        subscriber.ack(batch)


async def by_async_for(subscriber, seen):
    while len(seen) < 200:
        seen.append(await anext(subscriber))
        await subscriber.ack(seen[-1])


async def by_async_batches(subscriber, seen):
    while len(seen) < 200:
        seen += (batch := await subscriber.poll_batch(2, 1))
        await subscriber.ack(batch)


def writes_of(sim):
    logs = sim.kafka.logs.items()
    return sum(len(log) for at, log in logs if at.topic in ("d.positions", "d.receipts"))


@pytest.mark.parametrize("read", [by_run, by_position, by_batches])
def test_a_service_that_is_behind_does_not_save_for_each_event(sim, read):
    before, seen = writes_of(sim), []
    with sim.subscriber("ab", live=True, live_transport=sim.transport()) as subscriber:
        read(subscriber, seen)
    assert values(seen) == sim.stamped_values()
    assert writes_of(sim) - before < 30


@pytest.mark.parametrize("read", [by_run, by_async_for, by_async_batches])
def test_an_asyncio_service_that_is_behind_neither_saves_nor_changes_threads_for_each_event(sim, read, monkeypatch):
    before, seen, calls = writes_of(sim), [], []
    submit = WorkerThread.submit
    monkeypatch.setattr(WorkerThread, "submit", lambda *arguments: calls.append(arguments) or submit(*arguments))

    async def main():
        async with sim.async_subscriber("ab", live=True, live_transport=sim.transport()) as subscriber:
            await read(subscriber, seen)

    asyncio.run(main())
    assert values(seen) == sim.stamped_values()
    assert writes_of(sim) - before < 30
    assert read is by_async_batches or len(calls) < 50

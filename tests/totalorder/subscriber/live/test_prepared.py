"""Events that are built ahead count as delivered only when the application has taken them."""

import random

import pytest
from live_delivery.domain import LiveSimulation, drain, values
from sim.receipts import receipts_of

from totalorder.errors import Error, ForeignEvent


@pytest.fixture
def sim():
    """A domain with 200 stamped events for the subscribers `s` and `t`."""
    sim = LiveSimulation()
    sim.live().close()
    sim.live(id="t").close()
    for number in range(200):
        sim.write(sim.rng.choice("ab"), str(number), time_ms=sim.rng.randint(1, 50))
        if number % 7 == 6:
            sim.sequencer.look()
    sim.stamped_values()
    return sim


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

"""A subscriber that stays behind because it saves every `ack` logs the remedy once. No other subscriber does."""

import asyncio
import logging
from itertools import islice

import pytest
from live_delivery.domain import LiveSimulation
from sim.small_domain import Simulation, take

from totalorder.subscriber import SqlitePositions
from totalorder.subscriber.monitoring.slow_saves import BATCH_EVENTS, WINDOW_S
from totalorder.testing.kafka import SimTransport

SAVE_S = 0.1
EVENTS = round(2.5 * WINDOW_S / SAVE_S)
"""A backlog that lasts for more than two windows."""


@pytest.fixture
def warnings(caplog):
    caplog.set_level(logging.WARNING, "totalorder.subscriber")
    return lambda: [text for text in caplog.messages if "every ack" in text]


def slow_transport(sim, save_s=lambda: SAVE_S):
    """Return a transport on which writing a position takes time."""
    transport = SimTransport(sim.kafka, sim.rng, sim.tick, most=1_000, fair=True)
    send = transport.send

    def slow_send(partition, *arguments, **settings):
        sim.now += save_s() if partition.topic == "d.positions" else 0.0
        return send(partition, *arguments, **settings)

    transport.send = slow_send
    return transport


def publish(sim, count):
    for _ in range(count):
        sim.publish("a")
    while sim.sequencer.run():
        pass


def behind(sim, count=EVENTS, **settings):
    subscriber = sim.subscriber("a", transport=slow_transport(sim), **settings)
    publish(sim, count)
    return subscriber


def handle(subscriber, sim, count=EVENTS, handler_s=0.0, **settings):
    def handler(event, *_):
        sim.now += handler_s
        if event.sequence == count:
            subscriber.stop()

    with subscriber:
        subscriber.run(handler, signals=False, **settings)


@pytest.mark.parametrize("max_buffered", [1, 1_000])
def test_polling_logs_the_cause_and_the_remedy_once(warnings, max_buffered):
    take(behind(Simulation(), max_buffered=max_buffered), EVENTS)
    (text,) = warnings()
    assert text.startswith("subscriber 's' of domain 'd' is behind because every ack waits for Kafka")
    assert all(remedy in text for remedy in ("live=True", "save_interval_s", "poll_batch"))


def test_iterating_logs_it(warnings):
    subscriber = behind(Simulation())
    for event in islice(subscriber, EVENTS):
        subscriber.ack(event)
    assert len(warnings()) == 1


@pytest.mark.parametrize(("handler_s", "expected"), [(0.0, 1), (SAVE_S / 2, 1), (4 * SAVE_S, 0)])
def test_run_logs_it_unless_the_handler_is_slower(warnings, handler_s, expected):
    sim = Simulation()
    handle(behind(sim), sim, handler_s=handler_s)
    assert len(warnings()) == expected


@pytest.mark.parametrize("uses_run", [False, True])
def test_asyncio_logs_it(warnings, uses_run):
    sim = Simulation()

    async def main():
        async with sim.async_subscriber("a", transport=slow_transport(sim)) as subscriber:

            async def handler(event):
                if event.sequence == EVENTS:
                    subscriber.stop()

            publish(sim, EVENTS)
            if uses_run:
                await subscriber.run(handler, signals=False)
            else:
                async for event in subscriber:
                    await subscriber.ack(event)
                    await handler(event)

    asyncio.run(asyncio.wait_for(main(), 60))
    assert len(warnings()) == 1


def test_live_is_not_suggested_where_it_is_unavailable(warnings):
    take(behind(Simulation(min_subscriptions=2)), EVENTS)
    (text,) = warnings()
    assert "save_interval_s" in text
    assert "live" not in text


def test_an_earlier_slow_handler_does_not_hide_it(warnings):
    sim = Simulation()
    subscriber = behind(sim)
    for _ in range(20):
        take(subscriber, 1)
        sim.now += 2.0
    assert warnings() == []
    take(subscriber, EVENTS - 20)
    assert len(warnings()) == 1


def test_short_catch_ups_are_not_reported(warnings):
    sim = Simulation()
    subscriber = behind(sim, 0)
    for _ in range(5):
        publish(sim, 40)
        take(subscriber, 40)
    assert sim.now > 2 * WINDOW_S
    assert warnings() == []


def test_keeping_up_is_not_reported_even_if_saves_take_most_of_the_time(warnings):
    sim = Simulation()
    subscriber = behind(sim, 0)
    for _ in range(EVENTS):
        publish(sim, 1)
        subscriber.ack(next(filter(None, (subscriber.poll(0) for _ in range(1_000)))))
    assert warnings() == []


def test_a_broker_that_hangs_once_is_not_reported(warnings):
    sim, delays = Simulation(), []
    subscriber = sim.subscriber("a", transport=slow_transport(sim, lambda: delays.pop() if delays else 0.001))
    publish(sim, 50)
    take(subscriber, 10)
    event = subscriber.poll(60)
    delays.append(2 * WINDOW_S)
    subscriber.ack(event)
    take(subscriber, 39)
    assert not delays
    assert warnings() == []


def test_acknowledging_batches_is_not_reported(warnings):
    sim = Simulation()
    subscriber = sim.subscriber("a", transport=slow_transport(sim, lambda: 0.9))
    publish(sim, 20 * BATCH_EVENTS)
    for _ in range(20):
        subscriber.ack(list(islice(subscriber, BATCH_EVENTS))[-1])
    assert warnings() == []


@pytest.mark.parametrize("remedy", ["live", "save_interval_s", "positions", "concurrency"])
def test_a_subscriber_whose_acks_do_not_save_is_not_reported(warnings, monkeypatch, tmp_path, remedy):
    monkeypatch.setattr("totalorder.subscriber.monitoring.slow_saves.MIN_SHARE", 0.0)  # any saves would be too slow
    sim = LiveSimulation()
    settings = {
        "live": {"live": True, "live_transport": sim.transport()},
        "save_interval_s": {"save_interval_s": 1.0},
        "positions": {"positions": SqlitePositions(tmp_path / "shop.db")},
    }
    subscriber = behind(sim, **settings.get(remedy, {}))
    handle(subscriber, sim, handler_s=SAVE_S / 2, concurrency=2 if remedy == "concurrency" else None)
    assert sim.now > WINDOW_S
    assert warnings() == []

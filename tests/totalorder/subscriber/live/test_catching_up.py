"""A live reader that is behind catches up, and says so if it cannot. The clock is simulated."""

import logging
from types import SimpleNamespace

import pytest
from live_delivery.domain import LiveSimulation, drain, values

from totalorder.subscriber.live.schedule import StampSchedule
from totalorder.subscriber.session.reservations import Reservations
from totalorder.testing.kafka import SimTransport

SLICE_S, SLICE_EVENTS = 0.01, 40


class Load:
    """Writes a slice every SLICE_S, and has each reservation take as long. The job is stopped."""

    def __init__(self, sim, monkeypatch):
        self.sim, self.at, self.events, self.reservations = sim, sim.now, 0, 0
        sim.running, reserve = False, Reservations.reserve

        def slowly(reservations, through):
            self.reservations += 1
            self.run(SLICE_S)
            reserve(reservations, through)

        monkeypatch.setattr(Reservations, "reserve", slowly)

    def run(self, seconds):
        self.sim.now += seconds
        while self.at + SLICE_S <= self.sim.now:
            for _ in range(SLICE_EVENTS):
                self.sim.write("a", str(self.events))
                self.events += 1
            self.sim.sequencer.look()
            self.at += SLICE_S


def test_a_subscriber_that_is_behind_does_not_reserve_slice_by_slice(monkeypatch):
    sim = LiveSimulation()
    subscriber = sim.live(live_transport=SimTransport(sim.kafka, sim.rng, sim.tick, most=10**6, fair=True))
    load, received = Load(sim, monkeypatch), []
    load.run(2)
    waiting = load.events
    for _ in range(1_000):
        received += subscriber.poll_batch(5_000).value
        if len(received) >= waiting:
            break
    assert received[:waiting] == [b"%d" % number for number in range(waiting)]
    assert load.reservations <= 6
    assert load.events - len(received) < waiting / 10


def test_a_slow_application_does_not_reserve_its_whole_backlog():
    sim = LiveSimulation()
    crashed = sim.live()
    sim.running = False
    for number in range(600):
        sim.write("a", str(number))
        sim.now += 0.1
        sim.sequencer.look()
    for _ in range(50):
        next(crashed)
        sim.now += 0.2
    sim.running = True
    again = drain(sim.subscriber("ab", "s", live=True, live_transport=sim.transport()))
    assert 50 <= sum(event.tag == "redelivered" for event in again) < 200


@pytest.mark.parametrize(("speed", "span_s", "interval_s"), [(5, 3, 2), (1, 3, 0.25), (5, 0, 0.25)])
def test_only_a_reader_that_is_catching_up_puts_off_the_stamps_and_not_for_long(speed, span_s, interval_s):
    machine = SimpleNamespace(frontier_ms=0, queue=SimpleNamespace(span_s=span_s))
    schedule, now = StampSchedule(machine), 0
    schedule.note_read(now)
    while not schedule.is_due(now) and now < 10:
        now += 0.125
        machine.frontier_ms = 1000 * speed * now
    assert now == interval_s


def warnings(caplog):
    return [record.message for record in caplog.records if "has not been live" in record.message]


@pytest.mark.parametrize("kind", ["live", "reader"])
def test_falling_behind_is_reported_once_and_shows_in_the_share(caplog, kind):
    caplog.set_level(logging.INFO)
    sim = LiveSimulation()
    stream = getattr(sim, kind)()
    assert stream.metrics().live_share is None

    def keep_up():
        sim.running = False
        for _ in range(15):
            sim.write("a", "live")
            assert values(drain(stream)) == ["live"]
        assert stream.metrics().live_share == 1

    sim.write("a", "first")
    drain(stream)
    keep_up()
    assert warnings(caplog) == []
    for _ in range(40):
        sim.write("a", "late")
    sim.stamped_values()
    for _ in range(40):
        sim.now += 0.5
        next(stream)
    (message,) = warnings(caplog)
    assert "more events are waiting than this process has been able to take" in message
    assert stream.metrics().live_share == 0
    drain(stream)
    keep_up()
    assert "delivery is live again" in caplog.text


def test_the_warning_names_a_slice_that_only_the_job_can_order(caplog):
    sim = LiveSimulation()
    subscriber = sim.live()
    sim.running = False
    for _ in range(sim.sequencer.backlog_above + 1):
        sim.write("a", "x")
    for _ in range(10):
        assert subscriber.poll(1) is None
        sim.write("a", "x")
    (message,) = warnings(caplog)
    assert "its next events are in an oversized slice" in message

"""`initial` applies only to an id that has no saved position."""

import sqlite3
from contextlib import closing, suppress
from datetime import UTC, datetime

import pytest
from live_delivery.domain import LiveSimulation, drain, values

import totalorder as to
from totalorder.testing.kafka import SimCrash


@pytest.fixture
def sim():
    sim = LiveSimulation()
    for value in "123":
        publish(sim, value)
    return sim


def publish(sim, value, topic="a"):
    sim.write(topic, value)
    sim.tick(1)


def test_only_the_first_process_of_an_id_starts_at_a_position(sim):
    with sim.reader(live=False) as reader:
        first = reader.poll(60).position
    with sim.subscriber("a", initial=first) as subscriber:
        subscriber.ack(event := subscriber.poll(60))
        assert event.value == b"2"
    for initial in (first, "earliest", to.Position("other", "x", 1)):
        with sim.subscriber("a", initial=initial) as subscriber:
            assert values(drain(subscriber)) == ["3"]


def test_an_id_that_started_without_it_or_has_unsubscribed_keeps_its_position(sim):
    sim.subscriber("a").close()
    with sim.subscriber("a", initial="earliest") as subscriber:
        assert subscriber.poll(5) is None
        subscriber.unsubscribe(drain=False)
    with sim.subscriber("a", initial="earliest") as subscriber:
        assert subscriber.poll(5) is None


def test_start_overrides_it(sim):
    with sim.subscriber("a", start="now", initial="earliest") as subscriber:
        assert subscriber.poll(5) is None


@pytest.mark.parametrize("live", [False, True])
def test_a_pattern_starts_at_the_earliest_event_once(sim, live):
    def start():
        settings = sim.settings("s", None) | {"live": live, "live_transport": sim.transport()}
        return to.Subscriber(pattern="a|b", initial="earliest", **settings)

    with start() as subscriber:
        assert values(drain(subscriber, ack=True)) == ["1", "2", "3"]
    publish(sim, "4", "b")
    with start() as subscriber:
        assert values(drain(subscriber, ack=True)) == ["4"]


@pytest.mark.slow
@pytest.mark.parametrize("has_store", [False, True])
def test_no_event_is_lost_wherever_the_first_start_is_killed(sim, tmp_path, has_store):
    killed = []
    for calls in range(1, 19):
        path, transport = tmp_path / f"{calls}.db", sim.transport()
        settings = {"id": f"s{calls}", "initial": "earliest"}
        transport.crash_in, first = calls, None
        with suppress(SimCrash):
            first = sim.subscriber("a", transport=transport, **settings, **store(path, has_store))
        with sim.subscriber("a", **settings, **store(path, has_store)) as second:
            assert values(drain(second)) == ["1", "2", "3"]
        killed.append(first is None)
    assert killed[:5] + killed[-5:] == [True] * 5 + [False] * 5


def store(path, has_store):
    return {"positions": to.SqlitePositions(path)} if has_store else {}


def test_a_start_that_fails_after_its_save_leaves_no_gap(sim, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("totalorder.subscriber.session.observer.Observer.started", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            sim.subscriber("a", initial="earliest")
    sim.tick(1)
    publish(sim, "4")
    with sim.subscriber("a", initial="earliest") as subscriber:
        assert values(drain(subscriber)) == ["1", "2", "3", "4"]


@pytest.mark.parametrize("live", [False, True])
def test_a_store_applies_each_event_once_across_restarts(sim, tmp_path, live):
    seen = []
    for _ in range(3):
        settings = {"live": live, "live_transport": sim.transport(), **store(tmp_path / "db", True)}
        with (
            sim.subscriber("a", initial="earliest", **settings) as subscriber,
            closing(sqlite3.connect(tmp_path / "db")) as database,
            database,
        ):
            database.execute("BEGIN")
            seen.append(subscriber.poll(60))
            subscriber.ack(seen[-1], within=database)
    assert values(seen) == ["1", "2", "3"]


@pytest.mark.parametrize(
    ("initial", "message"),
    [
        ("saved", "initial = 'saved' is unknown"),
        (datetime(2020, 1, 1), "initial = .* has no time zone"),  # noqa: DTZ001
        (datetime(2999, 1, 1, tzinfo=UTC), "initial = .* is in the future"),
    ],
)
def test_a_bad_value_is_refused_and_a_corrected_one_applies(sim, initial, message):
    with pytest.raises(to.SettingsError, match=message):
        sim.subscriber("a", initial=initial)
    with sim.subscriber("a", initial="earliest") as subscriber:
        assert values(drain(subscriber)) == ["1", "2", "3"]

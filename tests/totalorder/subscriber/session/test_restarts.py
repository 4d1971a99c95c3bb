"""A refused start changes nothing, and a restart adds no topic whose events it would miss."""

import sqlite3
from contextlib import closing
from datetime import UTC, datetime

import pytest
from live_delivery.domain import LiveSimulation, drain, values

import totalorder as to
from totalorder.kafka.transport import Partition

CONTROL = Partition("d.control", 0)


class Domain(LiveSimulation):
    is_live = False

    def publish(self, topic, text):
        self.write(topic, text)
        self.tick(1)

    def start(self, topics=None, **settings):
        settings |= self.settings("s", None) | {"live": self.is_live, "live_transport": self.transport()}
        return to.Subscriber(topics and list(topics), **settings)

    def received(self, topics=None, **settings):
        with self.start(topics, **settings) as subscriber:
            return values(drain(subscriber, ack="positions" not in settings))


@pytest.fixture(params=["stamped", "live"])
def sim(request):
    sim = Domain()
    sim.is_live = request.param == "live"
    return sim


def apply_next(subscriber, path):
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("BEGIN")
        subscriber.ack(event := subscriber.poll(60), within=database)
    return event.value


# --- a refused start --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("database", "message"),
    [(None, "Position store required"), ("empty", "Stored position is missing"), ("old", "is out of date")],
)
def test_a_start_with_the_wrong_store_leaves_even_a_running_process_alone(sim, tmp_path, database, message):
    path = tmp_path / "db"
    sim.start("a", positions=to.SqlitePositions(path)).close()
    with closing(sqlite3.connect(path)) as source, closing(sqlite3.connect(tmp_path / "old")) as copy:
        source.backup(copy)
    sim.publish("a", "1")
    with sim.start("a", positions=to.SqlitePositions(path)) as subscriber:
        apply_next(subscriber, path)

    with sim.start("a", positions=to.SqlitePositions(path)) as subscriber:
        requests = sim.kafka.end(CONTROL)
        with pytest.raises(to.Error, match=message):
            sim.start("b", initial="now", positions=database and to.SqlitePositions(tmp_path / database))
        assert sim.kafka.end(CONTROL) == requests
        sim.publish("a", "2")
        assert apply_next(subscriber, path) == b"2"


def test_a_stopped_service_gets_what_is_published_after_a_refused_command(sim, tmp_path):
    store = to.SqlitePositions(tmp_path / "db")
    sim.start("a", positions=store).close()
    with pytest.raises(to.SettingsError, match="Position store required"):
        sim.start("b")
    sim.publish("a", "order")
    assert sim.received("a", positions=store) == ["order"]


@pytest.mark.parametrize("compacts", [False, True])
@pytest.mark.parametrize("initial", ["now", "complete"])
@pytest.mark.parametrize("is_job_down", [False, True])
def test_a_start_that_fails_after_its_request_leaves_the_topics_unchanged(sim, is_job_down, initial, compacts):
    def tick(timeout_s):
        if sim.kafka.end(CONTROL) > requests:
            published.append(str(len(published)))
            sim.write("a", published[-1])
            sim.write("b", "other")
        Domain.tick(sim, timeout_s)

    with sim.start("a", initial=initial) as subscriber:
        beyond = subscriber.position.at(10**6)
    published = []
    requests = sim.kafka.end(CONTROL)
    sim.tick = tick
    sim.running = not is_job_down
    with pytest.raises(to.SequencerUnavailable if is_job_down else to.SettingsError):
        sim.start("b", start=beyond, start_timeout_s=2)

    sim.running = True
    sim.tick(1)
    del sim.tick
    if compacts:
        sim.kafka.compact(Partition("d.grants", 0))
    assert published
    assert sorted(sim.received("a", initial=initial)) == sorted(published)


# --- added topics -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("choice", [{"topics": "ab"}, {"pattern": "a|b"}])
@pytest.mark.parametrize("initial", ["complete", "earliest", datetime.fromtimestamp(0, UTC)])
def test_a_topic_with_events_is_added_only_where_the_caller_says(sim, initial, choice):
    sim.publish("b", "missed")
    sim.publish("a", "1")
    assert sim.received("a", initial=initial) == ["1"]
    for _ in range(2):
        with pytest.raises(to.SettingsError, match=r"Added topic has earlier events.* to 'b'"):
            sim.start(**choice, initial=initial)

    sim.publish("a", "2")
    sim.publish("b", "missed")
    assert sim.received("a", initial=initial) == ["2"]
    sim.start(**choice, initial="now").close()
    sim.publish("b", "3")
    assert sim.received(**choice, initial=initial) == ["3"]


@pytest.mark.parametrize("topics", ["ab", "az"])
def test_a_topic_without_events_is_just_added(sim, topics):
    sim.start("a", initial="complete").close()
    sim.publish("a", "1")
    sim.start(topics, initial="complete").close()
    sim.publish("b", "2")
    assert sim.received(topics, initial="complete") == ["1", "2"][: 1 + ("b" in topics)]


def test_a_topic_that_gets_its_first_event_just_before_the_grant_is_refused_and_not_added(sim, monkeypatch):
    sim.start("a", initial="complete").close()
    with monkeypatch.context() as patch:
        patch.setattr("totalorder.subscriber.session.startup.has_events", lambda *_, **__: sim.publish("b", "early"))
        with pytest.raises(to.SettingsError, match="Added topic has earlier events"):
            sim.start("ab", initial="complete")
    sim.publish("b", "later")
    with pytest.raises(to.SettingsError, match="Added topic has earlier events"):
        sim.start("ab", initial="complete")
    sim.publish("a", "1")
    assert sim.received("a", initial="complete") == ["1"]


def test_a_topic_that_a_running_process_has_added_stays(sim):
    sim.publish("b", "missed")
    with sim.start("a", initial="complete") as subscriber:
        subscriber.subscribe(["a", "b"])
    sim.publish("b", "1")
    assert sim.received("ab", initial="complete") == ["1"]


def test_a_store_does_not_skip_what_was_published_while_its_id_was_unsubscribed(sim, tmp_path):
    store = to.SqlitePositions(tmp_path / "db")
    with sim.start("a", positions=store) as subscriber:
        subscriber.unsubscribe(drain=False)
    sim.publish("a", "missed")
    with pytest.raises(to.SettingsError, match="Added topic has earlier events"):
        sim.start("a", positions=store)
    assert sim.received("a", positions=store, initial="now") == []


def test_a_topic_from_keys_is_refused_only_if_it_has_events():
    sim = Domain(topic_by="key")
    sim.write("a", "1", key=b"y")
    sim.start("x", initial="complete").close()
    sim.start("xz", initial="complete").close()
    with pytest.raises(to.SettingsError, match=r"Added topic has earlier events.* to 'y'"):
        sim.start("xyz", initial="complete")

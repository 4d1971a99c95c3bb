"""Subscribers of a few keys on in-memory Kafka: what they fetch, and that they miss no event because of that."""

import random
import re
import sqlite3
from contextlib import closing

import pytest
from live_delivery.domain import LiveSimulation, drain, values

from totalorder.errors import Contradiction, SettingsError
from totalorder.sequencer.wire import stamps_codec
from totalorder.subscriber import Position, SqlitePositions
from totalorder.subscriber.session import startup
from totalorder.testing.kafka import SimTransport

OUTSIDE = r'Event outside kafka_topics: b\[0\]@0.*Add "b" to kafka_topics'


class Keyed(LiveSimulation):
    """Records the values of the events that any of its transports returns."""

    def __init__(self, **domain):
        super().__init__(topic_by="key", **domain)
        self.fetched = []

    def transport(self):
        transport = SimTransport(self.kafka, self.rng, self.tick, most=50, fair=True)
        take = transport._take

        def recorded(partition):
            records = take(partition)
            self.fetched += values(records) if partition.topic in "abc" else []
            return records

        transport._take = recorded
        return transport

    def put(self, topic, key, partition=0):
        """Publish an event in a slice of its own, and return its value."""
        self.count += 1
        self.write(topic, value := f"{topic}-{key}-{self.count}", key=key.encode(), partition=partition)
        self.sequencer.look()
        return value

    def opened(self, kind, **settings):
        """Return a live Subscriber or Reader of key x that has found its place."""
        self.running = True
        self.put("c", "y")
        self.tick(0.1)
        stream = self.live("x", **settings) if kind == "subscriber" else self.reader("x", start="now", **settings)
        assert drain(stream) == []
        return stream


@pytest.fixture
def sim():
    return Keyed()


both = pytest.mark.parametrize("kind", ["subscriber", "reader"])


@both
def test_only_named_topics_are_fetched_and_their_events_are_live(sim, kind):
    stream, own = sim.opened(kind, kafka_topics=iter("a")), []
    for is_running in (False, True, False):
        sim.running = is_running
        for topic, key in ("by", "ax", "cy", "ay", "ax"):
            own += [sim.put(topic, key)][: key == "x"]
        assert values(drain(stream)) == own[-2:]
    assert {value[0] for value in sim.fetched} == {"a"}
    assert own == sim.stamped_values("x")
    assert drain(stream) == []
    assert stream.metrics().unconfirmed == 0


@both
@pytest.mark.parametrize("is_overtaken", [False, True])
def test_an_event_in_another_topic_stops_delivery_and_the_remedy_delivers_it(sim, kind, is_overtaken):
    stream = sim.opened(kind, kafka_topics=["a"])
    sim.running = False
    first, outside, *later = [sim.put(topic, "x") for topic in "aba"[: 2 + is_overtaken]]
    assert values(drain(stream, ack=kind == "subscriber")) == [first, *later]
    sim.running = True
    with pytest.raises(SettingsError, match=re.compile(OUTSIDE, re.S)) as raised:
        drain(stream)
    assert ("1 later events were already delivered" in str(raised.value)) == is_overtaken
    if kind == "subscriber":
        again = sim.subscriber("x", live=True, live_transport=sim.transport(), kafka_topics=["a", "b"])
        assert [value for value in values(drain(again)) if value != first] == [outside, *later]
    else:
        assert values(drain(sim.reader("x", start=stream.position, kafka_topics=["a", "b"]))) == [outside, *later]


def test_no_live_event_follows_once_the_stamp_is_known(sim):
    reader = sim.opened("reader", kafka_topics=["a"])
    sim.put("b", "x")
    reader._source.live._read_stamps(1.0)
    reader._source.live._read_stamps(1.0)
    sim.running = False
    sim.put("a", "x")
    for _ in range(5):
        reader._source.live._live_feed.pump(0.1)
    with pytest.raises(SettingsError, match="Event outside kafka_topics"):
        reader.poll(1)


def test_a_request_does_not_wait_for_stamps_that_cannot_confirm_anything(sim):
    subscriber = sim.opened("subscriber", kafka_topics=["a"])
    sim.running = False
    sim.put("b", "x")
    sim.put("a", "x")
    drain(subscriber)
    sim.running = True
    with pytest.raises(SettingsError, match="Event outside kafka_topics"):
        subscriber.subscribe(["x", "y"])


def test_a_stored_position_after_the_event_is_refused_even_if_the_process_never_saw_its_stamp(sim, tmp_path):
    store = SqlitePositions(tmp_path / "db")
    subscriber = sim.opened("subscriber", kafka_topics=["a"], positions=store)
    sim.running = False
    outside, later = sim.put("b", "x"), sim.put("a", "x")
    (event,) = drain(subscriber)
    with closing(sqlite3.connect(tmp_path / "db")) as connection, connection:
        connection.execute("BEGIN")
        subscriber.ack(event, within=connection)
    sim.running = True
    with pytest.raises(Contradiction, match="Live delivery differs from the stamps"):
        sim.reader("x", start=event.position)
    with pytest.raises(Contradiction, match="Live delivery differs from the stamps") as raised:
        sim.subscriber("x", positions=store)
    start = Position.parse(re.search(r"--start (\S+)\)", str(raised.value))[1])
    assert values(drain(sim.subscriber("x", positions=store, start=start))) == [outside, later]


@pytest.mark.parametrize("seed", range(3))
def test_restarts_that_follow_the_remedy_end_with_the_stamped_order(sim, seed):
    rng, named, seen = random.Random(seed), ["a"], []
    subscriber = sim.opened("subscriber", kafka_topics=named)
    for step in range(40):
        sim.running = step == 39 or rng.random() < 0.5
        sim.put(rng.choice("aaabc"), rng.choice("xy"), rng.randrange(2))
        while True:
            try:
                while (event := subscriber.poll(1 if step == 39 else 0.1)) is not None:
                    seen.append(event.value.decode())
                    subscriber.ack(event)
                break
            except SettingsError as error:
                named, sim.running = [*named, re.search(r'Add "(.)"', str(error))[1]], True
                subscriber = sim.subscriber("x", live=True, live_transport=sim.transport(), kafka_topics=named)
    assert list(dict.fromkeys(reversed(seen)))[::-1] == sim.stamped_values("x")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"kafka_topics": "a"}, "kafka_topics is not a list"),
        ({"kafka_topics": []}, "Invalid number of kafka_topics"),
        ({"kafka_topics": ["a"], "live": False}, "kafka_topics needs live=True"),
    ],
)
def test_an_invalid_argument_is_named(sim, settings, message):
    with pytest.raises(SettingsError, match=message):
        sim.reader("x", **settings)


@pytest.mark.parametrize("m", [1, 2])
def test_by_stamps_a_partition_of_other_keys_is_read_only_from_its_first_own_event(monkeypatch, m):
    monkeypatch.setattr(startup, "_MAX_FOREIGN", 2)
    sim = Keyed(min_subscriptions=m)
    sim.put("b", "y")
    subscriber = sim.subscriber("x")
    sim.put("b", "y"), sim.put("b", "y")
    assert (drain(subscriber), len(sim.fetched)) == ([], 2)
    sim.put("b", "y")
    assert (drain(subscriber), len(sim.fetched)) == ([], 2)
    own = sim.put("b", "x")
    assert values(drain(subscriber)) == sim.fetched[2:] == [own]
    for _ in range(3):  # From now on it is read ahead of the stamps.
        assert [sim.put("b", "y")] == [*drain(subscriber), sim.fetched[-1]]


@pytest.mark.parametrize("kind", ["subscriber", "earliest"])
def test_stamps_without_a_chosen_topic_are_not_decoded(monkeypatch, kind):
    decoded, decode = [], stamps_codec.decode_part
    monkeypatch.setattr(stamps_codec, "decode_part", lambda value: decoded.append(batch := decode(value)) or batch)
    sim = Keyed(stamps_partitions=1)
    subscriber = sim.subscriber("x")
    drain(subscriber)
    decoded.clear()
    for key in "yxyy":
        sim.put("a", key)
        sim.tick(0.1)
    assert len(drain(subscriber if kind == "subscriber" else sim.reader("x", live=False))) == 1
    assert [list(batch.names.values()) for batch in decoded] == [["x"]]

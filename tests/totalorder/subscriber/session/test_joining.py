"""Topics that join at the stored position: every event after the row takes effect once, in order."""

import random
import sqlite3
from contextlib import closing, suppress
from itertools import count
from types import SimpleNamespace

import pytest
from federations.operated import Operated
from live_delivery.domain import LiveSimulation
from sim.audits import DuckAuditor, ask_all
from sim.lineage import lineage_of
from sim.truth import Truth

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.sinks.schema import TABLES
from totalorder.subscriber.joining import joining_at_stored_position
from totalorder.testing import MemoryDomain
from totalorder.testing.kafka import SimCrash


class Replica(LiveSimulation):
    """An application whose topics change at its events. The value "=ab" in topic a selects the topics a and b."""

    def __init__(self, path, *, live, **domain):
        super().__init__(**{"stamps_partitions": 4} | domain)
        self.live_delivery = live
        self.path = path
        self.database = sqlite3.connect(path)
        self.database.execute("PRAGMA synchronous = OFF")
        self.database.execute("CREATE TABLE effects (value)")

    def emit(self, *texts):
        """Publish each text to the topic that its first character names, in a slice of its own."""
        for text in texts:
            self.publish("a" if text.startswith("=") else text[0], text)
            self.sequencer.look()
            self.tick(0)

    @property
    def effects(self):
        return [value for (value,) in self.database.execute("SELECT value FROM effects ORDER BY rowid")]

    @property
    def topics(self):
        return next((value[1:] for value in reversed(self.effects) if value.startswith("=")), "a")

    def start(self, topics=None, *, id="s", verify=lambda: None, transport=None, **options):  # noqa: A002
        options |= {"live": self.live_delivery, "live_transport": self.transport()}
        with joining_at_stored_position(self.topics, verify):
            store = to.SqlitePositions(self.path)
            return self.subscriber(topics or self.topics, id, transport, positions=store, **options)

    def apply(self, subscriber):
        """Apply events until the topics change or none comes. Returns whether they have changed."""
        topics = self.topics
        while self.topics == topics and (event := subscriber.poll(3)) is not None:
            with self.database:
                if event.topic in topics:
                    self.database.execute("INSERT INTO effects VALUES (?)", (event.value.decode(),))
                else:
                    self.database.execute("BEGIN")
                subscriber.ack(event, within=self.database)
        return self.topics != topics

    def catch_up(self, **options):
        has_changed = True
        while has_changed:
            with self.start(**options) as subscriber:
                has_changed = self.apply(subscriber)
        return self.effects

    def expected(self):
        """Return the effects in the order of the reference model, which shares no code with subscribers."""
        job = self.sequencer
        topics = "a"
        effects = []
        for item in Truth(job.batches, job.domain, job.names.control, job.starts).items:
            if item.topic in set(topics):
                effects.append(value := item.value.decode())
                topics = value[1:] if value.startswith("=") else topics
        return effects

    def violated_audits(self):
        job = self.sequencer
        tables = lineage_of(SimpleNamespace(kafka=self.kafka, domain=job.domain, names=job.names, seed=0))
        with DuckAuditor({name: tables.rows(name) for name in TABLES}) as auditor:
            return [result.audit.name for result in ask_all(auditor) if result.verdict == "violated"]


@pytest.fixture(params=["stamped", "live"])
def replica(request, tmp_path):
    replica = Replica(tmp_path / "db", live=request.param == "live")
    with closing(replica.database):
        replica.start().close()
        yield replica


def test_a_topic_joins_after_the_row_and_the_audits_hold(replica):
    replica.emit("b0", "a1", "b1", "=ab", "b2", "a2", "c1", "b3", "=abc", "c2", "b4", "a3")
    assert replica.catch_up() == ["a1", "=ab", "b2", "a2", "b3", "=abc", "c2", "b4", "a3"]
    assert replica.violated_audits() == []


def test_a_close_does_not_move_the_row_past_the_events_of_a_joining_topic(replica):
    replica.emit("=ab", "b1")  # the next grant follows these, and no event of topic a lies in between
    assert replica.catch_up() == ["=ab", "b1"]


def test_a_topic_joins_after_the_id_has_been_idle(replica):
    replica.emit("a1")
    with replica.start() as subscriber:
        replica.emit("a2")
        replica.apply(subscriber)
        for number in range(3):
            replica.emit(f"b{number}")
            assert subscriber.poll(5) is None
    with replica.database:
        replica.database.execute("INSERT INTO effects VALUES ('=ab')")
    assert replica.catch_up() == ["a1", "a2", "=ab", "b0", "b1", "b2"]


@pytest.mark.parametrize("options", [{}, {"id": "copy", "initial": "stored:s"}])
def test_a_row_that_has_no_stamp_yet(tmp_path, options):
    replica = Replica(tmp_path / "db", live=True)
    killed = replica.start()
    assert killed.poll(1) is None
    replica.running = False
    replica.emit("b0", "=ab", "b1", "a1")
    assert replica.apply(killed)
    replica.running = True
    assert replica.catch_up(**options) == ["=ab", "b1", "a1"]


def test_a_dump_of_a_replica_that_lacked_the_topic(replica):
    replica.emit("b0", "=ab", "b1", "a1")
    with replica.start() as subscriber:
        assert replica.apply(subscriber)
    assert replica.catch_up(id="copy", initial="stored:s") == ["=ab", "b1", "a1"]


def test_another_added_topic_is_refused(replica):
    replica.emit("c0", "=ab", "b1")
    with replica.start() as subscriber:
        assert replica.apply(subscriber)
    with pytest.raises(to.SettingsError, match=r"Added topic has earlier events.* to 'c',"):
        replica.start("abc")
    assert replica.catch_up() == ["=ab", "b1"]


def test_a_start_whose_topics_are_out_of_date_leaves_the_row_alone(replica):
    def verify():
        if replica.topics != "a":
            raise to.StateError("the topics have changed")

    replica.emit("=ab", "b1")
    with replica.start() as subscriber:
        assert replica.apply(subscriber)
    with pytest.raises(to.StateError, match="have changed"), joining_at_stored_position("a", verify):
        replica.subscriber("a", positions=to.SqlitePositions(replica.path))
    assert replica.catch_up() == ["=ab", "b1"]


def test_a_start_with_the_same_topics_needs_no_job(tmp_path):
    replica = Replica(tmp_path / "db", live=True)
    replica.emit("=ab", "b1")
    replica.catch_up()
    replica.running = False
    replica.emit("b2")
    assert replica.catch_up() == ["=ab", "b1", "b2"]


def test_expired_stamps_after_the_row_end_the_start(replica):
    replica.emit("=ab", "b1", "b2")
    with replica.start() as subscriber:
        assert replica.apply(subscriber)
    for at in (Partition("d.stamps", number) for number in range(4)):
        replica.kafka.trim(at, replica.kafka.end(at))
    with pytest.raises(to.EventsLost):
        replica.start()


def test_a_topic_joins_an_id_that_has_unsubscribed(replica):
    with replica.start() as subscriber:
        subscriber.unsubscribe(drain=False)
    replica.emit("a1", "a2")
    assert replica.catch_up() == ["a1", "a2"]


@pytest.mark.long
@pytest.mark.parametrize("live", [False, True])
def test_a_kill_at_any_call_of_the_start_or_after_it(tmp_path, live):
    for calls in count(1):
        replica = Replica(tmp_path / f"{calls}.db", live=live, stamps_partitions=2)
        replica.emit("b0", "=ab", "b1", "a1", "b2")
        with replica.start() as subscriber:
            assert replica.apply(subscriber)

        transport = replica.transport()
        transport.crash_in = calls
        is_alive = False
        with suppress(SimCrash):
            replica.apply(replica.start(transport=transport))
            is_alive = True
        replica.emit("b3", "a2")
        assert replica.catch_up() == ["=ab", "b1", "a1", "b2", "b3", "a2"], calls
        if is_alive:
            break


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed < 3 else pytest.mark.long) for seed in range(100)]
)
def test_topics_come_and_go_across_kills(tmp_path, seed):
    rng = random.Random(seed)
    replica = Replica(tmp_path / "db", live=False, stamps_partitions=rng.choice([1, 2, 5]))
    replica.rng.seed(seed)
    numbers = count()

    def produce():
        for _ in range(rng.randrange(6)):
            is_change = rng.random() < 0.25
            replica.emit(
                rng.choice(["=a", "=ab", "=ac", "=abc"]) if is_change else f"{rng.choice('abc')}{next(numbers)}"
            )

    replica.start().close()
    for _ in range(8):
        produce()
        replica.live_delivery = rng.random() < 0.5
        transport = replica.transport()
        transport.crash_in = rng.randint(1, rng.choice([60, 300]))
        with suppress(SimCrash):
            subscriber = replica.start(transport=transport, lease_s=rng.choice([30, 86_400]))
            produce()
            replica.apply(subscriber)
            if rng.random() < 0.5:
                subscriber.close()
        replica.tick(rng.choice([0, 100]))
        if rng.random() < 0.2:
            replica.kafka.compact(Partition("d.grants", 0))

    assert replica.catch_up() == replica.expected()
    assert replica.violated_audits() == []


def test_a_topic_joins_at_the_turn_of_a_standby(tmp_path):
    def start(*topics):
        where = {"domain": "shop", "bootstrap_servers": domain.bootstrap_servers}
        with joining_at_stored_position(topics):
            store = to.SqlitePositions(tmp_path / "db")
            return to.Subscriber(topics, id="s", live=True, standby=True, positions=store, **where)

    with MemoryDomain(["a", "b"], domain="shop") as domain:
        for number, topic in enumerate("babab"):
            domain.publish(topic, str(number).encode())
        with start("a") as subscriber, closing(sqlite3.connect(tmp_path / "db")) as database, database:
            database.execute("BEGIN")
            subscriber.ack(subscriber.poll(60), within=database)
        with start("a", "b") as subscriber:
            assert [subscriber.poll(60).value for _ in range(3)] == [b"2", b"3", b"4"]


def test_a_federation_misses_no_event_of_a_topic_that_was_empty_at_the_check(tmp_path, monkeypatch):
    def start(*topics):
        with joining_at_stored_position(topics):
            service = sites.service("s", topics=topics, positions=to.SqlitePositions(tmp_path / "db"))
        service.is_running = False
        return service

    sites = Operated()
    start("a").stop()
    check = "totalorder.sites.session.subscription.check_added_topics"
    monkeypatch.setattr(check, lambda *_: sites.publish(sites.us, sites.eu, topic="b"))
    subscriber = start("a", "b").consumer
    assert [(event.site, event.topic) for event in iter(lambda: subscriber.poll(5), None)] == [("us", "b"), ("eu", "b")]

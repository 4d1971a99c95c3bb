"""A pattern delivers a new topic from its first event."""

import asyncio
import json
import random
import re
import sqlite3
from contextlib import closing, suppress
from itertools import count
from types import SimpleNamespace

import pytest
from sim.audits import DuckAuditor, ask_all
from sim.lineage import lineage_of
from sim.recovery import recover
from sim.small_domain import Simulation
from sim.truth import Truth

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.position import decode_saved
from totalorder.sinks.schema import TABLES
from totalorder.testing.kafka import SimCrash, SimTransport

PATTERN = "a|new.*"


class Shop(Simulation):
    """A domain with four stamps partitions that gains a topic when it is first written to."""

    def __init__(self, **domain):
        super().__init__(**{"stamps_partitions": 4} | domain)
        self.write("c")

    def publish(self, topic, value=None):
        if topic not in self.kafka.topics:
            self.kafka.create(topic, 2)
            self.sequencer.event_topics.append(topic)
        super().publish(topic, value)

    def write(self, *topics):
        """Publish and stamp one event of each topic."""
        for topic in topics:
            self.publish(topic)
            self.tick(0)

    def delete(self, topic):
        self.sequencer.retire()
        self.kafka.delete(topic)
        self.sequencer.retire()
        self.tick(0)

    def open(self, kind=to.Subscriber, *, live=False, **options):
        settings = {"pattern": PATTERN} | self.settings("s", None) | options
        if kind is to.Reader:
            del settings["id"]
        if live:
            transport = SimTransport(self.kafka, self.rng, self.tick, most=50, fair=True)
            settings |= {"live": True, "live_transport": transport}
        return kind(**settings)

    def expected(self):
        """Return the matching values in the order of the reference model, which shares no code with subscribers."""
        job = self.sequencer
        items = Truth(job.batches, job.domain, job.names.control, job.starts).items
        return [item.value for item in items if re.fullmatch(PATTERN, item.topic)]


def rest(stream, quiet_s=10):
    return list(iter(lambda: stream.poll(quiet_s), None))


def values(events):
    return [event.value for event in events]


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("kind", [to.Subscriber, to.Reader])
def test_topic_created_while_running(kind, live):
    shop = Shop()
    stream = shop.open(kind, live=live)
    assert rest(stream) == []
    for topic in ("a", "new1", "a", "other", "new2", "new1", "a"):
        shop.publish(topic)
    assert values(rest(stream)) == shop.expected()
    assert len(shop.expected()) == 6


def test_live_delivery_of_a_new_topic_needs_no_stamps():
    shop = Shop()
    subscriber = shop.open(live=True)
    assert rest(subscriber) == []
    shop.running = False
    for topic in ("a", "new1", "a", "new1"):
        shop.publish(topic)
        shop.sequencer.look()
    assert [event.topic for event in rest(subscriber)] == ["a", "new1", "a", "new1"]
    shop.running = True
    assert rest(subscriber) == []
    assert subscriber.metrics().unconfirmed == 0


def test_async_subscriber_drains_a_topic_created_while_it_was_stopped():
    async def main():
        async with shop.open(to.AsyncSubscriber) as subscriber:
            subscriber.stop(drain=True)
            return [event async for event in subscriber]

    shop = Shop()
    shop.open().close()
    shop.write("new1", "a", "new2", "new1")
    assert values(asyncio.run(main())) == shop.expected()


def test_on_change_precedes_the_first_event_and_never_drops_a_new_topic():
    shop, seen = Shop(), []
    subscriber = shop.open(on_change=lambda change: seen.append(change.topics))
    shop.write("new1")
    shop.running = False
    assert subscriber.poll(10).topic == "new1"
    assert seen == [("a", "new1")]
    assert rest(subscriber) == []  # it has requested new1
    shop.count = -9  # the next event precedes the request
    shop.publish("new2")
    shop.running = True
    assert [event.topic for event in rest(subscriber)] == ["new2"]
    assert seen == [("a", "new1"), ("a", "new1", "new2")]


@pytest.mark.parametrize("in_batches", [False, True])
def test_audits_pass_and_mark_the_events_of_a_new_topic_before_its_grant(in_batches):
    shop = Shop()
    shop.open().close()
    shop.write("a", "new1", "a", "new1", "a")
    with shop.open() as subscriber:
        shop.write("new1", "a")
        while got := subscriber.poll_batch(9, 10) if in_batches else subscriber.poll(10):
            subscriber.ack(got)
    job = shop.sequencer
    tables = lineage_of(SimpleNamespace(kafka=shop.kafka, domain=job.domain, names=job.names, seed=0))
    receipts = sorted((row["topic"], row["n"], row["before_grant"]) for row in tables.rows("deliveries").to_pylist())
    assert receipts == [*(("a", n, False) for n in range(1, 5)), *(("new1", n, n < 3) for n in range(1, 4))]
    with DuckAuditor({name: tables.rows(name) for name in TABLES}) as auditor:
        assert [result.audit.name for result in ask_all(auditor) if result.verdict == "violated"] == []


def test_position_without_a_pattern_continues_with_new_topics():
    """The last release saved a pattern's position like that of a list."""
    shop = Shop()
    with shop.subscriber(["a"]) as first:
        shop.write("a", "c", "c")
        first.ack(rest(first)[-1])
    shop.write("new1", "a", "new2", "new1")
    shop.open().close()
    assert values(rest(shop.open())) == shop.expected()[1:]


@pytest.mark.parametrize("has_store", [False, True])
def test_position_without_a_pattern_gains_topics_within_a_live_reservation(tmp_path, has_store):
    shop, store = Shop(), to.SqlitePositions(tmp_path / "shop.db") if has_store else None
    killed = shop.open(pattern=None, topics=["a"], live=True, positions=store)
    assert rest(killed) == []
    shop.running = False
    shop.publish("a")
    shop.sequencer.look()
    event = killed.poll(10)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection, connection:
        killed.ack(event, within=connection if has_store else None)
    shop.running = True
    shop.write("new1", "a", "new1")
    assert values(rest(shop.open(live=True, positions=store))) == shop.expected()[has_store:]


def killed_after_start(shop, **options):
    """Leave a position that has no pattern, and whose grant is still pending."""
    shop.write("a", "a")
    return shop.subscriber(["a"], start="earliest", **options)


@pytest.mark.parametrize(("live", "has_store", "lease_s"), [(False, False, 0), (False, True, 30), (True, True, 0)])
def test_position_without_a_pattern_gains_topics_after_a_pending_grant(tmp_path, caplog, live, has_store, lease_s):
    shop, store = Shop(), to.SqlitePositions(tmp_path / "shop.db") if has_store else None
    killed_after_start(shop, positions=store, lease_s=lease_s)
    shop.write("new1", "a")
    shop.tick(100)
    shop.write("new2", "new1")
    shop.open(positions=store, live=live)
    shop.write("new3", "new1")
    assert values(rest(shop.open(positions=store, live=live))) == shop.expected()
    assert "not delivered" not in caplog.text


@pytest.mark.parametrize("first", [["a"], ["a", "b"]])
def test_position_without_a_pattern_gains_topics_across_several_pending_grants(first):
    shop = Shop()
    shop.write("new0", "a", "a")
    shop.subscriber(first, start=shop.open(to.Reader).poll(10).position)
    shop.subscriber(["a"])
    shop.write("new0", "new1", "new2", "a")
    shop.subscriber(["a", "new0", "new1"])
    shop.write("new2", "new0", "new3", "new1")
    expected = shop.expected()
    assert values(rest(shop.open())) == expected[1:3] + expected[4:]  # new0 is older, so it starts at its grant


@pytest.mark.long
def test_position_without_a_pattern_gains_topics_after_a_crash_at_any_call_of_the_start():
    for calls in count(1):
        shop = Shop(stamps_partitions=2)
        shop.write("new0", "a")
        shop.subscriber(["a"], start=shop.open(to.Reader).poll(10).position)
        shop.write("new1", "a")
        transport, started = shop.transport(), None
        transport.crash_in = calls
        with suppress(SimCrash):
            started = shop.open(transport=transport)
        shop.write("new2", "new1")
        assert values(rest(shop.open())) == shop.expected()[1:]
        if started is not None:
            break


@pytest.mark.parametrize("is_pending", [False, True])
def test_position_without_a_pattern_gains_topics_after_a_split(is_pending):
    shop = Shop(stamps_partitions=1)
    old = killed_after_start(shop)
    if not is_pending:
        old.ack(rest(old)[-1])
        old.close()
    assert recover(shop.sequencer, split_by=4)
    shop.write("new1", "a", "new2")
    assert [event.topic for event in rest(shop.open())] == ["a", "a"] * is_pending + ["new1", "a", "new2"]


def test_position_without_a_pattern_obeys_on_lost_for_a_deleted_topic():
    shop = Shop()
    killed_after_start(shop)
    shop.write("new1", "a")
    shop.delete("new1")
    with pytest.raises(to.EventsLost, match=r"new1.* was deleted"):
        rest(shop.open())
    assert [type(item) for item in rest(shop.open(on_lost="skip"))] == [to.Event, to.Event, to.Lost, to.Event]


def test_position_without_a_pattern_obeys_on_lost_for_expired_stamps(caplog):
    shop = Shop()
    killed_after_start(shop)
    shop.write("new1", "a")
    for at in (Partition("d.stamps", number) for number in range(4) if number != stamps_partition("a", 4)):
        shop.kafka.trim(at, shop.kafka.end(at))
    for _ in range(2):
        with pytest.raises(to.EventsLost, match=r"new1.*--on-lost skip"):
            shop.open()
    assert [event.topic for event in rest(shop.open(on_lost="skip"))] == ["a"] * 3
    assert "first events of 'new1'" in caplog.text


def test_position_without_a_pattern_needs_no_stamps_before_it():
    shop = Shop(stamps_partitions=1)
    with shop.subscriber(["a"]) as subscriber:
        shop.write("a")
        subscriber.ack(rest(subscriber)[-1])
    saved = decode_saved(shop.kafka.logs[Partition("d.positions", 0)][-1].value)
    shop.write("new1", "a")
    shop.kafka.trim(Partition("d.stamps", 0), saved.position.stamps[0].offset)
    assert values(rest(shop.open())) == shop.expected()[1:]


@pytest.mark.parametrize("options", [{}, {"on_lost": "skip"}, {"start": "earliest"}])
def test_cuts_that_expire_during_a_search_of_the_stamps_cause_no_loss(options):
    shop, cuts = Shop(), Partition("d.cuts", 0)
    killed_after_start(shop)
    shop.write("new1", "a")

    def expire_cuts(timeout_s):
        shop.tick(timeout_s)
        if not shop.kafka.begin(cuts) and any(at.topic == "d.stamps" for at in transport.positions):
            shop.write("c")
            shop.kafka.trim(cuts, shop.kafka.end(cuts))

    transport = SimTransport(shop.kafka, shop.rng, expire_cuts, most=50, fair=True)
    subscriber = shop.open(transport=transport, **options)
    assert shop.kafka.begin(cuts)
    assert values(rest(subscriber)) == shop.expected()


def test_position_without_a_pattern_obeys_on_lost_with_two_min_subscriptions():
    shop = Shop(min_subscriptions=2)
    shop.subscriber(["a"]).close()
    shop.write("a", "new1")
    with pytest.raises(to.EventsLost, match="'new1' matches its pattern and had events before its grant"):
        rest(shop.open())
    assert [event.topic for event in rest(shop.open(on_lost="skip"))] == ["a"]


def test_change_to_a_pattern_starts_an_old_topic_at_the_change(caplog):
    shop = Shop()
    shop.write("new1")
    shop.subscriber(["a"]).close()
    shop.write("new1", "a")
    subscriber = shop.open()
    shop.write("new1")
    assert [(event.topic, event.n) for event in rest(subscriber)] == [("a", 1), ("new1", 3)]
    assert "2 earlier events are not delivered" in caplog.text


def test_topic_created_and_deleted_while_stopped_obeys_on_lost():
    shop = Shop()
    shop.open().close()
    shop.write("a", "new1", "a")
    shop.delete("new1")
    with pytest.raises(to.EventsLost, match=r"new1.* was deleted"):
        rest(shop.open())
    got = [(type(item), item.topic) for item in rest(shop.open(on_lost="skip"))]
    assert got == [(to.Event, "a"), (to.Lost, "new1"), (to.Event, "a")]
    assert [event.topic for event in rest(shop.open(start="earliest"))] == ["a", "a"]


def test_expired_stamps_of_a_new_topic_obey_on_lost():
    shop = Shop()
    shop.open().close()
    shop.write("new1", "new1")
    for at in (Partition("d.stamps", number) for number in range(4)):
        shop.kafka.trim(at, shop.kafka.end(at))
    shop.write("new1", "a")
    with pytest.raises(to.EventsLost, match="Without these stamps"):
        rest(shop.open())
    lost, *events = rest(shop.open(on_lost="skip"))
    assert lost.passed_over.topics == ("new1",)
    assert values(events) == shop.expected()[2:]


def test_missed_events_with_two_min_subscriptions_obey_on_lost(caplog):
    shop = Shop(min_subscriptions=2)
    shop.open().close()
    shop.write("a", "new1")
    for _ in range(2):
        with pytest.raises(to.EventsLost, match="'new1' matches its pattern and had events before its grant"):
            rest(shop.open())
    subscriber = shop.open(on_lost="skip")
    shop.write("new1")
    assert [(event.topic, event.n) for event in rest(subscriber)] == [("a", 1), ("new1", 2)]
    assert "1 earlier events are not delivered" in caplog.text


def test_saved_pattern_that_does_not_compile_is_refused():
    shop = Shop(stamps_partitions=1)
    shop.open().close()
    at = Partition("d.positions", 0)
    last = shop.kafka.logs[at][-1]
    shop.kafka.append(at, key=last.key, value=json.dumps(json.loads(last.value) | {"patterns": [[1, "("]]}).encode())
    with pytest.raises(to.WireError, match="Saved position is damaged"):
        shop.open()


def test_topic_is_granted_during_an_open_transaction(tmp_path):
    shop, store = Shop(), to.SqlitePositions(tmp_path / "shop.db")
    subscriber = shop.open(positions=store)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection, connection:
        for topic in ("a", "new1", "new1"):
            shop.write(topic)
            (event,) = rest(subscriber)
            subscriber.ack(event, within=connection)
        assert subscriber.metrics().generation == 2
    shop.write("new1")
    assert values(rest(shop.open(positions=store))) == shop.expected()[3:]


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed in (0, 4, 8) else pytest.mark.long) for seed in range(150)]
)
def test_each_event_takes_effect_once_across_crashes(tmp_path, seed):
    """Topics appear at any time, and processes die at any Kafka call, including those of their start."""
    rng = random.Random(seed)
    shop, names = Shop(stamps_partitions=rng.choice([1, 2, 5])), ["a", "c"]
    shop.rng.seed(seed)
    store = to.SqlitePositions(tmp_path / "shop.db")

    def produce():
        for _ in range(rng.randrange(4)):
            if rng.random() < 0.15:
                names.append(rng.choice(["new", "new", "other"]) + str(len(names)))
            shop.publish(rng.choice(["a", *names[-4:]]))
            shop.sequencer.look()

    def apply(subscriber, events):
        for event in events:
            connection.execute("INSERT INTO effects VALUES (?)", (event.value,))
            subscriber.ack(event, within=connection)

    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute("CREATE TABLE effects (value)")
        shop.open(positions=store).close()
        for _ in range(6):
            produce()
            transport = shop.transport()
            transport.crash_in = rng.randint(1, rng.choice([60, 600]))
            options = {"live": rng.random() < 0.5, "max_buffered": rng.choice([2, 1_000])}
            with suppress(SimCrash):
                subscriber = shop.open(positions=store, transport=transport, **options)
                for _ in range(20):
                    produce()
                    shop.running = rng.random() < 0.5
                    apply(subscriber, subscriber.poll_batch(9, rng.choice([0, 2])))
                    if rng.random() < 0.5:
                        connection.commit()
            connection.rollback()
            shop.running = True
        shop.write("new")
        subscriber = shop.open(positions=store)
        apply(subscriber, rest(subscriber, 60))  # Passing the applied events can take over ten simulated seconds.
        assert [value for (value,) in connection.execute("SELECT * FROM effects ORDER BY rowid")] == shop.expected()

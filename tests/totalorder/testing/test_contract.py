"""A MemoryDomain and a domain on real Kafka pass the same tests, so that the two cannot drift apart."""

import asyncio
import sqlite3
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import islice

import pytest
from harness.thread_sequencer import ThreadSequencer
from waiting import BOUND_S

import totalorder as to
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.log.reader import LogReader
from totalorder.subscriber.api.dead_letter import ParkedEvent
from totalorder.testing import MemoryDomain


class KafkaDomain:
    """The part of MemoryDomain's interface that these tests use."""

    def __init__(self, stack, request):
        self.bootstrap_servers = servers = request.getfixturevalue("broker").bootstrap_servers
        new_topic, self.domain = (
            request.getfixturevalue("new_topic"),
            request.getfixturevalue("unique_name")("contract"),
        )
        self.names = new_topic("a", partitions=2), new_topic("b", partitions=2), new_topic(cleanup_policy="compact")
        sequencer = ThreadSequencer(servers, self.domain, self.names[:2])
        sequencer.publishes_cuts = True
        stack.enter_context(sequencer)
        self._producer = stack.enter_context(clients.producer(servers))

    def publish(self, topic, value=None, *, partition=0, **fields):
        return self._producer.send(topic, value, partition=partition, **fields).get(BOUND_S).offset

    def parked(self, topic):
        with LogReader(self.bootstrap_servers, {}, BOUND_S) as reader:
            return [ParkedEvent.read(record) for record in reader.records(reader.held({topic: 1})) if record.value]


@pytest.fixture(params=["memory", pytest.param("kafka", marks=pytest.mark.broker)])
def domain(request):
    """Its `names` are two event topics and a dead-letter topic."""
    with ExitStack() as stack:
        if request.param == "kafka":
            yield KafkaDomain(stack, request)
            return
        memory = stack.enter_context(MemoryDomain(["a", "b"], partitions=2))
        memory.create_dead_letter_topic("parked")
        memory.names = "a", "b", "parked"
        yield memory


def settings(domain, **more):
    where = {"domain": domain.domain, "bootstrap_servers": domain.bootstrap_servers}
    return where | {"topics": domain.names[:2], "id": "s", "live": True, "initial": "earliest"} | more


def take(subscriber, count):
    return [subscriber.poll(BOUND_S) for _ in range(count)]


@pytest.fixture
def database(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        connection.execute("CREATE TABLE effects (value)")
    return tmp_path / "shop.db"


def effects(database):
    with closing(sqlite3.connect(database)) as connection:
        return b"".join(value for (value,) in connection.execute("SELECT value FROM effects ORDER BY rowid"))


def insert(event, connection):
    connection.execute("INSERT INTO effects VALUES (?)", (event.value,))


@pytest.mark.parametrize("live", [True, False])
def test_an_event_has_the_fields_of_its_record(domain, live):
    a = domain.names[0]
    fields = {"key": b"k", "headers": [("h", b"1"), ("h", b"2")], "partition": 1, "timestamp_ms": 4_000_000}
    assert [domain.publish(a, value, **fields) for value in (b"v", None)] == [0, 1]
    with to.Subscriber(**settings(domain, live=live)) as subscriber:
        first, second = take(subscriber, 2)

    assert (first.topic, first.kafka_topic, first.partition, first.offset, first.key) == (a, a, 1, 0, b"k")
    assert (first.value, first.headers, first.timestamp_ms) == (b"v", (("h", b"1"), ("h", b"2")), 4_000_000)
    assert (second.value, second.offset, second.sequence, second.tag) == (None, 1, 2, None)
    assert isinstance(first, to.LiveEvent) == live != first.is_stamped


def test_an_effect_follows_its_cause_for_every_subscriber(domain):
    a, b, _ = domain.names
    with to.Subscriber(**settings(domain)) as subscriber:
        for number in range(6):
            domain.publish((b, a)[number % 2], b"%d" % number, partition=number // 3, timestamp_ms=9 - number)
            subscriber.ack(*take(subscriber, 1))
    with to.Subscriber(**settings(domain, id="stamped", live=False)) as subscriber:
        assert b"".join(event.value for event in islice(subscriber, 6)) == b"012345"


def test_a_new_id_can_start_now_and_resumes_after_its_acknowledgement(domain):
    a = domain.names[0]
    domain.publish(a, b"0")
    with to.Subscriber(**settings(domain, id="witness", live=False)) as witness:
        take(witness, 1)
    with to.Subscriber(**settings(domain, initial="now")) as subscriber:
        for value in (b"1", b"2"):
            domain.publish(a, value)
        first, second = take(subscriber, 2)
        subscriber.ack(first)
    with to.Subscriber(**settings(domain, initial="now")) as subscriber:
        (again,) = take(subscriber, 1)
    assert (first.value, second.value, again.value, again.tag) == (b"1", b"2", b"2", "redelivered")


def test_a_successor_fences_the_previous_process(domain, database):
    domain.publish(domain.names[0], b"1")
    with to.Subscriber(**settings(domain, positions=to.SqlitePositions(database))) as old:
        (event,) = take(old, 1)
        with to.Subscriber(**settings(domain, positions=to.SqlitePositions(database))) as new:
            with pytest.raises(to.Fenced), closing(sqlite3.connect(database)) as connection, connection:
                old.ack(event, within=connection)
            assert take(new, 1)[0].value == b"1"


@pytest.mark.parametrize("options", [{}, {"batch_size": 10}, {"concurrency": 2}])
def test_run_retries_and_parks_and_sync_sees_the_effects(domain, database, options):
    (a, _, parked), calls = domain.names, Counter()

    def handle(event, connection):
        calls[event.value] += 1
        insert(event, connection)
        if event.value == b"x" or (event.value == b"2" and calls[event.value] == 1):
            raise ValueError("no such customer")

    options = options | {"retry": to.Retry(times=2, first_s=0.01), "park": parked}
    subscriber = to.Subscriber(**settings(domain, positions=to.SqlitePositions(database)))
    with subscriber, ThreadPoolExecutor(1) as pool:
        running = pool.submit(subscriber.run, handle, **options)
        try:
            for value in (b"1", b"2", b"x", b"3"):
                domain.publish(a, value)
            subscriber.sync(BOUND_S)
            assert effects(database) == b"123"
        finally:
            subscriber.stop()
        running.result()

    (event,) = domain.parked(parked)
    assert (event.value, event.about.topic, event.about.offset, event.about.attempts) == (b"x", a, 2, 3)
    assert event.about.error == "ValueError: no such customer"


def test_a_missing_dead_letter_topic_is_refused(domain):
    with to.Subscriber(**settings(domain)) as subscriber, pytest.raises(to.SettingsError, match="does not exist"):
        subscriber.run(print, park="missing.parked")


def test_a_pattern_and_a_filter_choose_the_events(domain):
    a, b, _ = domain.names
    for topic, amount in ((b, 9), (a, 1), (a, 8)):
        domain.publish(topic, b'{"amount": %d}' % amount)
    with to.Subscriber(**settings(domain, id="witness", live=False)) as witness:
        take(witness, 3)
    with to.Subscriber(**settings(domain, topics=None, pattern=f"{a}x?", where="amount > 5")) as subscriber:
        assert [event.value for event in subscriber.catch_up(BOUND_S)] == [b'{"amount": 8}']


def test_a_standby_can_sync_and_takes_over(domain, database):
    a = domain.names[0]

    async def handle(event, connection):
        insert(event, connection)

    async def serve(subscriber):
        with suppress(to.SubscriptionEnded):
            async with subscriber:
                await subscriber.run(handle, signals=False)

    async def main():
        stores = to.SqlitePositions(database), to.SqlitePositions(database)
        active, standby = (to.AsyncSubscriber(**settings(domain, standby=True, positions=one)) for one in stores)
        async with asyncio.TaskGroup() as tasks:
            try:
                tasks.create_task(serve(active))
                await active.sync(BOUND_S)
                tasks.create_task(serve(standby))
                domain.publish(a, b"1")
                await standby.sync(BOUND_S)
                assert effects(database) == b"1"

                active.stop()
                domain.publish(a, b"2")
                await standby.sync(BOUND_S)
                assert effects(database) == b"12"
            finally:
                active.stop()
                standby.stop()

    asyncio.run(main())

"""The guarantees of docs/guarantees.md, with the README's subscriber on one real broker and one real job.

docs/internals/testing.md lists the tests of the other guarantees. Each mutant in tests/mutants/guarantees.toml names
the message of the assertion that must kill it.
"""

import json
import random
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import count

import psycopg
import pytest
from fault_injection.participants import stopped
from harness.live_service import PATIENT, TAUGHT, LiveService
from harness.log_damage import replace_value
from harness.spark_job import read_log, records
from harness.spark_shared import settings_for
from kafka import TopicPartition
from structlog.testing import capture_logs
from waiting import JOB_BOUND_S, wait_for_job

import totalorder as to
from totalorder.demo.sequencer import create_topics, start_sampler
from totalorder.errors import PreflightFailed
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import LocalBroker
from totalorder.local.processes import Processes
from totalorder.sequencer.wire.stamps_codec import encode_stamps
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.timeout(900)]
_TOPICS = 24
DYING_SERVICE = """
import json, os, signal, sys
import totalorder as to

def handle(event):
    print(event.value.decode(), flush=True)
    if event.value == b"fatal":
        os.kill(os.getpid(), signal.SIGKILL)

with to.Subscriber(**json.loads(sys.argv[1])) as subscriber:
    subscriber.run(handle)
"""


class Shop:
    """A domain whose job runs as in the README. Each test takes topics of its own."""

    def __init__(self, broker, producer, spark, folder):
        self.broker, self.producer, self.job = broker, producer, None
        self.servers = broker.bootstrap_servers
        self._spark, self._folder = spark, folder
        self._numbers, self._random = count(), random.Random(1)

    def create_domain(self):
        domain = f"shop{next(self._numbers)}"
        self._unused = [f"{domain}-{number:02}" for number in range(_TOPICS)]
        create_topics(self.servers, dict.fromkeys(self._unused, 1))
        self.where = {"domain": domain, "bootstrap_servers": self.servers}
        self.settings = settings_for(
            domain, self.servers, self._folder / domain, topics=tuple(self._unused), trigger_ms="auto"
        )
        self._start_job()

    def _start_job(self):
        self.job = Sequencer(self.settings, spark=self._spark)
        self.job.start()

    def stop_job(self):
        job, self.job = self.job, None
        if job is not None:
            job.stop()

    @contextmanager
    def without_job(self):
        self.stop_job()
        yield
        self._start_job()

    def topics(self, number):
        return [self._unused.pop(0) for _ in range(number)]

    def service(self, topics, name="billing", **options):
        return LiveService(topics, id=f"{topics[0]}-{name}", **self.where, **options)

    def publish(self, topic, *values, **fields):
        for value in values:
            self.producer.send(topic, value, **fields).get(JOB_BOUND_S)

    def burst(self, topics, size=120):
        """Publish concurrent events with clocks that disagree. Return each event's topic by its value."""
        events = {b"%d" % next(self._numbers): self._random.choice(topics) for _ in range(size)}
        for at, (value, topic) in enumerate(events.items()):
            self.producer.send(topic, value, timestamp_ms=now_ms() - 60_000 + 100 * at + self._random.randrange(500))
        self.producer.flush(JOB_BOUND_S)
        return events

    def stamped(self, topics):
        """Wait until all events of these topics have stamps, and return their values in the total order."""
        with to.Reader(topics, until="end", **self.where) as reader:
            return [event.value for event in reader]


def now_ms():
    return time.time_ns() // 1_000_000


@pytest.fixture(scope="module")
def shared_shop(spark, tmp_path_factory):
    with LocalBroker() as broker, clients.producer(broker.bootstrap_servers, linger_ms=10) as producer:
        shop = Shop(broker, producer, spark, tmp_path_factory.mktemp("shop"))
        yield shop
        shop.stop_job()


@pytest.fixture
def shop(shared_shop):
    """The shared domain, or a new one if a test has left its job stopped."""
    if shared_shop.job is None:
        shared_shop.create_domain()
    return shared_shop


# --- order ------------------------------------------------------------------------------------------------------------


def test_services_follow_one_order_through_a_restart_with_other_topics(shop):
    topics = orders, payments, refunds = shop.topics(3)
    before, after = {}, {}
    with shop.service(topics, "all") as everything:
        with shop.service([orders, payments]) as first:
            for _ in range(5):
                before |= shop.burst(topics)
                everything.receive(before)
            assert everything.values == shop.stamped(topics), "a service has another order"
        before |= shop.burst(topics)
        everything.receive(before)

        with shop.service([orders, refunds], initial="now") as second:
            after |= shop.burst(topics)
            order = shop.stamped(topics)
            expected = [value for value in order if before.get(value) != refunds and after.get(value) != payments]
            assert first.values + second.receive(expected[-1:]) == expected
        assert everything.receive(order) == order


def test_concurrent_handlers_overlap_only_for_different_keys(shop):
    topics = orders, payments = shop.topics(2)
    started, released = threading.Event(), threading.Event()

    def handle(event):
        if event.value == b"slow":
            started.set()
            released.wait(JOB_BOUND_S)

    with shop.service(topics, handler=handle, run={"concurrency": 2, "keys": lambda event: [event.key]}) as service:
        shop.publish(orders, b"slow", key=b"4711")
        assert started.wait(JOB_BOUND_S)
        shop.publish(payments, b"same key", key=b"4711")
        shop.publish(payments, b"other key", key=b"4712")
        service.receive([b"other key"])
        released.set()
        finished = service.receive([b"slow", b"same key"])
    assert finished == [b"other key", b"slow", b"same key"], "an event overtook one with its key"


def test_an_effect_follows_its_cause_although_its_clock_is_earlier(shop):
    topics, chain = shop.topics(2), [b"%d" % number for number in range(30)]

    def publish_effect(cause):
        number = int(cause.value) + 1
        if number < len(chain):
            shop.publish(topics[number % 2], chain[number], timestamp_ms=cause.timestamp_ms - 1_000)

    with shop.service(topics, handler=publish_effect) as service:
        shop.publish(topics[0], chain[0])
        service.receive(chain)
        assert shop.stamped(topics) == chain, "an effect precedes its cause"
    with shop.service(topics, "later") as later:
        assert later.receive(chain) == chain


def test_events_from_while_nothing_sampled_are_ordered_by_timestamp(shop):
    topics, history = shop.topics(2), [b"%d" % number for number in range(20)]
    first_ms = now_ms() - 60_000
    with shop.without_job():
        for number in (*range(1, 20, 2), *range(0, 20, 2)):
            shop.publish(topics[number % 2], history[number], timestamp_ms=first_ms + number)
    assert shop.stamped(topics) == history, "history is not in the order of time"
    with shop.service(topics) as service:
        assert service.receive(history) == history


def test_the_stamps_confirm_what_a_restarted_service_received_without_the_job(shop):
    topics = shop.topics(2)
    with Processes("totalorder.demo.worker") as processes, ExitStack() as services:
        sampler = start_sampler(processes, shop.servers, shop.settings.domain)
        first = services.enter_context(shop.service(topics))
        shop.publish(topics[0], b"stamped")
        first.receive(shop.stamped(topics))

        with shop.without_job():
            first.receive(shop.burst(topics))
            services.close()
            second = services.enter_context(shop.service(topics))
            with stopped([sampler.pid]):  # The events then share a slice, in which the service must sort them.
                events = shop.burst(topics)
            live = first.values + second.receive(events)

        assert live == shop.stamped(topics), "live delivery was not final"
        shop.publish(topics[0], b"last")
        assert first.values + second.receive([b"last"]) == [*live, b"last"]


# --- delivery ---------------------------------------------------------------------------------------------------------


def test_a_record_arrives_unchanged_or_not_at_all(shop):
    topics = (payments,) = shop.topics(1)
    value, headers, time_ms = bytes(range(256)) + b"pay 100", [("trace", b"\x00\xff")], now_ms() - 5
    with shop.service(topics) as service:
        shop.publish(payments, value, key=b"\xfe", headers=headers, timestamp_ms=time_ms)
        service.receive(shop.stamped(topics))
    (event,) = service.events
    assert (event.key, event.value, list(event.headers), event.timestamp_ms) == (b"\xfe", value, headers, time_ms)

    replace_value(shop.broker, payments, b"pay 100", b"pay 900")
    with shop.service(topics, "later") as later:
        later.until(lambda: later.events, "the service stops")
        assert later.values == [], "a changed record was delivered"
        assert "crc32" in str(later.outcome())


def test_deleted_events_are_named_by_an_error_or_a_notice(shop):
    topics = (orders,) = shop.topics(1)
    with shop.service(topics) as service:
        shop.publish(orders, b"received")
        service.receive([b"received"])
    shop.publish(orders, b"deleted", b"deleted too", b"kept")
    shop.stamped(topics)
    with clients.admin(shop.servers) as admin:
        admin.delete_records({TopicPartition(orders, 0): 3})

    with shop.service(topics) as service:
        assert service.receive([b"kept"]) == [], "events were lost silently"
        assert isinstance(service.outcome(), to.EventsLost)
        assert f"{orders}[0]" in str(service.outcome())
    with shop.service(topics, on_lost="skip") as service:
        assert service.receive([b"kept"]) == [b"kept"]
    assert [at for lost in service.events[:-1] for at in range(lost.first_offset, lost.last_offset + 1)] == [1, 2]


def test_a_read_after_sync_includes_every_earlier_write_at_each_replica(shop):
    topics, written, released = shop.topics(2), [], threading.Event()

    def handle(event):
        if event.value == b"slow":
            released.wait(JOB_BOUND_S)

    def read(replica, timeout_s):
        replica.subscriber.sync(timeout_s)
        assert replica.values == written, "a read after sync() missed a write"

    with shop.service(topics, handler=handle) as one, shop.service(topics, "replica") as other:
        for number in range(20):
            written.append(b"%d" % number)
            shop.publish(topics[number % 2], written[-1])
            for replica in (one, other):
                read(replica, JOB_BOUND_S)

        written.append(b"slow")
        shop.publish(topics[0], b"slow")
        try:
            with pytest.raises(to.SyncTimeout):
                read(one, 1)
        finally:
            released.set()
        read(one, JOB_BOUND_S)


def test_only_unsaved_events_come_again_after_a_kill_and_they_are_tagged(shop):
    topics = (orders,) = shop.topics(1)
    with shop.service(topics) as first:
        shop.publish(orders, b"saved")
        first.receive([b"saved"])

    options = {"topics": topics, "id": f"{orders}-billing", **shop.where, **TAUGHT, **PATIENT}
    command = [sys.executable, "-Pc", DYING_SERVICE, json.dumps(options)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as dying:
        try:
            for value in (b"one", b"two", b"fatal"):
                shop.publish(orders, value)
                assert dying.stdout.readline().strip() == value
            assert dying.wait(JOB_BOUND_S) == -signal.SIGKILL
        finally:
            dying.kill()

    shop.stamped(topics)
    with shop.service(topics) as last:
        repeated = last.receive([b"fatal"])
        assert repeated == [b"one", b"two", b"fatal"][-len(repeated) :]
        assert {event.tag for event in last.events} == {"redelivered"}, "a duplicate has no tag"
        shop.publish(orders, b"granted")  # Its stamp follows the grant, until which new events may be tagged too.
        last.receive(shop.stamped(topics)[-1:])
        shop.publish(orders, b"new")
        assert last.receive([b"new"]) == [*repeated, b"granted", b"new"]
    assert last.events[-1].tag is None


# --- failures ---------------------------------------------------------------------------------------------------------


def test_the_job_and_a_service_outlast_a_killed_broker(shop, caplog):
    topics = (orders,) = shop.topics(1)

    def job_has_warned():
        return any(line["event"] == "the broker does not answer" for line in job_log)

    with capture_logs() as job_log, shop.service(topics) as service:
        shop.publish(orders, b"before")
        service.receive(shop.stamped(topics))
        shop.broker.kill()
        try:
            service.until(lambda: "; retrying for" in caplog.text, "the service logs a warning")
            wait_for_job(shop.job, job_has_warned, "the job logs a warning")
        finally:
            shop.broker.start()
        shop.publish(orders, b"after")
        assert service.receive([b"after"]) == [b"before", b"after"], "the service did not outlast the outage"
        assert shop.stamped(topics) == service.values


def test_only_a_bad_event_is_parked_when_the_database_stops_or_reports_conflicts(shop, database):
    topics = (orders,) = shop.topics(1)
    arguments, attempts = {"retry": to.Retry(times=2), "park": f"{orders}.parked"}, []
    create_topics(shop.servers, {arguments["park"]: 1}, {"cleanup.policy": "compact"})

    def handle(event):
        attempts.append(event.value)
        with psycopg.connect(host=str(database.folder), user="test", dbname="postgres") as connection:
            if event.value == b"bad":
                connection.execute("SELECT 1 / 0")
            if event.value == b"conflicting" and attempts.count(event.value) <= 5:
                connection.execute("DO $$ BEGIN RAISE serialization_failure; END $$")

    def parked():
        return [record.value for record in records(shop.servers, arguments["park"])]

    database.stop()
    shop.publish(orders, b"good", b"conflicting", b"bad", b"last")
    with shop.service(topics, handler=handle, run=arguments) as service:
        service.until(lambda: b"last" in attempts, "the retries run out")
        assert parked() == [], "a database failure parked an event"
        assert isinstance(service.outcome(), to.HandlerFailed)
    assert attempts == [b"good"] * 3

    database.start()
    with shop.service(topics, handler=handle, run=arguments) as service:
        assert service.receive([b"last"]) == [b"good", b"conflicting", b"last"]
    assert parked() == [b"bad"]


def test_a_second_job_is_refused_and_conflicting_stamps_stop_a_service(shop, spark, tmp_path):
    topics = (orders,) = shop.topics(1)
    with pytest.raises(PreflightFailed):
        Sequencer(shop.settings.model_copy(update={"checkpoint_dir": str(tmp_path)}), spark=spark).start()

    with ExitStack() as stack:
        stack.callback(shop.stop_job)  # No other test can use this domain.
        with shop.service(topics) as service:
            shop.publish(orders, b"before")
            service.receive(shop.stamped(topics))
        shop.publish(orders, b"pending")
        shop.stamped(topics)

        # A job on a copy of the checkpoint would write the same batch with another time.
        _, newest = max(read_log(shop.settings).batches().items())
        for partition, batch in newest.items():
            for part in encode_stamps(replace(batch, time_ms=batch.time_ms + 1).sealed()):
                stamps = shop.settings.own_topics.stamps
                shop.publish(stamps, part.value, headers=list(part.headers), partition=partition)
        shop.publish(orders, b"after")

        with pytest.raises(to.Contradiction, match="Conflicting stamps"), shop.service(topics) as service:
            assert b"after" not in service.receive([b"after"]), "delivery continued after conflicting stamps"

"""Causes precede their effects in the slice log of real brokers, through new partitions, new topics and elections."""

import threading
import time
from contextlib import ExitStack, closing, contextmanager

import pytest
from confluent_kafka import Producer
from fault_injection import cluster as leaders
from fault_injection.participants import stopped
from harness.source_driver import Driver
from harness.spark_job import records
from harness.spark_shared import settings_for
from structlog.testing import capture_logs
from waiting import wait_until

from totalorder.kafka.kafka_python import clients
from totalorder.kafka.kafka_python.probe import KafkaProbe
from totalorder.local.cluster import LocalCluster
from totalorder.monitoring.assessment import assess
from totalorder.monitoring.observer import DomainObserver
from totalorder.monitoring.report import status_lines
from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.streaming import standby
from totalorder.streaming.standby import StandbySampler

pytestmark = pytest.mark.broker
NEVER_S = 3_600
"""The tests cannot pass by a periodic check of the topics."""


@pytest.fixture
def send(broker):
    """Returns the partition and offset of a record, once Kafka has acknowledged it."""

    def send(topic, partition=0):
        with clients.producer(broker.bootstrap_servers) as producer:  # A new one knows the new partitions.
            return topic, partition, producer.send(topic, value=b"v", partition=partition).get(30).offset

    return send


def slice_numbers(settings):
    """Returns the number of the slice of each topic, partition and offset."""
    log = SliceLog()
    found = (log.add(one.offset, one.value) for one in records(settings.bootstrap_servers, settings.own_topics.slices))
    return {
        (source.topic, source.partition, offset): piece.offset
        for piece in filter(None, found)
        for source, begin, end in piece.ranges
        for offset in range(begin, end)
    }


def started(driver):
    """Returns a source that samples, and a function that does what Spark's next trigger would."""
    source = driver.cutter()
    begin = source.beginning()
    source.end_after(begin, 1000, 0.0)
    wait_until(lambda: source._feed.writer.layout is not None and source._feed.figures().looks > 1, "samples")
    return source, lambda: source.end_after(begin, 1000, 0.0)


def sampled(driver, trigger, *places):
    """Runs triggers until the log has these records, and returns their slices."""
    wait_until(lambda: trigger() and slice_numbers(driver.settings).keys() >= set(places), f"slices with {places}")
    return [slice_numbers(driver.settings)[place] for place in places]


def admit(driver, name):
    driver.record = driver.record.admitting(driver.ids([name]))
    driver.handover.give_record(driver.record)


def late_lines(driver):
    own = driver.settings.own_topics
    driver.admin.create_topics({name: {"num_partitions": 1} for name in (own.stamps, own.grants)}, raise_errors=False)
    driver.admin.wait_for_topics([own.stamps, own.grants])
    with closing(DomainObserver(KafkaProbe(driver.settings.bootstrap_servers, {}), own.domain)) as observer:
        return [" ".join(line.split()) for line in status_lines(assess(observer.observe())) if "effects" in line]


@contextmanager
def standing_by(settings, *sampling):
    sampler = StandbySampler(settings.domain, settings.bootstrap_servers, {}, *sampling)
    thread = threading.Thread(target=sampler.run)
    thread.start()
    try:
        wait_until(lambda: sampler.sampler is not None and sampler.sampler.newest(), "the standby samples")
        yield sampler
    finally:
        sampler.request_stop()
        thread.join(60)


def test_a_cause_in_a_new_partition_precedes_its_effect(drive, new_topic, send):
    driver = drive([c := new_topic("c"), e := new_topic("e")], topic_poll_s=NEVER_S)
    _, trigger = started(driver)
    driver.admin.create_partitions({c: 2})
    wait_until(lambda: len(driver.admin.describe_topics([c])[0]["partitions"]) == 2, "the partition exists")

    cause, effect = send(c, 1), send(e)  # Spark is busy meanwhile.
    driver.handover.give_record(driver.record)
    cause_slice, effect_slice = sampled(driver, trigger, cause, effect)
    assert cause_slice <= effect_slice
    assert late_lines(driver) == []


def test_a_cause_in_a_named_topic_that_returns_precedes_its_effect(drive, new_topic, send):
    driver = drive([c := new_topic("c"), e := new_topic("e")], topic_poll_s=NEVER_S)
    source, trigger = started(driver)
    driver.record = driver.record.leaving(driver.ids([c]).values(), "retired")
    driver.admin.delete_topics([c])
    driver.handover.give_record(driver.record)
    sampled(driver, trigger, send(e))
    wait_until(lambda: trigger() and len(source._feed.writer.layout.topics) == 2, "the log has dropped the topic")

    driver.admin.create_topics({c: {"num_partitions": 1}})
    driver.admin.wait_for_topics([c])
    cause, effect = send(c), send(e)
    admit(driver, c)
    cause_slice, effect_slice = sampled(driver, trigger, cause, effect)
    assert cause_slice <= effect_slice


def test_a_retired_topic_that_is_still_named_holds_nothing(drive, new_topic, send):
    driver = drive([c := new_topic("c"), e := new_topic("e")], broker_timeout_s=NEVER_S)
    source, trigger = started(driver)
    driver.record = driver.record.leaving(driver.ids([c]).values(), "retired")
    driver.handover.give_record(driver.record)
    wait_until(lambda: trigger() and len(source._feed.writer.layout.topics) == 2, "the log has dropped the topic")
    assert sampled(driver, trigger, send(e))


def test_a_patterns_new_topic_holds_samples_once_it_is_found(drive, new_topic, unique_name, send):
    driver, prefix = drive([e := new_topic("e")], topic_poll_s=NEVER_S, broker_timeout_s=NEVER_S), unique_name("new")
    driver.settings = driver.settings.model_copy(update={"topics": (), "topic_pattern": f"{e}|{prefix}.*"})
    source, trigger = started(driver)
    driver.admin.create_topics({f"{prefix}.{name}": {"num_partitions": 1} for name in ("control", "stamps", "c")})
    wait_until(lambda: trigger() and driver.handover.take_topics_changed(), "the source asks the driver to check")

    cause, effect = send(f"{prefix}.c"), send(e)
    admit(driver, f"{prefix}.c")  # The other two belong to another domain.
    cause_slice, effect_slice = sampled(driver, trigger, cause, effect)
    assert cause_slice <= effect_slice
    assert not source._feed.is_growing


@pytest.mark.slow
def test_a_partition_that_is_added_without_the_job_is_reported(drive, new_topic, send, monkeypatch):
    monkeypatch.setattr(standby, "_CHECK_S", 0.1)
    driver = drive([c := new_topic("c"), e := new_topic("e")])
    started(driver)[0].close()
    with capture_logs() as logs:
        with standing_by(driver.settings):
            driver.admin.create_partitions({c: 3})
            wait_until(lambda: any(line.get("first_partition") == 1 for line in logs), "the standby's warning")
            cause, effect = send(c, 1), send(e)
            sampled(driver, lambda: True, effect)
            assert late_lines(driver) == [
                f"{c}[1] not until the job runs its first events may come after their effects"
            ]

        _, trigger = started(driver)
        sampled(driver, trigger, cause)
    assert [line["partitions"] for line in logs if line["event"] == "partitions joined late"] == [f"{c}[1]"]
    (line,) = late_lines(driver)
    assert line.startswith(f"{c}[1] ")
    assert line.endswith(" s ago its first events may come after their effects")


# --- three brokers ----------------------------------------------------------------------------------------------------


class Pairs:
    """Publishes 30 causes a second to `c`, and each one's effect to `e` 150 ms after it was acknowledged."""

    def __init__(self, servers, c, e):
        quick = {"bootstrap.servers": servers, "topic.metadata.refresh.interval.ms": 200, "socket.timeout.ms": 2_000}
        self._producer, self._topics = Producer(quick | {"acks": "all", "linger.ms": 0, "log_level": 0}), (c, e)
        self._due, self.offsets = [], []

    def cause(self):
        def note(error, message):
            if error is None:
                self._due.append((time.monotonic() + 0.15, message.offset()))

        self._producer.produce(self._topics[0], b"c", partition=0, on_delivery=note)

    def last_cause(self):
        """Returns as soon as one more cause is acknowledged, usually before a sample has included it."""
        self._producer.flush(60)
        self.cause()
        self._producer.flush(60)

    def run(self, seconds):
        end_s = time.monotonic() + seconds
        while (now_s := time.monotonic()) < end_s:
            self.cause()
            while time.monotonic() < now_s + 1 / 30:
                self._producer.poll(0.002)
                while self._due and self._due[0][0] <= time.monotonic():
                    self._effect(self._due.pop(0)[1])

    def _effect(self, cause):
        def note(error, message):
            if error is None:
                self.offsets.append((cause, message.offset()))

        self._producer.produce(self._topics[1], b"e", partition=0, on_delivery=note)


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(3, heap_mb=256) as running:
        yield running


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("who", "patience_ms"), [("job", 10_000), ("job", 2_000), ("standby", 10_000)])
def test_no_effect_precedes_its_cause_while_the_leader_is_suspended(cluster, unique_name, tmp_path, who, patience_ms):
    c, e, servers = unique_name("c"), unique_name("e"), cluster.bootstrap_servers
    settings = settings_for(unique_name("d"), servers, tmp_path, topics=(c, e), look_patience_ms=patience_ms)
    with ExitStack() as stack:
        admin = stack.enter_context(clients.admin(servers))
        admin.create_topics({c: {"assignments": {0: [1, 2, 3]}}, e: {"assignments": {0: [2, 3, 1]}}})
        admin.wait_for_topics([c, e])
        driver = stack.enter_context(closing(Driver(settings, admin)))
        source, _ = started(driver)
        if who == "standby":
            source.close()
            stack.enter_context(standing_by(settings))

        pairs, leader = Pairs(servers, c, e), cluster.node(leaders.leader_of(cluster, c))
        pairs.run(3)
        pairs.last_cause()
        with stopped([leader.pid]):
            pairs.run(40)
        pairs.run(3)

        cluster.wait_until_in_sync(timeout_s=300)
        last = max(cause for cause, _ in pairs.offsets), max(effect for _, effect in pairs.offsets)
        sampled(driver, lambda: True, (c, 0, last[0]), (e, 0, last[1]))
        slices = slice_numbers(settings)

    inverted = [(cause, effect) for cause, effect in pairs.offsets if slices[c, 0, cause] > slices[e, 0, effect]]
    assert len(pairs.offsets) > 600
    assert not inverted, f"{len(inverted)} of {len(pairs.offsets)} effects precede their causes"

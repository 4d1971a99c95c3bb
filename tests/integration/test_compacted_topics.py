"""Compacted event topics with Kafka's real log cleaner: both clients, relays, the job, recovery, lineage and audits."""

import asyncio
from contextlib import aclosing
from types import SimpleNamespace

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from harness.logs import by_us
from harness.spark_process import uncommit
from harness.spark_shared import settings_for
from harness.thread_sequencer import ThreadSequencer
from kafka.admin import ConfigResource
from structlog.testing import capture_logs
from waiting import wait_until

import totalorder as to
from totalorder.errors import StateError
from totalorder.kafka.factory import CLIENTS
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.relay.server.kafka import KafkaFeed
from totalorder.sinks.audit.auditor import Auditor, choose
from totalorder.sinks.runner import Lineage
from totalorder.sinks.settings import LineageSettings
from totalorder.streaming.recover import recover
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.slow, pytest.mark.timeout(1800)]
BOUND_S = 300
HELD_BACK = {
    "cleanup.policy": "compact",
    "min.compaction.lag.ms": "86400000",
    "min.cleanable.dirty.ratio": "0",
    "segment.ms": "1",
}


@pytest.fixture(scope="module")
def servers():
    with LocalBroker(settings={"log.cleaner.backoff.ms": "100"}) as broker:
        yield broker.bootstrap_servers


def create(servers, **topics):
    with kafka_clients.admin(servers) as admin:
        admin.create_topics({name: {"num_partitions": 1, "configs": configs} for name, configs in topics.items()})
        admin.wait_for_topics(list(topics))


def release_cleaner(servers, topic, **configs):
    with kafka_clients.admin(servers) as admin:
        admin.alter_configs([ConfigResource("topic", topic, HELD_BACK | {"min.compaction.lag.ms": "0"} | configs)])


def offsets_in(servers, topic):
    """Return the offsets that a plain consumer gets."""
    consumer = Consumer({"bootstrap.servers": servers, "group.id": "plain", "enable.partition.eof": True})
    consumer.assign([TopicPartition(topic, 0, 0)])
    found = []
    while (message := consumer.poll(BOUND_S)).error() is None:
        found.append(message.offset())
    consumer.close()
    return found


def take(source, count):
    events = []
    while len(events) < count:
        batch = source.poll_batch(count - len(events), BOUND_S)
        assert batch, f"only {len(events)} of {count} events arrived"
        events += batch
    return events


def seen(events):
    return [(event.g, event.topic, event.n, event.offset, event.key, event.value) for event in events]


@pytest.fixture(scope="module")
def cleaned(servers):
    """A domain whose topic "rows" was stamped and then cleaned, and whose topic "deletes" still has a tombstone.

    "rows" has whole and partly removed batches, emptied transaction markers, and no record after its last event.
    """
    create(servers, rows=HELD_BACK, deletes=HELD_BACK, orders={}, other={})
    where, topics = {"domain": "cleaned", "bootstrap_servers": servers}, ["rows", "deletes", "orders"]
    with ThreadSequencer(servers, "cleaned", topics):
        for client in CLIENTS:
            to.Subscriber(topics, id=client, start_timeout_s=BOUND_S, **where).close()
        producer = Producer({"bootstrap.servers": servers, "transactional.id": "t", "compression.type": "zstd"})
        producer.init_transactions(BOUND_S)
        for turn, keys in enumerate([range(100), range(100), range(0, 100, 2), [1]]):
            producer.begin_transaction()
            producer.produce("orders", b"%d" % turn)
            producer.produce("deletes", None if turn == 3 else b"v", key=b"k")
            for key in keys:
                producer.produce("rows", None if turn == 3 else b"%d" % turn, key=b"%d" % key)
            producer.commit_transaction(BOUND_S)
        with to.Reader(topics, **where) as reader:
            before = take(reader, 251 + 8)
        release_cleaner(servers, "rows", **{"delete.retention.ms": "0"})
        release_cleaner(servers, "deletes")

        def is_cleaned():
            """Add aborted records. The cleaner needs new segments, and several passes to remove tombstones."""
            producer.begin_transaction()
            for topic in ("rows", "deletes"):
                producer.produce(topic, b"aborted", key=b"z")
            producer.flush(BOUND_S)
            producer.abort_transaction(BOUND_S)
            return [len(offsets_in(servers, topic)) for topic in ("rows", "deletes")] == [99, 1]

        for _ in range(3):  # Later passes also empty the transaction markers.
            wait_until(is_cleaned, "the topics are cleaned", bound_s=BOUND_S)
        kept = {(topic, offset) for topic in topics for offset in offsets_in(servers, topic)}
        after = [event for event in before if (event.topic, event.offset) in kept]
        yield SimpleNamespace(where=where, topics=topics, before=before, after=after)


@pytest.mark.parametrize("client", CLIENTS)
def test_a_subscriber_skips_what_a_plain_consumer_skips(cleaned, client) -> None:
    skipped = len(cleaned.before) - len(cleaned.after)
    with to.Subscriber(
        cleaned.topics, id=client, client=client, start_timeout_s=BOUND_S, **cleaned.where
    ) as subscriber:
        events = take(subscriber, len(cleaned.after))
        subscriber.ack(events[-1])
        wait_until(
            lambda: subscriber.poll(0.1) or subscriber.metrics().compacted == skipped,
            "all are skipped",
            bound_s=BOUND_S,
        )
        assert (subscriber.metrics().delivered, subscriber.metrics().compacted) == (len(events), skipped)
        assert subscriber.position >= cleaned.before[-1].position
    assert seen(events) == seen(cleaned.after)
    assert [event.value for event in events if event.topic == "deletes"] == [None]


@pytest.mark.parametrize("client", CLIENTS)
def test_a_reader_skips_and_counts_compacted_events(cleaned, client) -> None:
    with to.Reader(cleaned.topics, until="now", client=client, **cleaned.where) as reader:
        assert seen(reader) == seen(cleaned.after)
        assert reader.compacted == len(cleaned.before) - len(cleaned.after)


def test_a_relay_passes_the_skipped_events(cleaned) -> None:
    async def entries():
        found = []
        feed = KafkaFeed(**cleaned.where)
        async with asyncio.timeout(BOUND_S), aclosing(feed.read(frozenset({"rows"}), "earliest")) as chunks:
            async for chunk in chunks:
                found += chunk.entries
                if chunk.through >= cleaned.before[-1].g:
                    return found
        return None

    assert [entry.g for entry in asyncio.run(entries())] == [one.g for one in cleaned.after if one.topic == "rows"]


def test_an_empty_topic_that_the_domain_does_not_read_causes_a_warning(cleaned, caplog) -> None:
    for make in (to.Reader, lambda *topics, **where: to.Subscriber(*topics, id="s", start_timeout_s=BOUND_S, **where)):
        caplog.clear()
        make(["orders", "other"], **cleaned.where).close()
        (warning,) = [line for line in by_us(caplog) if "has waited" not in line and "no longer" not in line]
        assert warning.startswith('domain cleaned does not read Kafka topic "other"')


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.usefixtures("no_snapshots")
def test_the_job_recovery_lineage_and_audits(servers, spark, tmp_path) -> None:
    create(servers, customers=HELD_BACK)
    settings = settings_for("cdc", servers, tmp_path / "state", topics=("customers",))
    where = {"domain": "cdc", "bootstrap_servers": servers, "start_timeout_s": BOUND_S}
    producer = Producer({"bootstrap.servers": servers})

    def publish(*keys):
        for key in keys:
            producer.produce("customers", b"v", key=key.encode())
            assert producer.flush(BOUND_S) == 0

    def until_stamped(sequencer, count):
        wait_until(lambda: sequencer.wait(0) or sequencer.processed.events >= count, "stamped", bound_s=BOUND_S)

    with Sequencer(settings, spark=spark):
        to.Subscriber(["customers"], id="s", **where).close()
    publish("a", "b", "c")
    with Sequencer(settings, spark=spark) as sequencer:
        until_stamped(sequencer, 3)
    # The batch runs again after the cleaner has removed "a". It also removes a "d" that was never stamped.
    uncommit(tmp_path / "state")
    publish("a", "d", "d", "e")
    release_cleaner(servers, "customers")
    wait_until(lambda: offsets_in(servers, "customers") == [1, 2, 3, 5, 6], "the log is cleaned", bound_s=BOUND_S)
    with (
        pytest.raises(StateError, match=r"Replayed batch differs.*min\.compaction\.lag\.ms"),
        Sequencer(settings, spark=spark) as sequencer,
    ):
        sequencer.wait(BOUND_S)

    settings = settings_for("cdc", servers, tmp_path / "recovered", topics=("customers",))
    recover(settings, settle_s=0.5)
    with (
        capture_logs() as logs,
        Sequencer(settings, spark=spark),
        to.Subscriber(["customers"], id="s", **where) as subscriber,
    ):
        events = take(subscriber, 5)
        subscriber.ack(events[-1])
        wait_until(lambda: any(log["event"] == "topic compacted" for log in logs), "the warning", bound_s=BOUND_S)
    assert [(event.n, event.offset) for event in events] == [(2, 1), (3, 2), (4, 3), (5, 5), (6, 6)]
    assert any("min.compaction.lag.ms is 0" in log.get("remedy", "") for log in logs)

    tables = LineageSettings(tables=str(tmp_path / "tables"), domain="cdc", bootstrap_servers=servers)
    with Lineage(tables, until_caught_up=True, spark=spark) as lineage:
        lineage.wait()
    auditor = Auditor(spark, tables.root)
    results = {audit.name: auditor.ask(audit) for audit in choose([])}
    assert [name for name, result in results.items() if result.verdict == "violated"] == []
    assert [row[:3] for row in results["compacted"].rows] == [("s", "customers", 1)]
    assert (results["gaps"].verdict, results["losses"].rows) == ("holds", ())
    history = auditor.ask(*choose(["history"]), {"subscriber": "s"})
    assert {"compacted", "received"} <= {row[1] for row in history.rows}

"""The job on a real broker and real Spark: one session, one broker, a domain for each test."""

import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Producer
from harness.spark_job import assert_equals_engine, read_log
from harness.spark_process import uncommit
from harness.spark_shared import settings_for
from kafka import KafkaAdminClient, KafkaProducer, TopicPartition
from kafka.admin import ConfigResource
from pyspark.sql import SparkSession
from structlog.testing import capture_logs
from waiting import wait_until

from totalorder.config import Settings
from totalorder.errors import BrokerUnavailable, Error, PreflightFailed, StateError
from totalorder.jobs.spark import pinned
from totalorder.jobs.storage.checkpoint_lock import LOCK
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.wire.control import Grant, Rejection, Subscribe, encode_request
from totalorder.sequencer.wire.limits import MAX_CONTROL_BYTES
from totalorder.streaming.checkpoint.directory import RECORD
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark]
NewTopic = Callable[..., str]
BOUND_S = 150.0


@pytest.fixture(scope="module")
def producer(broker: LocalBroker) -> Iterator[KafkaProducer]:
    with kafka_clients.producer(broker.bootstrap_servers, max_request_size=2_000_000) as made:
        yield made


@pytest.fixture
def domain(unique_name: Callable[[str], str]) -> str:
    return unique_name("job")


def subscribe(id_: str, topics: list[str], generation: int = 1) -> bytes:
    return encode_request(
        Subscribe(id=id_, generation=generation, nonce="n", topics=tuple(topics), lease_s=0, stamps_ends={})
    )


def until_processed(sequencer: Sequencer, *, events: int, controls: int = 0) -> None:
    def done() -> bool:
        sequencer.wait(0)
        return sequencer.processed.events >= events and sequencer.processed.controls >= controls

    wait_until(done, f"{events} events and {controls} control records processed", bound_s=BOUND_S)
    assert (sequencer.processed.events, sequencer.processed.controls) == (events, controls)


def record_of(settings: Settings) -> DomainRecord:
    return DomainRecord.decode((Path(settings.checkpoint_dir) / RECORD).read_text(encoding="utf-8"), "here")


def assert_by_engine(settings: Settings) -> None:
    log = read_log(settings)
    assert len({answer.g for answer in log.answers}) == len(log.answers)
    assert_equals_engine(settings, log)


def test_stamps_and_grants_match_the_engine(
    broker: LocalBroker, producer: KafkaProducer, spark: SparkSession, new_topic: NewTopic, domain: str, tmp_path: Path
) -> None:
    a, b = new_topic("a", partitions=2), new_topic("b")
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, topics=(a, b))
    control = settings.own_topics.control
    with Sequencer(settings, spark=spark) as sequencer:
        requests = [subscribe("s", [a, b]), b"no request", b"", None, b"x" * (MAX_CONTROL_BYTES + 5)]
        for request in requests:
            producer.send(control, key=b"s", value=request, partition=0)
        yesterday_ms = int(time.time() - 86_400) * 1000
        for number in range(40):
            producer.send(a, value=b"%d" % number, partition=number % 2)
            producer.send(b, key=b"k", value=None if number % 3 else b"", timestamp_ms=yesterday_ms + number * 10**6)
        producer.flush()
        until_processed(sequencer, events=80, controls=5)
        producer.send(control, key=b"s", value=subscribe("s", [b], generation=2), partition=0)
        for number in range(10):
            producer.send(b, value=b"%d" % number)
        producer.flush()
        until_processed(sequencer, events=90, controls=6)
        assert sequencer.query.name == f"totalorder {domain}"
        rows = [progress.numInputRows for progress in sequencer.query.recentProgress]
        assert 96 <= sum(rows) <= 98, "a claim counts only in a batch of its own"
    log = read_log(settings)
    answers = {answer.offset: answer for answer in log.answers}
    assert record_of(settings).claim == 0  # the claim gets no response and no position
    assert [type(answers.get(offset)) for offset in range(7)] == [type(None), Grant, *[Rejection] * 4, Grant]
    assert len(log.events()) == 90
    assert sorted(g for _, _, g in log.events().values()) == sorted(
        set(range(1, 97)) - {answer.g for answer in log.answers}
    )
    assert_by_engine(settings)


@pytest.mark.long
def test_spark_settings_fixed_by_the_first_run_are_kept(
    broker: LocalBroker, producer: KafkaProducer, spark: SparkSession, new_topic: NewTopic, domain: str, tmp_path: Path
) -> None:
    topic = new_topic("a")
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, topics=(topic,))
    streaming = "org.apache.spark.sql.execution.streaming"
    other = {
        "spark.sql.shuffle.partitions": "5",
        "spark.sql.streaming.stateStore.providerClass": f"{streaming}.state.HDFSBackedStateStoreProvider",
    }
    for given in ({}, other):
        with Sequencer(settings.model_copy(update={"spark": given}), spark=spark) as sequencer:
            for _ in range(2):
                producer.send(topic, value=b"v").get(30)
            until_processed(sequencer, events=2)
    assert [offset for _, _, offset in sorted(read_log(settings).events())] == [0, 1, 2, 3]
    assert_by_engine(settings)


@pytest.mark.long
def test_a_checkpoint_with_the_second_format_of_the_offset_log_continues(
    broker, producer, spark, new_topic, domain, tmp_path, monkeypatch
):
    topic, key = new_topic("a"), "spark.sql.streaming.offsetLog.formatVersion"
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, topics=(topic,))
    for version in "21":
        monkeypatch.setitem(pinned.CHECKPOINT, key, version)
        with Sequencer(settings, spark=spark) as sequencer:
            producer.send(topic, value=b"v").get(30)
            until_processed(sequencer, events=1)
    assert {path.read_text()[:2] for path in tmp_path.glob("query/offsets/[0-9]*")} == {"v2"}
    assert len(read_log(settings).events()) == 2
    assert_by_engine(settings)


@pytest.mark.long
def test_topics_by_key_with_events_that_name_none(
    broker: LocalBroker, producer: KafkaProducer, spark: SparkSession, new_topic: NewTopic, domain: str, tmp_path: Path
) -> None:
    topic = new_topic("all", partitions=3)
    more = {"topics": (topic,), "topic_by": "key", "stamps_partitions": 4, "min_subscriptions": 2}
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, unroutable="skip", **more)
    with Sequencer(settings, spark=spark) as sequencer:
        for id_ in ("s", "t"):
            request = subscribe(id_, ["k0", "k1", "größe"])
            producer.send(settings.own_topics.control, key=id_.encode(), value=request, partition=0)
        producer.flush()
        until_processed(sequencer, events=0, controls=2)
        keys = [b"k0", b"k1", "größe".encode(), None, b"", b"\xff", b"x" * 256]
        for number in range(70):
            producer.send(topic, key=keys[number % 7], value=b"v", partition=number % 3)
        producer.flush()
        wait_until(lambda: sequencer.processed.unroutable == 40, "40 events without a topic counted", bound_s=BOUND_S)
        until_processed(sequencer, events=30, controls=2)
    events = read_log(settings).events()
    assert sorted({topic for topic, _, _ in events.values()}) == ["größe", "k0", "k1"]
    assert [n for name, n, _ in sorted(events.values()) if name == "k0"] == list(range(1, 11))


@pytest.mark.long
def test_the_job_continues_after_a_broker_restart(spark: SparkSession, domain: str, tmp_path: Path) -> None:
    with LocalBroker(data_dir=tmp_path / "broker") as own:
        with kafka_clients.admin(own.bootstrap_servers) as admin:
            admin.create_topics({"a": {"num_partitions": 1}})
        more = {"topics": (), "topic_pattern": "a|b", "topic_poll_s": 0.2, "broker_timeout_s": 3}
        settings = settings_for(domain, own.bootstrap_servers, tmp_path / "checkpoint", **more)
        with capture_logs() as logs, Sequencer(settings, spark=spark) as sequencer:
            own.kill()
            wait_until(lambda: sequencer.broker_is_away, "the outage is noticed", bound_s=BOUND_S)
            own.start()
            with kafka_clients.admin(own.bootstrap_servers) as admin:
                admin.create_topics({"b": {"num_partitions": 1}})
            with kafka_clients.producer(own.bootstrap_servers) as producer:
                for topic in ("a", "b"):
                    producer.send(topic, value=b"after").get(60)
            until_processed(sequencer, events=2)
            wait_until(lambda: "the broker answers again" in [line["event"] for line in logs], "the recovery is logged")
        messages = [line["event"] for line in logs]
        assert messages.index("the broker does not answer") < messages.index("the broker answers again")


@pytest.mark.long
def test_an_event_without_a_topic_stops_the_job_by_default(
    broker: LocalBroker, producer: KafkaProducer, spark: SparkSession, new_topic: NewTopic, domain: str, tmp_path: Path
) -> None:
    topic = new_topic("all")
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, topics=(topic,), topic_by="header:kind")
    producer.send(topic, value=b"v", headers=[("kind", b"k")])
    producer.send(topic, value=b"v").get(30)
    message = f"Unroutable events: 1 have no pub/sub topic .*{topic}.0.@1"
    with pytest.raises(Error, match=message), Sequencer(settings, spark=spark) as sequencer:
        assert sequencer.wait(BOUND_S)


def test_aborted_transactions_are_never_counted(
    broker: LocalBroker, spark: SparkSession, new_topic: NewTopic, domain: str, tmp_path: Path
) -> None:
    topic = new_topic("a")
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, topics=(topic,))
    publisher = Producer({"bootstrap.servers": broker.bootstrap_servers, "transactional.id": domain})
    publisher.init_transactions(60)
    for kept in (True, False, True):
        publisher.begin_transaction()
        for _ in range(3):
            publisher.produce(topic, value=b"v")
        publisher.flush(60)
        publisher.commit_transaction(60) if kept else publisher.abort_transaction(60)
    with Sequencer(settings, spark=spark) as sequencer:
        until_processed(sequencer, events=6)
    offsets = {offset: n for (_, _, offset), (_, n, _) in read_log(settings).events().items()}
    assert offsets == {0: 1, 1: 2, 2: 3, 8: 4, 9: 5, 10: 6}


@pytest.mark.long
def test_starts_at_the_latest_offset_while_a_transaction_is_open(
    broker: LocalBroker, producer: KafkaProducer, spark: SparkSession, new_topic: NewTopic, domain: str, tmp_path: Path
) -> None:
    topic = new_topic("orders")
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, topics=(topic,), starting_offsets="latest")
    producer.send(topic, value=b"before").get(10)
    transactional: Producer = Producer(
        {"bootstrap.servers": broker.bootstrap_servers, "transactional.id": topic, "linger.ms": 0}
    )
    transactional.init_transactions(30)
    transactional.begin_transaction()
    transactional.produce(topic, value=b"undecided", partition=0)
    transactional.flush(30)
    producer.send(topic, value=b"behind it").get(10)  # not readable before the earlier event is
    with Sequencer(settings, spark=spark) as sequencer:
        producer.send(settings.own_topics.control, key=b"s", value=subscribe("s", [topic]), partition=0)
        until_processed(sequencer, events=0, controls=1)
        assert [*record_of(settings).starts.values()] == [1]
    with Sequencer(settings, spark=spark) as sequencer:
        transactional.commit_transaction(30)
        until_processed(sequencer, events=2)
    assert sorted(read_log(settings).events()) == [(topic, 0, 1), (topic, 0, 2)]
    assert_by_engine(settings)


def logged_topics(logs: Sequence[Mapping[str, Any]], what: str) -> list[str]:
    """Return the topics of the log lines with this event."""
    return [line["topic"] for line in logs if line["event"] == what]


def test_new_topics_and_partitions_are_discovered(
    broker: LocalBroker,
    kafka_admin: KafkaAdminClient,
    producer: KafkaProducer,
    spark: SparkSession,
    new_topic: NewTopic,
    domain: str,
    tmp_path: Path,
) -> None:
    first = new_topic(f"{domain}.e")
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, topic_pattern=f"{domain}[.](e|s).*")
    refused = new_topic(f"{domain}.x")
    producer.send(refused, value=b"0").get(30)
    kafka_admin.delete_records({TopicPartition(refused, 0): 1})
    with Sequencer(settings, spark=spark) as sequencer:
        producer.send(first, value=b"1").get(30)
        until_processed(sequencer, events=1)
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, topic_pattern=f"{domain}[.](e|s|x).*")
    with capture_logs() as logs, Sequencer(settings, spark=spark) as sequencer:
        second = new_topic(f"{domain}.e", partitions=2)
        for partition in (0, 1):
            producer.send(second, key=b"k", value=b"2", partition=partition).get(30)
        until_processed(sequencer, events=2)
        kafka_admin.create_partitions({first: 2})
        with kafka_clients.producer(broker.bootstrap_servers) as fresh:  # the other producer lacks the new partition
            fresh.send(first, value=b"4", partition=1).get(30)
        until_processed(sequencer, events=3)
        assert record_of(settings).event_topics == {first, second}
        resource = ConfigResource("topic", second, {"cleanup.policy": "compact,delete"})
        kafka_admin.alter_configs([resource])
        wait_until(
            lambda: logged_topics(logs, "topic compacted") == [second],
            "the topic that became compacted is named",
            bound_s=BOUND_S,
        )
    assert logged_topics(logs, "topic refused") == [refused], "logged once, not at every discovery"
    kafka_admin.delete_topics([refused])
    assert_by_engine(settings)


@pytest.mark.long
def test_checkpoints_that_are_refused(
    broker: LocalBroker, producer: KafkaProducer, spark: SparkSession, new_topic: NewTopic, domain: str, tmp_path: Path
) -> None:
    topic = new_topic("a")
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path / "one", topics=(topic,))
    lost = settings.model_copy(update={"checkpoint_dir": str(tmp_path / "two")})
    for number in range(2):
        with Sequencer(settings, spark=spark) as sequencer:
            if not number:
                with pytest.raises(PreflightFailed, match="belongs to another checkpoint"):
                    Sequencer(lost, spark=spark).start()
            producer.send(topic, value=b"%d" % number).get(30)
            until_processed(sequencer, events=1)
    other = settings.model_copy(update={"domain": f"{domain}-other"})
    with pytest.raises(PreflightFailed, match=r"Fixed setting changed: domain is .*, but the checkpoint has"):
        Sequencer(other, spark=spark).start()
    with pytest.raises(PreflightFailed, match=r"existing domain: .* would restart at 1"):
        Sequencer(lost, spark=spark).start()


@pytest.mark.long
def test_deleted_receipts_topic_is_tolerated_and_recreated(
    broker: LocalBroker,
    kafka_admin: KafkaAdminClient,
    producer: KafkaProducer,
    spark: SparkSession,
    new_topic: NewTopic,
    domain: str,
    tmp_path: Path,
) -> None:
    topic = new_topic("a")
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, topics=(topic,))
    receipts = settings.own_topics.receipts
    with Sequencer(settings, spark=spark) as sequencer:
        kafka_admin.delete_topics([receipts])
        wait_until(lambda: receipts not in kafka_admin.list_topics(), "the topic deleted", bound_s=BOUND_S)
        sequencer._check_topics()
        producer.send(topic, value=b"v").get(30)
        until_processed(sequencer, events=1)
    for _ in range(2):  # the second start finds it
        with Sequencer(settings, spark=spark):
            assert receipts in kafka_admin.list_topics()


def _lose_all(state: Path) -> None:
    shutil.rmtree(state)


def _lose_files(state: Path) -> None:
    for path in (state / "0" / "0").rglob("*"):
        if path.is_file():
            path.unlink()


def _cut_newest_change(state: Path) -> None:
    changes = sorted((state / "0" / "0").rglob("[0-9]*.changelog"), key=lambda path: path.stat().st_mtime_ns)
    changes[-1].write_bytes(changes[-1].read_bytes()[:20])


def stamp_three_batches(settings: Settings, spark: SparkSession, producer: KafkaProducer) -> None:
    """Stamp three batches with one event each."""
    (topic,) = settings.topics
    with Sequencer(settings, spark=spark) as sequencer:
        for number in range(3):
            producer.send(topic, value=b"v").get(30)
            until_processed(sequencer, events=number + 1)


@pytest.mark.parametrize(
    "damage", [_lose_all, *(pytest.param(each, marks=pytest.mark.long) for each in (_lose_files, _cut_newest_change))]
)
@pytest.mark.usefixtures("no_snapshots")
def test_lost_state_is_refused_and_nothing_more_is_stamped(
    damage: Callable[[Path], None],
    broker: LocalBroker,
    producer: KafkaProducer,
    spark: SparkSession,
    new_topic: NewTopic,
    domain: str,
    tmp_path: Path,
) -> None:
    topic = new_topic("a")
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, topics=(topic,))
    stamp_three_batches(settings, spark, producer)
    forget_loaded_state(spark)
    damage(tmp_path / "query" / "state")
    producer.send(topic, value=b"more").get(30)
    with pytest.raises(StateError, match="`totalorder recover`"), Sequencer(settings, spark=spark) as sequencer:
        assert sequencer.wait(BOUND_S)
    assert len(read_log(settings).events()) == 3


@pytest.mark.long
@pytest.mark.usefixtures("no_snapshots")
def test_outdated_checkpoint_is_refused_at_every_start_and_left_unchanged(
    broker: LocalBroker, producer: KafkaProducer, spark: SparkSession, new_topic: NewTopic, domain: str, tmp_path: Path
) -> None:
    topic = new_topic("a")
    settings = settings_for(domain, broker.bootstrap_servers, tmp_path, topics=(topic,))
    stamp_three_batches(settings, spark, producer)
    producer.send(topic, value=b"more").get(30)
    for lose in (roll_back, uncommit, roll_back):
        lose(tmp_path)
        before = checkpoint_files(tmp_path)
        for _ in range(2):
            with pytest.raises(PreflightFailed, match=r"stamps.* has batch 3, .* ends before it\. It is an old copy"):
                Sequencer(settings, spark=spark).start()
        assert checkpoint_files(tmp_path) == before
    assert len(read_log(settings).events()) == 3


def checkpoint_files(checkpoint: Path) -> dict[str, bytes]:
    """Return all files of the checkpoint except the lock and the sampled end offsets, which every run updates."""
    found = {str(path.relative_to(checkpoint)): path for path in checkpoint.rglob("*") if path.is_file()}
    return {name: path.read_bytes() for name, path in found.items() if name not in (LOCK, "log-ends.json")}


def roll_back(checkpoint: Path) -> None:
    """Takes the newest planned batch out of Spark's logs, with all its files."""
    query = checkpoint / "query"
    newest = max(int(path.name) for path in (query / "offsets").iterdir() if path.name.isdecimal())
    for log in (query / "offsets", query / "commits"):
        for path in (log / str(newest), log / f".{newest}.crc"):
            path.unlink(missing_ok=True)


def forget_loaded_state(spark: SparkSession) -> None:
    """Unload the state stores as a restart would. Spark otherwise keeps the last state of each store open."""
    jvm = spark.sparkContext._jvm
    assert jvm is not None
    jvm.org.apache.spark.sql.execution.streaming.state.StateStore.stop()


def test_unreachable_broker_is_reported_in_time(tmp_path: Path, domain: str) -> None:
    settings = settings_for(domain, "127.0.0.1:1", tmp_path, topics=("a",), broker_timeout_s=1)
    with pytest.raises(BrokerUnavailable, match=r"127\.0\.0\.1:1"):
        Sequencer(settings).start()

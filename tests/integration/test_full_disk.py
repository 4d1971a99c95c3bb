"""Full disks under the checkpoint and under the broker."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from harness.small_disk import Full, NotMounted, small_disk
from harness.spark_job import by_engine, read_log
from harness.spark_shared import settings_for
from pyspark.sql import SparkSession
from waiting import wait_for_events, wait_until

from totalorder.config import Settings
from totalorder.errors import BrokerUnavailable, EnvironmentProblem, Error
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.streaming.checkpoint.directory import RECORD
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.may_skip("no disk can be mounted")]
BOUND_S = 150.0


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A small, empty disk."""
    with ExitStack() as stack:
        try:
            mounted = stack.enter_context(small_disk(tmp_path / "disk", megabytes=256))
        except NotMounted as error:
            pytest.skip(f"no disk can be mounted: {error}")
        yield mounted


def publish(servers: str, topics: tuple[str, ...], count: int) -> None:
    with kafka_clients.producer(servers) as producer:
        for number in range(count):
            producer.send(topics[number % len(topics)], value=b"%d" % number)
        producer.flush(60)


def until_on_full_disk(full: Full, what: str, condition: Callable[[], bool]) -> None:
    """Wait for a condition, refilling the disk whenever space is freed."""

    def met() -> bool:
        full.fill()
        return condition()

    wait_until(met, what, bound_s=BOUND_S)


def check(settings: Settings, events: int) -> None:
    """Check that all published events are stamped exactly as the pure engine stamps them."""
    text = (Path(settings.checkpoint_dir) / RECORD).read_text(encoding="utf-8")
    log = read_log(settings)
    assert len(log.events()) == events
    assert {(one.batch, one.partition): one.digest for one in log.stamped} == {
        (one.batch, one.partition): one.digest for one in by_engine(settings, DomainRecord.decode(text, "here"), log)[1]
    }


@pytest.mark.long
def test_full_checkpoint_disk_stops_the_job_and_a_restart_continues_the_order(
    broker: LocalBroker,
    spark: SparkSession,
    new_topic: Callable[..., str],
    unique_name: Callable[[str], str],
    disk: Path,
) -> None:
    servers, topics = broker.bootstrap_servers, (new_topic("a"), new_topic("b"))
    settings = settings_for(unique_name("full"), servers, disk / "checkpoint", topics=topics)

    def check_told(error: Error) -> None:
        assert f"MB under {settings.checkpoint_dir}" in str(error)
        assert "start the job again" in str(error)

    with Sequencer(settings, spark=spark) as job:
        publish(servers, topics, 10)
        wait_for_events(job, 10)
        with Full(disk) as full:
            publish(servers, topics, 10)
            with pytest.raises(Error, match="Disk is full") as told:
                until_on_full_disk(full, "the job has ended", lambda: job.wait(0))
            check_told(told.value)
            publish(servers, topics, 10)
            with pytest.raises(Error, match="Disk is full") as told, Sequencer(settings, spark=spark) as again:
                until_on_full_disk(full, "the job has ended again", lambda: again.wait(0))
            check_told(told.value)
    with Sequencer(settings, spark=spark) as job:
        publish(servers, topics, 10)
        wait_until(lambda: len(read_log(settings).events()) == 40, "all is stamped", bound_s=BOUND_S)
        assert not job.wait(0)
    check(settings, 40)


@pytest.mark.long
def test_full_broker_disk_is_an_outage_until_space_is_freed(
    spark: SparkSession, unique_name: Callable[[str], str], disk: Path, tmp_path: Path
) -> None:
    with LocalBroker(data_dir=disk / "broker") as broker:
        servers = broker.bootstrap_servers
        with kafka_clients.admin(servers) as admin:
            admin.create_topics({"a": {"num_partitions": 2}})
            admin.wait_for_topics(["a"])
        settings = settings_for(unique_name("full"), servers, tmp_path / "checkpoint", topics=("a",))
        with Sequencer(settings, spark=spark) as job, kafka_clients.producer(servers) as producer:
            producer.send("a", value=b"before").get(60)
            wait_for_events(job, 1)
            with Full(disk) as full:
                late = producer.send("a", value=b"on a full disk")
                until_on_full_disk(full, "Kafka has ended itself", lambda: not broker.running)
                assert f"The disk under {broker.data_dir} is full" in broker.log_tail()
                with pytest.raises((BrokerUnavailable, EnvironmentProblem), match=r"broker (is full|cannot)"):
                    broker.start()
            broker.start()
            late.get(60)
            producer.send("a", value=b"behind").get(60)
            wait_for_events(job, 3)
        check(settings, 3)

"""Tests how the job handles Spark's Python processes.

The job is ready once a worker has responded. It waits for a slow worker, and replaces a killed source process or
stamping worker. Its stamps depend neither on the reading tasks and shards nor on the loss of an executor.
"""

import contextlib
import json
import os
import signal
import sys
from collections.abc import Callable, Collection
from pathlib import Path

import pytest
from harness.spark_job import by_engine, read_log
from harness.spark_process import SequencerProcess
from harness.spark_shared import settings_for
from pyspark import SparkContext
from pyspark.sql import SparkSession
from structlog.testing import capture_logs
from waiting import wait_for_events

from totalorder.bench.harness.load import publish_backlog
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.local.java import SHORT_RUN
from totalorder.streaming.checkpoint.directory import RECORD
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.driver.query_runner import READY
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark]
AGAIN = "starting the query again"
SOURCE = "python_streaming_source_runner"
DAEMON = "totalorder.streaming.daemon"
# Spark gives a worker 10 s to start. The first query's state worker exceeds that once.
SLOW_ONCE = """#!/bin/sh
case "$*" in
*transform_with_state_driver_worker*) if [ -e {once} ]; then rm {once}; exec sleep 12; fi ;;
esac
exec {python} "$@"
"""


@pytest.mark.long
@pytest.mark.long
def test_job_retries_a_slow_worker_and_logs_ready_only_after_it_responds(
    broker: LocalBroker,
    spark: SparkSession,
    new_topic: Callable[..., str],
    unique_name: Callable[[str], str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings = settings_for(unique_name("job"), broker.bootstrap_servers, tmp_path / "c", topics=(new_topic("a"),))
    with Sequencer(settings, spark=spark):
        pass
    once, python = tmp_path / "once", tmp_path / "python"
    once.touch()
    python.write_text(SLOW_ONCE.format(once=once, python=sys.executable))
    python.chmod(0o755)
    monkeypatch.setattr(spark.sparkContext, "pythonExec", str(python))
    with capture_logs() as logs, Sequencer(settings, spark=spark):  # no input, so no batch starts a worker
        assert not once.exists()
    assert [line["event"] for line in logs if line["event"] in (READY, AGAIN)] == [AGAIN, READY]


def children(parents: Collection[int], command: str) -> list[int]:
    """Return the ids of the children of `parents` whose command line contains `command`."""
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            parent = int((folder / "stat").read_text().rpartition(")")[2].split()[1])
            if parent in parents and command in (folder / "cmdline").read_text():
                found.append(int(folder.name))
    return found


def java() -> int:
    return int(SparkContext._gateway.proc.pid)  # type: ignore[union-attr]


def source_processes() -> list[int]:
    """Return the processes that run the queries' sources."""
    return children([java()], SOURCE)


def stamping_workers() -> list[int]:
    """Return the processes that run tasks, which are forked from a daemon."""
    return children(children([java()], DAEMON), DAEMON)


@pytest.mark.long
@pytest.mark.parametrize("processes", [source_processes, pytest.param(stamping_workers, marks=pytest.mark.long)])
def test_job_survives_a_killed_python_process(
    processes: Callable[[], list[int]],
    broker: LocalBroker,
    spark: SparkSession,
    new_topic: Callable[..., str],
    unique_name: Callable[[str], str],
    tmp_path: Path,
) -> None:
    topics = (new_topic("a"), new_topic("b"))
    settings = settings_for(unique_name("job"), broker.bootstrap_servers, tmp_path / "c", topics=topics)

    def publish(count: int) -> None:
        with kafka_clients.producer(broker.bootstrap_servers) as producer:
            for number in range(count):
                producer.send(topics[number % 2], value=b"%d" % number)
            producer.flush(60)

    def until(job: Sequencer, events: int) -> None:
        wait_for_events(job, events)
        assert job.processed.events == events

    with Sequencer(settings, spark=spark) as job, capture_logs() as logs:
        publish(10)
        until(job, 10)
        killed = processes()
        assert killed
        publish(10)
        for pid in killed:
            os.kill(pid, signal.SIGKILL)  # at an arbitrary step of a batch
        until(job, 20)
        assert not set(processes()) & set(killed)
    assert not [line for line in logs if "MicroBatchExecution" in line.get("line", "")], "logged as one line"
    again = [line["event"] for line in logs].count(AGAIN)
    assert again == 1 or (again == 0 and processes is stamping_workers), "an idle worker is replaced silently"
    record = DomainRecord.decode((tmp_path / "c" / RECORD).read_text(encoding="utf-8"), "here")
    log = read_log(settings)
    assert len(log.events()) == 20
    assert {(one.batch, one.partition): one.digest for one in log.stamped} == {
        (one.batch, one.partition): one.digest for one in by_engine(settings, record, log)[1]
    }


def descendants(parent: int, command: str) -> list[int]:
    """Return the processes below `parent` whose command line contains `command`."""
    return children([parent], command) + [
        pid for child in children([parent], "") for pid in descendants(child, command)
    ]


@pytest.mark.long
@pytest.mark.timeout(2400)
@pytest.mark.parametrize("shards", [1, 2])
def test_stamps_equal_those_of_one_task_and_one_shard_when_an_executor_is_killed(
    shards, broker, new_topic, unique_name, tmp_path, monkeypatch
):
    """Several tasks read each batch: for one shard in a job of their own, and for two before a shuffle."""
    spark = {"executor.extraJavaOptions": SHORT_RUN, "eventLog.dir": tmp_path, "eventLog.enabled": "true"}
    spark |= {"eventLog.compress": "false", "eventLog.rolling.enabled": "false"}
    flags = [f"--spark=spark.{name}={value}" for name, value in spark.items()]
    monkeypatch.setattr(SequencerProcess, "command", (*SequencerProcess.command, *flags))
    monkeypatch.setattr("harness.spark_process.START_BOUND_S", 600)
    monkeypatch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
    topics, checkpoint = (new_topic("a"), new_topic("b")), tmp_path / "c"
    given = {"topic_by": "key", "shards": shards, "stamps_partitions": 2, "max_events_per_batch": 60_000}
    settings = settings_for(unique_name("job"), broker.bootstrap_servers, checkpoint, topics=topics, **given)
    given |= {"domain": settings.domain, "bootstrap_servers": broker.bootstrap_servers, "checkpoint_dir": checkpoint}
    keys = [f"k{number * number % 23}" for number in range(120_000)]

    def stamped() -> int:
        return sum(line["events"] for line in job.logged("batch"))

    publish_backlog(broker.bootstrap_servers, topics, keys)  # Each batch is one slice, which tasks read by partitions.
    with SequencerProcess(**given, topics=",".join(topics), master="local-cluster[2,2,1024]", trigger_ms=5_000) as job:
        job.until("the backlog is stamped", lambda: stamped() == len(keys))
        publish_backlog(broker.bootstrap_servers, topics, keys)
        job.until("a batch of many slices is stamped", lambda: stamped() > len(keys))
        executors = descendants(job.pid, "CoarseGrainedExecutorBackend")
        os.kill(max(executors, key=lambda pid: len(descendants(pid, DAEMON))), signal.SIGKILL)
        publish_backlog(broker.bootstrap_servers, topics, keys)
        job.until("all events are stamped", lambda: stamped() == 3 * len(keys))
        assert job.terminate() == 0
    assert any("Lost executor" in line for line in job.lines)
    events = [json.loads(line) for path in tmp_path.glob("app-*") for line in path.read_text().splitlines()]
    stages = [event["Stage Info"] for event in events if event["Event"] == "SparkListenerStageCompleted"]
    assert [stage for stage in stages[1:] if stage["Number of Tasks"] > 1 and not stage["Parent IDs"]], "they read"
    assert not job.logged("reading a batch in one task")
    record, log = DomainRecord.decode((checkpoint / RECORD).read_text(encoding="utf-8"), "here"), read_log(settings)
    assert len(log.events()) == 3 * len(keys)
    assert {(one.batch, one.partition): one.digest for one in log.stamped} == {
        (one.batch, one.partition): one.digest for one in by_engine(settings, record, log, shards=1)[1]
    }

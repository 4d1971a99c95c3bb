"""Tests how the job handles Spark's Python processes.

The job is ready once a worker has responded. It waits for a slow worker, and replaces a killed source process or
stamping worker.
"""

import contextlib
import os
import signal
import sys
from collections.abc import Callable, Collection
from pathlib import Path

import pytest
from harness.spark_job import by_engine, read_log
from harness.spark_shared import settings_for
from pyspark import SparkContext
from pyspark.sql import SparkSession
from structlog.testing import capture_logs
from waiting import wait_for_events

from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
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

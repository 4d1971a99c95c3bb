"""Suspends the job's Python processes or its JVM.

The job must log where it is stalled and which process does not respond, resume when that process does, and otherwise
exit with an error after the timeout.
"""

import os
import re
import signal
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from harness.spark_process import SequencerProcess
from harness.spark_shared import settings_for
from pyspark.sql import SparkSession
from structlog.testing import capture_logs
from waiting import is_alive, wait_for_job, wait_until

from totalorder.errors import Error
from totalorder.jobs.spark import procfs
from totalorder.jobs.spark.stall_detector import RESUMED, STALLED
from totalorder.jobs.spark.watchdog import java_process
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.streaming.runner import Sequencer

pytestmark = [pytest.mark.broker, pytest.mark.spark]
BOUND_S = 150.0
SOURCE, WORKER = "the source's process", "Python worker"


def publish(broker: LocalBroker, topic: str, count: int) -> None:
    with kafka_clients.producer(broker.bootstrap_servers) as producer:
        for number in range(count):
            producer.send(topic, value=b"%d" % number)
        producer.flush(60)


def named(name: str) -> list[procfs.ProcessStatus]:
    """The job's processes of this name."""
    java = java_process()
    assert java is not None
    return [one for one in procfs.below(java) if one.name == name]


def stop(name: str) -> list[int]:
    """Suspend the job's processes of this name and return their ids."""
    stopped = [one.pid for one in named(name)]
    assert stopped
    for pid in stopped:
        os.kill(pid, signal.SIGSTOP)
    return stopped


def words(logs: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    return [line for line in logs if line["event"] in (STALLED, RESUMED)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "step"),
    [
        pytest.param(SOURCE, "while choosing its offsets", marks=pytest.mark.long),
        (WORKER, "while a task reads, stamps and writes"),
    ],
)
def test_suspended_python_process_is_logged_and_ends_the_job_at_the_timeout(
    name: str,
    step: str,
    broker: LocalBroker,
    spark: SparkSession,
    new_topic: Callable[..., str],
    unique_name: Callable[[str], str],
    tmp_path: Path,
) -> None:
    topic = new_topic("a")
    settings = settings_for(
        unique_name("job"), broker.bootstrap_servers, tmp_path / "c", topics=(topic,), standstill_timeout_s=8
    )
    with capture_logs() as logs:
        job = Sequencer(settings, spark=spark)
        job.start()
        try:
            publish(broker, topic, 10)
            wait_for_job(job, lambda: job.processed.events == 10, "ten events")
            stopped = stop(name)
            publish(broker, topic, 10)
            wait_for_job(job, lambda: bool(words(logs)), "the stall is logged")
            for pid in stopped:
                os.kill(pid, signal.SIGCONT)
            wait_for_job(job, lambda: job.processed.events == 20, "the job resumes")
            wait_until(lambda: job.stands_still_s == 0, "the stall is over", bound_s=BOUND_S)
            stopped = stop(name)
            publish(broker, topic, 10)
            with pytest.raises(Error, match=r"The job stalled for \d+ s in .*after batch \d+, " + step) as told:
                assert job.wait(BOUND_S)
        finally:
            job.stop()
    # Spark may have stopped an idle worker before the message was built.
    named_in_it = {int(pid) for pid in re.findall(rf"{name} (\d+) is stopped", told.value.what)}
    assert named_in_it
    assert named_in_it <= set(stopped)
    stands, goes_on, *_ = words(logs)
    assert (stands["event"], goes_on["event"]) == (STALLED, RESUMED)
    assert step in stands["where"]
    assert "is stopped" in stands["reason"]
    assert 0 < stands["gives_up_in_s"] <= 4
    assert max(line.get("stood_s", 0) for line in logs if line["event"] == "batches") >= 4
    wait_until(lambda: not any(is_alive(pid) for pid in stopped), "stopped processes exit", bound_s=BOUND_S)
    with Sequencer(settings, spark=spark) as again:
        wait_for_job(again, lambda: again.processed.events >= 10, "the batch runs again")


@pytest.mark.parametrize(
    "when", ["running", *(pytest.param(when, marks=pytest.mark.long) for when in ("starting", "ending"))]
)
@pytest.mark.long
def test_suspended_jvm_ends_the_job_with_a_stall_message(
    when: str, broker: LocalBroker, new_topic: Callable[..., str], unique_name: Callable[[str], str], tmp_path: Path
) -> None:
    given = {
        "domain": unique_name("job"),
        "bootstrap_servers": broker.bootstrap_servers,
        "topics": new_topic("a"),
        "checkpoint_dir": tmp_path / "c",
        "standstill_timeout_s": 6,
    }
    with SequencerProcess(**given) as job:
        if when != "starting":
            job.until_ready()
        job.until("its Java", lambda: procfs.started_by(job.pid, "deploy.SparkSubmit") is not None)
        java = procfs.started_by(job.pid, "deploy.SparkSubmit")
        assert java is not None
        os.kill(java, signal.SIGSTOP)
        if when == "ending":
            os.kill(job.pid, signal.SIGTERM)
        assert job.wait() == 1, "".join(job.lines)
        assert not is_alive(java)
        job.kill()
    said = "".join(job.lines)
    assert job.logged(STALLED), said
    assert "totalorder: The job stalled for" in said, said
    assert f"process {java}" in said, said
    assert "and start the job again" in said, said
    assert "Traceback" not in said

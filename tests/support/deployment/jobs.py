"""Runs the jobs as an operator would, and checks what they produce."""

import json
import subprocess
import sys
from collections.abc import Sequence
from itertools import dropwhile
from pathlib import Path
from typing import ClassVar

from deployment.servers import BOUND_S
from harness.spark_job import read_log
from harness.spark_process import SequencerProcess
from harness.spark_shared import settings_for
from waiting import wait_until

import totalorder as to
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.jars import spark_home
from totalorder.local.java import SHORT_RUN

ROOT = Path(__file__).resolve().parents[3]
TOTALORDER = Path(sys.executable).with_name("totalorder")
QUICK = ("--spark", f"spark.driver.extraJavaOptions={SHORT_RUN}")


def submit(*options: object) -> list[object]:
    return [spark_home() / "bin" / "spark-submit", *options]


class Job(SequencerProcess):
    """Any job command, with a JSON log."""

    spark: ClassVar = {}

    def __init__(self, *command: object) -> None:
        self.command = tuple(map(str, command))
        super().__init__()

    def until(self, what, condition) -> None:
        try:
            wait_until(lambda: condition() or not self.running, what, bound_s=BOUND_S)
            assert condition(), what
        except AssertionError as error:
            raise AssertionError("\n".join([str(error), *(line[:2000] for line in self.lines[-30:])])) from None

    def succeeds(self, event: str) -> None:
        """Wait until the job has logged `event` and has exited with 0."""
        self.until(event, lambda: not self.running and self.logged(event))
        assert self.wait() == 0

    def other_lines(self) -> list[str]:
        """Return the lines that are not JSON, except those that spark-submit prints before the job starts."""
        found = []
        for line in dropwhile(lambda line: not line.startswith("{"), list(self.lines)):
            try:
                json.loads(line)["event"]
            except ValueError, TypeError, KeyError:
                found.append(line)
        return found


class Program(Job):
    """Any other program under spark-submit."""

    log_flags = ()


def output_of(*command: object) -> str:
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, timeout=3 * BOUND_S)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    return done.stdout


class Domain:
    """A domain's event topics, each with two partitions, and one subscriber of all its events."""

    def __init__(self, name: str, servers: str, topics: Sequence[str], *, key: str | None = None) -> None:
        """With `key`, every event has that key, and the domain must have `topic_by = "key"`."""
        self.name, self.servers, self.topics, self._key = name, servers, list(topics), key
        self.flags = ("--domain", name, "--bootstrap-servers", servers)
        self.sent = 0
        self.received: list[tuple[int, int]] = []

    def subscriber(self) -> to.Subscriber:
        topics = [self._key] if self._key else self.topics
        return to.Subscriber(topics, id="r", domain=self.name, bootstrap_servers=self.servers, start_timeout_s=BOUND_S)

    def publish(self, count: int) -> None:
        key = self._key.encode() if self._key else None
        with kafka_clients.producer(self.servers) as producer:
            for number in range(self.sent, self.sent + count):
                topic = self.topics[number % len(self.topics)]
                producer.send(topic, key=key, value=b"%d" % number, partition=number // 2 % 2)
            producer.flush(60)
        self.sent += count

    def receive(self, subscriber: to.Subscriber, job: Job) -> None:
        """Receive all events that were published, and check that each came once and in the order of the stamps."""

        def has_all() -> bool:
            while len(self.received) < self.sent and (event := subscriber.poll(0.5)) is not None:
                self.received.append((event.g, int(event.value)))
                subscriber.ack(event)
            return len(self.received) == self.sent

        job.until("all events are delivered", has_all)
        assert self.received == sorted(self.received)
        assert sorted(number for _, number in self.received) == list(range(self.sent))

    def pass_events(self, job: Job, count: int = 20) -> None:
        job.until_ready()
        with self.subscriber() as subscriber:
            self.publish(count)
            self.receive(subscriber, job)

    def check_stamps(self, partitions: int = 4) -> None:
        """Check that no batch has two contents, and that each event has one stamp."""
        settings = settings_for(self.name, self.servers, "none", topics=self.topics, stamps_partitions=partitions)
        assert len(read_log(settings).events()) == self.sent

"""A temporary broker with event topics, and the `totalorder` commands that run on it as separate processes."""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from typing import Any

from totalorder import Subscriber
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.readers import Reading
from totalorder.bench.harness.topics import TOPICS, create_topics
from totalorder.demo.sequencer import SEQUENCER_READY
from totalorder.local.broker import LocalBroker
from totalorder.local.java import SHORT_RUN
from totalorder.local.processes import Process, Processes

EXPORT_PARTITIONS = 12
DOMAIN = "bench"
SHORT_JOB = ("--spark", f"spark.driver.extraJavaOptions={SHORT_RUN}")
_START_S, _END_S, _CHECK_S = 600.0, 120.0, 0.01


@contextmanager
def deployed(partitions: int, domain: str = DOMAIN) -> Iterator["Deployment"]:
    """Starts a broker with this many partitions over up to four topics. All processes end with the block."""
    with LocalBroker() as broker, Processes() as processes:
        topics = TOPICS[: math.gcd(partitions, len(TOPICS))]
        create_topics(broker.bootstrap_servers, topics, each := partitions // len(topics))
        yield Deployment(broker.bootstrap_servers, processes, topics, each, domain)


class Deployment:
    """One domain over `topics`, which have `each` partitions."""

    def __init__(
        self, servers: str, processes: Processes, topics: Sequence[str], each: int, domain: str = DOMAIN
    ) -> None:
        self.servers, self.processes, self.topics, self.each, self.domain = (
            servers,
            processes,
            tuple(topics),
            each,
            domain,
        )
        self._numbers = count()

    def launch(self, command: str, *flags: str) -> Process:
        """Starts a command on this domain."""
        arguments = ["--domain", self.domain, "--bootstrap-servers", self.servers, *flags]
        name = f"{command}-{self.domain}-{next(self._numbers)}"
        return self.processes.start_command(name, command, *arguments)

    def start(self, command: str, ready: str, *flags: str) -> Process:
        """Launches a command, and returns as soon as it has logged `ready`."""
        process = self.launch(command, *flags)
        # Check often, because an export is measured from this point.
        what, check = f"Starting {command}", self.processes.check
        wait_until(lambda: ready in process.log_text(), what, _START_S, check=check, every_s=_CHECK_S)
        return process

    def start_job(self, *flags: str) -> Process:
        """Starts the sequencer job."""
        state = ("--topics", ",".join(self.topics), "--checkpoint-dir", str(self.processes.folder / "checkpoint"))
        return self.start("sequence", SEQUENCER_READY, *state, *flags)

    def stop(self, process: Process) -> None:
        """Stops a process gracefully."""
        process.terminate()
        self.processes.dismiss([process], timeout_s=_END_S)

    def reading(self, way: str, backlog: int = 0) -> Reading:
        """Describes a reader of all topics, with a new id."""
        return Reading(
            way=way,
            servers=self.servers,
            topics=self.topics,
            each=self.each,
            domain=self.domain,
            id=f"{way}-{next(self._numbers)}",
            backlog=backlog,
        )

    @contextmanager
    def exporting(self, reading: Reading) -> Iterator[tuple[Process, Reading]]:
        """Runs an export with the reading's id. Yields it and the description of a plain consumer of its topic."""
        flags = ("--id", reading.id, "--to", reading.id, "--partitions", str(EXPORT_PARTITIONS), "--start", "now")
        process = self.start("export", "exporting to", *self.topics, *flags)
        yield process, replace(reading, way="plain", topics=(reading.id,), each=EXPORT_PARTITIONS)
        self.stop(process)

    def subscribe(self, name: str) -> None:
        """Subscribes an id to all events from now on. It is live, so that it does not keep an "auto" job busy."""
        where: dict[str, Any] = {"domain": self.domain, "bootstrap_servers": self.servers}
        Subscriber(self.topics, id=name, live=True, start_timeout_s=_START_S, **where).close()

    def publish(self, events: int, rate: int, compression: str = "none", **settings: Any) -> None:
        """Publishes to all partitions with a JavaProducer that has these settings."""
        with JavaProducer(self.servers, compression, **settings) as producer:
            producer.start(self.topics, self.each, rate, events)
            producer.finish(self.processes.check)

    def wait_until_stamped(self) -> None:
        """Waits for a grant, which comes after all earlier events."""
        self.subscribe(f"barrier-{next(self._numbers)}")

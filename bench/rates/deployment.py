"""A temporary broker with event topics, and the `totalorder` commands that run on it as separate processes."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import count

from totalorder import Subscriber
from totalorder.bench.rates.producer import JavaProducer
from totalorder.bench.rates.readers import Reading
from totalorder.demo.run import SEQUENCER_READY
from totalorder.errors import Error
from totalorder.kafka.kafka_python.clients import admin
from totalorder.local.broker import LocalBroker
from totalorder.local.processes import Process, Processes

EXPORT_PARTITIONS = 12
DOMAIN = "bench"
_TOPICS = ("a", "b", "c", "d")
_START_S, _END_S, _CHECK_S = 600.0, 120.0, 0.01


@contextmanager
def deployed(partitions: int) -> Iterator["Deployment"]:
    """Starts a broker whose topics have this many partitions in total. All processes end with the block."""
    with LocalBroker() as broker, Processes("totalorder.local.command") as processes:
        deployment = Deployment(broker.bootstrap_servers, processes, partitions)
        with admin(deployment.servers) as client:
            client.create_topics({name: {"num_partitions": deployment.each} for name in deployment.topics})
            client.wait_for_topics(deployment.topics, timeout_ms=_START_S * 1_000)
        yield deployment


class Deployment:
    """One domain over up to four `topics`, which have `each` partitions."""

    def __init__(self, servers: str, processes: Processes, partitions: int) -> None:
        self.servers, self.processes = servers, processes
        self.topics = _TOPICS[: math.gcd(partitions, len(_TOPICS))]
        self.each = partitions // len(self.topics)
        self._numbers = count()

    def start(self, command: str, ready: str, *flags: str) -> Process:
        """Starts a command, and returns as soon as it has logged `ready`."""
        arguments = ["--domain", DOMAIN, "--bootstrap-servers", self.servers, *flags]
        process = self.processes.start(f"{command}-{next(self._numbers)}", command, arguments=arguments)
        deadline = time.monotonic() + _START_S
        while ready not in process.log_text():  # Check often, because an export is measured from this point.
            self.processes.check()
            if time.monotonic() > deadline:
                raise Error(
                    f"Starting {command} took longer than {_START_S:g} s",
                    remedy=f"The end of its log:\n{process.log_tail()}",
                )
            time.sleep(_CHECK_S)
        return process

    def start_job(self, *flags: str) -> Process:
        """Starts the sequencer job."""
        state = ("--topics", ",".join(self.topics), "--checkpoint-dir", str(self.processes.folder / "checkpoint"))
        return self.start("sequence", SEQUENCER_READY, *state, *flags)

    def stop(self, process: Process) -> None:
        """Stops a process gracefully."""
        process.terminate()
        self.processes.dismiss([process], timeout_s=_END_S)

    def reading(self, way: str, client: str | None = None, backlog: int = 0) -> Reading:
        """Describes a reader of all topics, with a new id."""
        return Reading(
            way=way,
            servers=self.servers,
            topics=self.topics,
            each=self.each,
            domain=DOMAIN,
            id=f"{way}-{next(self._numbers)}",
            client=client,
            backlog=backlog,
        )

    @contextmanager
    def exporting(self, reading: Reading) -> Iterator[tuple[Process, Reading]]:
        """Runs an export with the reading's id. Yields it and the description of a plain consumer of its topic."""
        flags = ("--id", reading.id, "--to", reading.id, "--partitions", str(EXPORT_PARTITIONS))
        process = self.start("export", "exporting to", *self.topics, *flags)
        yield process, replace(reading, way="plain", topics=(reading.id,), each=EXPORT_PARTITIONS)
        self.stop(process)

    def subscribe(self, name: str) -> None:
        """Subscribes an id to all events from now on."""
        Subscriber(
            self.topics, id=name, domain=DOMAIN, bootstrap_servers=self.servers, start_timeout_s=_START_S
        ).close()

    def publish(self, events: int, rate: int) -> None:
        """Publishes to all partitions with Java's producer."""
        with JavaProducer(self.servers) as producer:
            producer.start(self.topics, self.each, rate, events)
            producer.finish(self.processes.check)

    def wait_until_stamped(self) -> None:
        """Waits for a grant, which comes after all earlier events."""
        self.subscribe(f"barrier-{next(self._numbers)}")

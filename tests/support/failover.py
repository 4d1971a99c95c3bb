"""Measures how long subscribers and plain consumers pause while the leaders of a three-broker cluster change.

All of them read the same events in the same run. A reader's pause in a phase is the longest time from publishing an
event in that phase to receiving it. Run `python tests/support/failover.py --help`.
"""

import argparse
import itertools
import logging
import multiprocessing
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import confluent_kafka
import kafka
from fault_injection import cluster as operations
from fault_injection.participants import stopped
from harness.spark_process import SequencerProcess
from harness.thread_sequencer import ThreadSequencer

from totalorder.kafka.config import client_settings
from totalorder.kafka.kafka_python import clients
from totalorder.local.cluster import LocalCluster
from totalorder.subscriber import Subscriber

CLIENTS = ("kafka-python", "confluent")
ALLOWED_S = 5.0
"""How much longer than a plain consumer of the same client a subscriber may pause."""
TOPIC, _PARTITIONS, DOMAIN = "orders", 3, "failover"
_RATE = 20
_READY = -1
_DOWN_S = 12.0
_BOUND_S = 360.0
_KAFKA_DEFAULTS = {"broker.session.timeout.ms": "9000", "broker.heartbeat.interval.ms": "2000"}
Pauses = dict[str, dict[str, float]]
"""Seconds by phase and reader."""


class _Connection(NamedTuple):
    servers: str
    kafka: dict[str, str]
    librdkafka: dict[str, str]


def _publish(connection: _Connection) -> Iterator[int]:
    """Uses the product's client, because a plain one would wait for a frozen broker and delay everyone's events."""
    producer = clients.producer(connection.servers, connection.kafka, connect_timeout_s=_BOUND_S)
    for number in itertools.count():
        yield number
        producer.send(TOPIC, str(number).encode(), partition=number % _PARTITIONS)
        time.sleep(1 / _RATE)


def _plain_python(connection: _Connection) -> Iterator[int]:
    settings = client_settings(connection.kafka, "consumer") | {"auto_offset_reset": "earliest"}
    consumer = kafka.KafkaConsumer(bootstrap_servers=connection.servers.split(","), **settings)
    consumer.assign([kafka.TopicPartition(TOPIC, partition) for partition in range(_PARTITIONS)])
    yield _READY
    while True:
        for records in consumer.poll(timeout_ms=200).values():
            yield from (int(record.value) for record in records)


def _plain_confluent(connection: _Connection) -> Iterator[int]:
    consumer = confluent_kafka.Consumer(connection.librdkafka | {"group.id": "plain", "enable.auto.commit": False})
    consumer.assign([confluent_kafka.TopicPartition(TOPIC, partition, 0) for partition in range(_PARTITIONS)])
    yield _READY
    while True:
        if (message := consumer.poll(0.2)) is not None and not message.error():
            yield int(message.value())


def _subscriber(client: str, connection: _Connection, *, live: bool = False) -> Iterator[int]:
    logging.basicConfig(format=f"%(asctime)s {client}: %(message)s", level=logging.CRITICAL)
    logging.getLogger("totalorder").setLevel(logging.WARNING)
    with Subscriber(
        [TOPIC],
        id=f"{client}-live" if live else client,
        live=live,
        domain=DOMAIN,
        bootstrap_servers=connection.servers,
        kafka=connection.kafka,
        client=client,
        start_timeout_s=_BOUND_S,
        outage_timeout_s=_BOUND_S,
        save_interval_s=0.5,  # The plain consumers do not wait for a write after each event either.
    ) as subscriber:
        yield _READY
        for event in subscriber:
            yield int(event.value)
            subscriber.ack(event)


def _report(numbers: Callable[[_Connection], Iterator[int]], connection: _Connection, path: Path) -> None:
    """Write each event number with the time. The monotonic clock is the same in all processes."""
    with path.open("a", buffering=1) as file:
        for number in numbers(connection):
            file.write(f"{number} {time.monotonic()}\n")


class _Participant:
    """A publisher or reader. Each has a process of its own, so that they do not wait for each other's GIL."""

    def __init__(self, numbers: Callable[[_Connection], Iterator[int]], connection: _Connection, stack: ExitStack):
        self._path = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="totalorder-failover-")), "times")
        self._path.touch()
        arguments = (numbers, connection, self._path)
        self._process = multiprocessing.get_context("spawn").Process(target=_report, args=arguments)
        self._process.start()
        stack.callback(self._process.join)
        stack.callback(self._process.kill)

    def times(self) -> dict[int, float]:
        """Return the time at which it first had each event."""
        assert self._process.is_alive(), "a participant has failed"
        rows = [line.split() for line in self._path.read_text().split("\n")[:-1]]
        return {int(number): float(seconds) for number, seconds in reversed(rows)}

    def until_it_has(self, numbers: Iterable[int]) -> dict[int, float]:
        """Wait for these events, and return `times`."""
        wanted, until_s = set(numbers), time.monotonic() + _BOUND_S
        while not wanted <= (times := self.times()).keys():
            assert time.monotonic() < until_s, f"events are missing after {_BOUND_S:g} s"
            time.sleep(0.25)
        return times


class Run:
    """A publisher, and for each client a subscriber and optionally a plain consumer and a live subscriber."""

    def __init__(
        self, cluster: LocalCluster, stack: ExitStack, *, plain: bool = True, live: bool = False, warm_up_s: int = 10
    ) -> None:
        self._cluster = cluster
        connection = _Connection(cluster.bootstrap_servers, cluster.kafka, operations.librdkafka_settings(cluster))
        readers = {"plain kafka-python": _plain_python, "plain confluent": _plain_confluent} if plain else {}
        readers |= {f"subscriber {client}": partial(_subscriber, client) for client in CLIENTS}
        readers |= {f"live {client}": partial(_subscriber, client, live=True) for client in CLIENTS if live}
        self._readers = {name: _Participant(read, connection, stack) for name, read in readers.items()}
        for reader in self._readers.values():
            reader.until_it_has([_READY])
        self._publisher = _Participant(_publish, connection, stack)
        for reader in self._readers.values():
            reader.until_it_has(range(warm_up_s * _RATE))

    def measure(self, fault: Callable[[], None]) -> dict[str, float]:
        """Run a fault, wait until everyone has the events published meanwhile, and return each reader's pause."""
        first = len(self._publisher.times())
        fault()
        time.sleep(3)
        sent = self._publisher.times()
        numbers = range(first, len(sent))
        received = {name: reader.until_it_has(numbers) for name, reader in self._readers.items()}
        return {name: max(times[number] - sent[number] for number in numbers) for name, times in received.items()}

    def measure_frozen(self, number: int) -> dict[str, float]:
        """Like `measure`, for a node that stays frozen until everyone has events from after its leaders moved."""
        with ExitStack() as thaw:

            def freeze() -> None:
                thaw.enter_context(stopped([self._cluster.node(number).pid]))
                operations.until_replaced(self._cluster, number)

            return self.measure(freeze)


def _phases(cluster: LocalCluster) -> Iterator[tuple[str, Callable[[], None]]]:
    def kill(number: int) -> None:
        cluster.node(number).kill()
        time.sleep(_DOWN_S)
        cluster.node(number).start()
        cluster.wait_until_in_sync(timeout_s=_BOUND_S)

    yield "no fault", lambda: None
    # Each node is killed, because the clients depend on different ones. The election makes it a leader again.
    for number in (1, 2, 3):
        yield f"kill node {number}", partial(kill, number)
        yield f"preferred election {number}", partial(operations.elect_preferred, cluster)
    yield "rolling restart", partial(operations.restart_in_turn, cluster)
    yield "preferred election 4", partial(operations.elect_preferred, cluster)
    yield "reassignment", partial(operations.reassign, cluster)


def _freezes(cluster: LocalCluster, run: Run) -> Iterator[tuple[str, dict[str, float]]]:
    for number in (1, 2, 3):
        yield f"freeze node {number}", run.measure_frozen(number)
        cluster.wait_until_in_sync(timeout_s=_BOUND_S)
        operations.elect_preferred(cluster)


def start_domain(
    cluster: LocalCluster, stack: ExitStack, *, spark: bool, other_topics: Iterable[str] = ()
) -> SequencerProcess | ThreadSequencer:
    """Create the event topic, and run the job or the engine in a thread."""
    with clients.admin(cluster.plaintext_servers) as admin:
        admin.create_topics({TOPIC: {"num_partitions": _PARTITIONS}})
        admin.wait_for_topics([TOPIC], timeout_ms=60_000)
    topics = [TOPIC, *other_topics]
    if not spark:
        return stack.enter_context(ThreadSequencer(cluster.plaintext_servers, DOMAIN, topics))
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="totalorder-failover-")))
    job = SequencerProcess(
        config=operations.settings_file(folder / "kafka.toml", cluster.kafka),
        domain=DOMAIN,
        bootstrap_servers=cluster.bootstrap_servers,
        topics=",".join(topics),
        checkpoint_dir=folder / "state",
    )
    stack.callback(lambda: sys.stderr.writelines(line for line in job.lines if '"level": "info"' not in line))
    stack.enter_context(job).until_ready()
    return job


def measure(say: Callable[[str], None], *, spark: bool = False, secure: bool = False, freeze: bool = False) -> Pauses:
    """Run all phases, and print a table row after each."""
    pauses: Pauses = {}
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(secure=secure, settings=_KAFKA_DEFAULTS if freeze else {}))
        start_domain(cluster, stack, spark=spark)
        run = Run(cluster, stack, live=freeze)
        rows = _freezes(cluster, run) if freeze else ((phase, run.measure(fault)) for phase, fault in _phases(cluster))
        for phase, row in rows:
            if not pauses:
                say(f"| Longest pause (s) | {' | '.join(row)} |\n|---|{'---:|' * len(row)}")
            pauses[phase] = row
            say(f"| {phase} | {' | '.join(f'{seconds:.1f}' for seconds in row.values())} |")
    return pauses


def excesses(pauses: Pauses) -> list[str]:
    """Describe each phase in which a subscriber paused too long."""
    return [
        f"{phase}: the {client} subscriber paused {more:.1f} s longer than the plain consumer"
        for phase, row in pauses.items()
        for client in CLIENTS
        if (more := row[f"subscriber {client}"] - row[f"plain {client}"]) > ALLOWED_S
    ]


def main() -> int:
    """Return exit code 1 if a subscriber paused too long."""
    parser = argparse.ArgumentParser(description="Measure pauses during broker failures on three local brokers.")
    parser.add_argument("--spark", action="store_true", help="run the real job instead of the engine in a thread")
    parser.add_argument("--secure", action="store_true", help="connect with SASL over TLS")
    parser.add_argument("--freeze", action="store_true", help="suspend each broker instead, and add live subscribers")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    say = partial(print, flush=True)
    found = excesses(measure(say, **vars(parser.parse_args())))
    say("\n".join(found) or f"No subscriber paused more than {ALLOWED_S:g} s longer than a plain consumer.")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())

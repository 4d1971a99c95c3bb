"""The ways of reading events in a worker process. They use only the library's public API."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from importlib import import_module
from itertools import islice
from multiprocessing.connection import Connection
from typing import Any

import totalorder as to
from totalorder.bench.harness.latency import READY_TIMEOUT_S, note_arrivals

Read = Callable[[], Sequence[Any]]
"""Returns the next values, or none after a short wait."""
PLAIN = ("plain", "poll")
SUBSCRIBING = ("subscriber", "stamps-subscriber", "iterator")
BY_STAMPS = ("stamps", "stamps-subscriber")
_POLL_S = 0.05
_AT_ONCE = 1_000
"""The default size of `poll_batch`."""


@dataclass(frozen=True, kw_only=True)
class Reading:
    """What one process reads, and how."""

    way: str
    servers: str
    topics: tuple[str, ...]
    each: int = 1
    """The number of partitions of each topic."""
    domain: str
    id: str = "bench"
    backlog: int = 0
    """The number of events to read from the start. With 0, only new events are read."""
    is_large: bool = False
    """Whether the values are large. Only their start is checked then."""

    @property
    def options(self) -> dict[str, Any]:
        """The arguments that a Reader and a Subscriber share."""
        return {"domain": self.domain, "bootstrap_servers": self.servers, "live": self.way not in BY_STAMPS}


def import_library(reading: Reading) -> None:
    """Imports what a program that reads in this way would import first, and no other way's library."""
    if reading.way in PLAIN:
        import_module("confluent_kafka")
    else:
        getattr(to, "Subscriber" if reading.way in SUBSCRIBING else "Reader")


def opened(reading: Reading) -> AbstractContextManager[Read]:
    """Opens a reader for a `with` block."""
    return (_consumer if reading.way in PLAIN else _subscriber if reading.way in SUBSCRIBING else _reader)(reading)


@contextmanager
def _consumer(reading: Reading) -> Iterator[Read]:
    from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

    settings = {"bootstrap.servers": reading.servers, "group.id": "bench", "enable.auto.commit": "false"}
    with closing(Consumer(settings)) as consumer:
        partitions = [
            TopicPartition(topic, at, OFFSET_BEGINNING) for topic in reading.topics for at in range(reading.each)
        ]
        for partition in () if reading.backlog else partitions:
            _, partition.offset = consumer.get_watermark_offsets(partition, timeout=READY_TIMEOUT_S)
        consumer.assign(partitions)

        def consume() -> Sequence[Any]:
            first = consumer.poll(_POLL_S)  # With a timeout, `consume` would wait for a full batch.
            records = [] if first is None else [first, *consumer.consume(_AT_ONCE - 1, 0)]
            return [record.value() for record in records if record.error() is None]

        def poll() -> Sequence[Any]:
            values = []
            for _ in range(_AT_ONCE):
                if (record := consumer.poll(_POLL_S)) is None:
                    break
                if record.error() is None:
                    values.append(record.value())
            return values

        yield poll if reading.way == "poll" else consume


@contextmanager
def _reader(reading: Reading) -> Iterator[Read]:
    with to.Reader(reading.topics, start="earliest" if reading.backlog else "now", **reading.options) as reader:
        yield lambda: reader.poll_batch(_AT_ONCE, _POLL_S).value


@contextmanager
def _subscriber(reading: Reading) -> Iterator[Read]:
    saving = {"save_interval_s": 1} if reading.way in BY_STAMPS else {}
    options: dict[str, Any] = {"start_timeout_s": READY_TIMEOUT_S, **saving, **reading.options}
    with to.Subscriber(reading.topics, id=reading.id, **options) as subscriber:
        backlog = islice(subscriber, reading.backlog)

        def poll_batch() -> Sequence[Any]:
            batch = subscriber.poll_batch(_AT_ONCE, _POLL_S)
            subscriber.ack(batch)
            return batch.value

        def iterate() -> Sequence[Any]:
            values = []
            for event in islice(backlog, _AT_ONCE):
                values.append(event.value)
                subscriber.ack(event)
            return values

        def poll() -> Sequence[Any]:  # The iterator would not return between two rates.
            if (event := subscriber.poll(_POLL_S)) is None:
                return ()
            subscriber.ack(event)
            return (event.value,)

        yield poll_batch if reading.way != "iterator" else iterate if reading.backlog else poll


def receive(pipe: Connection, reading: Reading) -> None:
    """Records the arrival of each new event, for a `Receiver`."""
    with opened(reading) as read:
        note_arrivals(pipe, read)

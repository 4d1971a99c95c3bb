"""The ways of reading, and the worker processes that measure them. They use only the library's public API."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass, replace
from itertools import islice
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import numpy.typing as npt
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from totalorder import Reader, Subscriber
from totalorder.bench.live.load import READY_TIMEOUT_S, note_arrivals
from totalorder.bench.rates.producer import VALUE
from totalorder.bench.usage import peak_mb

Read = Callable[[], Sequence[Any]]
"""Returns the next values, or none after a short wait."""
PLAIN = ("plain", "poll")
SUBSCRIBING = ("subscriber", "stamps-subscriber", "iterator")
BY_STAMPS = ("stamps", "stamps-subscriber")
_POLL_S = 0.05
_AT_ONCE = 1_000
"""The default size of `poll_batch`."""
_WARM_UP_EVENTS = 30_000
_IDLE_S, _IDLE_SHARE = 0.2, 0.05
_CHECKED_AT_ONCE = 100_000


@dataclass(frozen=True, kw_only=True)
class Reading:
    """What one process reads, and how."""

    way: str
    servers: str
    topics: tuple[str, ...]
    each: int
    """The number of partitions of each topic."""
    domain: str
    id: str = "bench"
    client: str | None = None
    """The Kafka client, or None for the library's default."""
    backlog: int = 0
    """The number of events to read from the start. With 0, only new events are read."""
    is_large: bool = False
    """Whether the values are large. Only their start is checked then, and only memory counts, so nothing warms up."""

    @property
    def options(self) -> dict[str, Any]:
        """The arguments that a Reader and a Subscriber share."""
        client = {"client": self.client} if self.client else {}
        return {"domain": self.domain, "bootstrap_servers": self.servers, "live": self.way not in BY_STAMPS, **client}


def _opened(reading: Reading) -> AbstractContextManager[Read]:
    return (_consumer if reading.way in PLAIN else _subscriber if reading.way in SUBSCRIBING else _reader)(reading)


@contextmanager
def _consumer(reading: Reading) -> Iterator[Read]:
    settings = {"bootstrap.servers": reading.servers, "group.id": "bench", "enable.auto.commit": "false"}
    with closing(Consumer(settings)) as consumer:
        places = [TopicPartition(topic, at, OFFSET_BEGINNING) for topic in reading.topics for at in range(reading.each)]
        for place in () if reading.backlog else places:
            _, place.offset = consumer.get_watermark_offsets(place, timeout=READY_TIMEOUT_S)
        consumer.assign(places)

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
    with Reader(reading.topics, start="earliest" if reading.backlog else "now", **reading.options) as reader:
        yield lambda: reader.poll_batch(timeout_s=_POLL_S).value


@contextmanager
def _subscriber(reading: Reading) -> Iterator[Read]:
    with Subscriber(
        reading.topics, id=reading.id, start_timeout_s=READY_TIMEOUT_S, save_interval_s=1, **reading.options
    ) as subscriber:
        backlog = islice(subscriber, reading.backlog)

        def poll_batch() -> Sequence[Any]:
            batch = subscriber.poll_batch(timeout_s=_POLL_S)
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
    with _opened(reading) as read:
        note_arrivals(pipe, read)


class Tally:
    """Checks in constant memory that a producer's events arrive once each, in any order."""

    def __init__(self) -> None:
        self.events = self._checksum = 0

    def add(self, values: Sequence[bytes]) -> None:
        """Counts values."""
        self.events += len(values)
        self._checksum += _checksum(np.frombuffer(b"".join(values), VALUE)["number"])

    def is_exactly(self, events: int) -> bool:
        """Returns whether the values were those of the producer's first `events`."""
        starts = range(0, events, _CHECKED_AT_ONCE)
        expected = sum(_checksum(np.arange(at, min(at + _CHECKED_AT_ONCE, events), dtype=np.uint64)) for at in starts)
        return self.events == events and (self._checksum - expected) % 2**64 == 0


def _checksum(numbers: npt.NDArray[np.uint64]) -> int:
    spread = numbers * np.uint64(0x9E3779B97F4A7C15)
    return int((spread * (spread >> np.uint64(29))).sum())  # It is not linear, so two errors do not cancel out.


@dataclass(frozen=True, kw_only=True)
class Cost:
    """What reading a backlog took. `is_complete` means that each event arrived once."""

    cpu_s: float
    seconds: float
    peak_mb: float
    is_complete: bool


def read_backlog(pipe: Connection, reading: Reading) -> None:
    """Reads a backlog. Sends the number of events so far about every second while it grows, and then the Cost.

    The cost includes opening and closing, because a client that has been opened has already fetched ahead.
    """
    if not reading.is_large:
        _warm_up(reading)
    tally, cpu_s = Tally(), time.process_time()
    started = reported = time.monotonic()
    with _opened(reading) as read:
        while tally.events < reading.backlog:
            if len(values := read()):
                tally.add([value[: VALUE.itemsize] for value in values] if reading.is_large else values)
                if (now := time.monotonic()) > reported + 1:
                    reported = now
                    pipe.send(tally.events)
    cpu_s, seconds = time.process_time() - cpu_s, time.monotonic() - started
    pipe.send(Cost(cpu_s=cpu_s, seconds=seconds, peak_mb=peak_mb(), is_complete=tally.is_exactly(reading.backlog)))


def _warm_up(reading: Reading) -> None:
    """Loads the code, including any that a thread loads for large reads. It moves no subscriber's position."""
    way = reading.way if reading.way in PLAIN else "stamps" if reading.way in BY_STAMPS else "live"
    left = min(reading.backlog, _WARM_UP_EVENTS)
    with _opened(replace(reading, way=way)) as read:
        while left > 0:
            left -= len(read())
    deadline = time.monotonic() + READY_TIMEOUT_S
    while time.monotonic() < deadline:
        cpu_s = time.process_time()
        time.sleep(_IDLE_S)
        if time.process_time() - cpu_s < _IDLE_S * _IDLE_SHARE:
            return

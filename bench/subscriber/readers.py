"""The readers of the backlog. Each runs in its own process and uses a plain client or a Subscriber."""

import asyncio
import gc
import secrets
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from typing import Any

from totalorder.bench.harness.usage import peak_mb
from totalorder.kafka.factory import CLIENTS, Client

AT_ONCE = 1_000
"""The maximum number of events per call for the batch APIs."""
_FEW = 100
"""If every event waits for a save, which takes milliseconds, only the backlog's size divided by this is timed."""
_POLL_S = 0.5
_CHECK_S = 0.05
_SETTLE_S = 2.0
"""After its last event, a Subscriber sends receipts, saves its position and polls for more events for a second."""
_SILENCE_S = 60.0
"""After this long without an event, the reader gives up."""
_GRANT_TIMEOUT_S = 90.0
_PLAIN = {"enable.auto.commit": "false", "auto.offset.reset": "earliest"}
Take = Callable[[], int]
"""Polls for up to half a second and returns the number of events received."""


@dataclass(frozen=True, kw_only=True)
class Reader:
    """A way to read: the API `face` of a Subscriber that uses `client`, or of the plain client.

    With `saves_each`, every acknowledgement waits until the position is saved, as by default (`save_interval_s=0`).
    """

    client: Client
    face: str
    is_ordered: bool
    saves_each: bool = False

    @property
    def way(self) -> str:
        """The name that distinguishes this reader from others with the same client."""
        return f"{self.face} saving each ack" if self.saves_each else self.face

    @property
    def label(self) -> str:
        """The reader's name in tables."""
        return f"{'Subscriber' if self.is_ordered else 'alone'}, {self.client} {self.way}"

    def timed_of(self, events: int) -> int:
        """Returns how many of the backlog's events are timed. The rest is read in batches before the idle phase."""
        return events // _FEW if self.face == "commit" or (self.saves_each and self.face == "iterator") else events


READERS = (
    *(Reader(client="kafka-python", face=face, is_ordered=False) for face in ("poll",)),
    *(Reader(client="confluent", face=face, is_ordered=False) for face in ("poll", "consume")),
    *(Reader(client="kafka-python", face=face, is_ordered=True) for face in ("iterator", "poll_batch")),
    *(Reader(client="confluent", face=face, is_ordered=True) for face in ("iterator", "poll_batch")),
)
OWN_LOOPS = tuple(
    Reader(client=client, face=face, is_ordered=True)
    for client in CLIENTS
    for face in ("run", "async for", "async poll_batch")
)
"""The handler API and the asyncio APIs, which run their own loops."""
SAVING_EACH = tuple(replace(reader, saves_each=True) for reader in READERS if reader.is_ordered)
"""Subscribers with the default save interval."""
COMMITTING = tuple(Reader(client=client, face="commit", is_ordered=False) for client in CLIENTS)
"""Plain consumers that commit each record and wait for the response."""


@dataclass(frozen=True, kw_only=True)
class ReadResult:
    """The results of reading a backlog. The first events are not timed, because the client is still connecting.

    `first_s` is the time from the reader's start to its first delivery. `most_mb` is the peak resident size in MiB,
    including the benchmark's imports. `idle` is the fraction of a core that it uses when no events arrive.
    """

    events: int
    cpu_s: float
    wall_s: float
    first_s: float
    most_mb: float
    idle: float


def subscribe(servers: str, topics: Sequence[str], domain: str, ids: Sequence[str]) -> None:
    """Subscribes each id in advance, because events published before a subscription are not delivered."""
    from totalorder.subscriber import Subscriber

    for id_ in ids:
        Subscriber(topics, **_settings(servers, domain, id_, "kafka-python", saves_each=False)).close()


def read(
    reader: Reader, servers: str, topics: Sequence[str], domain: str, id_: str, expected: int, idle_s: float
) -> tuple[int, ReadResult]:
    """Reads `expected` events and then idles for `idle_s`. Returns the number of events and the measurements."""
    timed, began = reader.timed_of(expected), time.monotonic()
    with _opened(reader, servers, topics, domain, id_) as (take, take_rest):
        first = _events(take, 1)
        first_s = time.monotonic() - began
        gc.freeze()  # Excludes imported objects from collections, as the other benchmarks' receivers do.
        cpu_s, wall_s = time.process_time(), time.monotonic()
        events = first + _events(take, timed - first)
        cpu_s, wall_s = time.process_time() - cpu_s, time.monotonic() - wall_s
        rest = _events(take_rest, expected - events) if timed < expected else 0
        most_mb = peak_mb() * 1e6 / 2**20
        _idle(take, min(idle_s, _SETTLE_S))
        idle = _idle(take, idle_s)
    reading = ReadResult(events=events - first, cpu_s=cpu_s, wall_s=wall_s, first_s=first_s, most_mb=most_mb, idle=idle)
    return events + rest, reading


def _events(take: Take, expected: int) -> int:
    """Reads `expected` events, or fewer if they stop arriving, and returns the count."""
    events, last = 0, time.monotonic()
    while events < expected and time.monotonic() - last < _SILENCE_S:
        if found := take():
            events, last = events + found, time.monotonic()
    return events


def _idle(take: Take, seconds: float) -> float:
    deadline, cpu_s = time.monotonic() + seconds, time.process_time()
    while time.monotonic() < deadline:
        take()
    return (time.process_time() - cpu_s) / seconds


# --- ways to read -----------------------------------------------------------------------------------------------------


@contextmanager
def _opened(reader: Reader, servers: str, topics: Sequence[str], domain: str, id_: str) -> Iterator[tuple[Take, Take]]:
    """Opens the reader and yields two poll functions: one for the timed events and one for the rest."""
    settings = _settings(servers, domain, id_, reader.client, saves_each=reader.saves_each)
    if not reader.is_ordered:
        with (_kafka_python if reader.client == "kafka-python" else _confluent)(reader, servers, topics) as takes:
            yield takes
    elif reader in OWN_LOOPS:
        with _looping(reader, settings, topics) as take:
            yield take, take
    else:
        with _ordered(settings, topics) as (poll, poll_batch):
            yield poll_batch if reader.face == "poll_batch" else poll, poll_batch


def _settings(servers: str, domain: str, id_: str, client: Client, *, saves_each: bool) -> Mapping[str, Any]:
    """Returns Subscriber settings. Unless `saves_each`, it saves only once per second, as plain clients never save."""
    return {
        "id": id_,
        "domain": domain,
        "bootstrap_servers": servers,
        "client": client,
        "start_timeout_s": _GRANT_TIMEOUT_S,
        "save_interval_s": 0.0 if saves_each else 1.0,
    }


@contextmanager
def _ordered(settings: Mapping[str, Any], topics: Sequence[str]) -> Iterator[tuple[Take, Take]]:
    from totalorder.subscriber import Subscriber

    with Subscriber(topics, **settings) as subscriber:

        def poll() -> int:
            event = subscriber.poll(_POLL_S)
            if event is None:
                return 0
            subscriber.ack(event)
            return 1

        def poll_batch() -> int:
            batch = subscriber.poll_batch(AT_ONCE, _POLL_S)
            subscriber.ack(batch)
            return len(batch.value)

        yield poll, poll_batch


class _Loop:
    """A Subscriber that counts events in a loop of its own, until it is stopped."""

    def __init__(self, face: str, settings: Mapping[str, Any], topics: Sequence[str]) -> None:
        self._face, self._settings, self._topics = face, settings, topics
        self.events = 0
        self.stop: Callable[[], None] = lambda: None

    def run(self) -> None:
        from totalorder.subscriber import Subscriber

        if self._face != "run":
            asyncio.run(self._awaited())
            return
        with Subscriber(self._topics, **self._settings) as subscriber:
            self.stop = subscriber.stop
            subscriber.run(self._count)

    def _count(self, _: object) -> None:
        self.events += 1

    async def _awaited(self) -> None:
        from totalorder.subscriber import AsyncSubscriber

        async with AsyncSubscriber(self._topics, **self._settings) as subscriber:
            self.stop = subscriber.stop
            if self._face == "async for":
                async for event in subscriber:
                    await subscriber.ack(event)
                    self.events += 1
            while not subscriber.stopped:
                batch = await subscriber.poll_batch(AT_ONCE, _POLL_S)
                await subscriber.ack(batch)
                self.events += len(batch.value)


@contextmanager
def _looping(reader: Reader, settings: Mapping[str, Any], topics: Sequence[str]) -> Iterator[Take]:
    """Runs the loop in a thread and yields a function that returns the number of events since its last call."""
    loop, reported = _Loop(reader.face, settings, topics), 0

    def take() -> int:
        nonlocal reported
        if wait([running], _CHECK_S).done:
            running.result()
        before, reported = reported, loop.events
        return reported - before

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(loop.run)
        try:
            yield take
        finally:
            loop.stop()


@contextmanager
def _kafka_python(reader: Reader, servers: str, topics: Sequence[str]) -> Iterator[tuple[Take, Take]]:
    from kafka import KafkaConsumer, OffsetAndMetadata, TopicPartition

    settings = {"enable_auto_commit": False, "auto_offset_reset": "earliest", "isolation_level": "read_committed"}
    group = _new_group() if reader in COMMITTING else None
    consumer = KafkaConsumer(bootstrap_servers=servers, group_id=group, max_poll_records=AT_ONCE, **settings)
    consumer.assign([TopicPartition(topic, 0) for topic in topics])

    def poll() -> int:
        return sum(map(len, consumer.poll(timeout_ms=round(_POLL_S * 1_000)).values()))

    def commit() -> int:
        while not polled and (found := consumer.poll(timeout_ms=round(_POLL_S * 1_000))):
            polled.extend((at, record.offset) for at, records in found.items() for record in records)
        if not polled:
            return 0
        at, offset = polled.popleft()
        consumer.commit({at: OffsetAndMetadata(offset + 1, "", -1)})
        return 1

    def rest() -> int:
        count = len(polled)
        polled.clear()
        return count or poll()

    polled: deque[tuple[Any, int]] = deque()
    with closing(consumer):
        yield (commit, rest) if reader in COMMITTING else (poll, poll)


@contextmanager
def _confluent(reader: Reader, servers: str, topics: Sequence[str]) -> Iterator[tuple[Take, Take]]:
    from confluent_kafka import Consumer, TopicPartition

    consumer = Consumer({"bootstrap.servers": servers, "group.id": _new_group(), **_PLAIN})
    consumer.assign([TopicPartition(topic, 0, 0) for topic in topics])

    def poll() -> int:
        message = consumer.poll(_POLL_S)
        return 0 if message is None or message.error() else len((message.value(),))

    def consume() -> int:
        return sum(message.error() is None for message in consumer.consume(AT_ONCE, _POLL_S))

    def commit() -> int:
        message = consumer.poll(_POLL_S)
        if message is None or message.error():
            return 0
        consumer.commit(message=message, asynchronous=False)
        return 1

    with closing(consumer):
        yield {"poll": (poll, poll), "consume": (consume, consume), "commit": (commit, consume)}[reader.face]


def _new_group() -> str:
    return f"bench-{secrets.token_hex(4)}"

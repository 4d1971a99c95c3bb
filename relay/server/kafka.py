"""The feed that reads a domain from Kafka. Each Reader runs in a thread of its own."""

import asyncio
import logging
import threading
import time
from bisect import bisect_right
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import aclosing, suppress
from typing import Any, Literal

from totalorder.errors import SettingsError
from totalorder.relay.core.errors import DomainRecreated
from totalorder.relay.core.spans import WHOLE_DOMAIN, Entry, EventEntry, LossEntry
from totalorder.relay.server.feed import Chunk, FeedStart
from totalorder.subscriber import Event, Lost, Position, Reader

_BATCH_EVENTS = 1_000
_POLL_S = 0.25
_OUTAGE_TIMEOUT_S = 15.0
_THREAD_NAME = "relay-reader"


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Drop the messages from a relay's Readers that any client could otherwise cause at will.

    The relay reports errors itself. The warning about a compacted topic would repeat for each client that requests it.
    """
    return record.threadName != _THREAD_NAME or (record.levelno < logging.ERROR and record.funcName != "is_compacted")


logging.getLogger("totalorder.subscriber").addFilter(_is_worth_logging)


class KafkaFeed:
    """Reads a domain with Readers. The arguments are those of `Reader`."""

    def __init__(
        self,
        domain: str,
        *,
        bootstrap_servers: str = "localhost:9092",
        client: Literal["kafka-python", "confluent"] = "kafka-python",
        kafka: Mapping[str, str] | None = None,
    ) -> None:
        self._domain, self._servers, self._client, self._kafka = domain, bootstrap_servers, client, kafka
        self._origin: Position | None = None

    async def open(self) -> Position:
        """See Feed."""
        if self._origin is None:
            async with aclosing(self.read(frozenset({WHOLE_DOMAIN}), "now")) as chunks:
                await anext(chunks)
        assert self._origin is not None
        return self._origin

    async def read(self, trees: frozenset[str], start: FeedStart) -> AsyncGenerator[Chunk, None]:
        """See Feed. The thread reads one chunk ahead at most."""
        loop = asyncio.get_running_loop()
        results: asyncio.Queue[Chunk | Exception] = asyncio.Queue()
        credit, stopped = threading.Semaphore(0), threading.Event()

        def send(result: Chunk | Exception) -> None:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(results.put_nowait, result)

        def run() -> None:
            try:
                with self._reader(trees, start) as reader:
                    for chunk in _chunks(reader):
                        send(chunk)
                        credit.acquire()
                        if stopped.is_set():
                            return
            except Exception as error:
                send(error)

        threading.Thread(target=run, name=_THREAD_NAME, daemon=True).start()
        try:
            result = await results.get()
            if isinstance(result, Exception):
                raise result
            yield result  # A caller that only locates a position stops here, before anything is fetched.
            credit.release()
            while isinstance(result := await results.get(), Chunk):
                credit.release()
                yield result
            raise result
        finally:
            stopped.set()
            credit.release()

    def _reader(self, trees: frozenset[str], start: FeedStart) -> "Reader[Event | Lost]":
        arguments: dict[str, Any] = {"pattern": "(?s).*"} if WHOLE_DOMAIN in trees else {"topics": sorted(trees)}
        if isinstance(start, int):
            assert self._origin is not None, "the feed is not open"
            arguments["start"] = self._origin.at(start)
        else:
            arguments["start"] = start
        try:
            reader: Reader[Event | Lost] = Reader(
                domain=self._domain,
                bootstrap_servers=self._servers,
                on_lost="skip",
                warn_unseen=False,  # A topic without recent events is normal here.
                outage_timeout_s=_OUTAGE_TIMEOUT_S,
                client=self._client,
                kafka=self._kafka,
                **arguments,
            )
        except SettingsError:
            if isinstance(start, int):
                self._reader(trees, "now").close()  # Raises DomainRecreated if that is the cause.
            raise
        origin = reader.position.at(0)
        self._origin = self._origin or origin
        if origin != self._origin:
            reader.close()
            raise DomainRecreated(
                f"The domain was recreated: {self._domain!r} had the id {self._origin.log} and now has {origin.log}",
                remedy="Restart the relay. Clients cannot resume from their old positions",
            )
        return reader


def _chunks(reader: "Reader[Event | Lost]", clock: Callable[[], float] = time.monotonic) -> Iterator[Chunk]:
    after, drained_at = reader.position.g, clock()
    held: list[Entry] = []
    yield Chunk(after, after)
    while True:
        batch = reader.poll_batch(_BATCH_EVENTS, _POLL_S, progress=True)
        if len(batch) < _BATCH_EVENTS:
            drained_at = clock()
        held += map(_entry_of, batch)
        through = max(after, reader.frontier.g)
        # Losses that share a g may arrive in several batches. They wait here until the frontier has passed them.
        count = bisect_right(held, through, key=lambda entry: entry.g)
        entries, held = held[:count], held[count:]
        yield Chunk(after, through, entries, lagging=clock() - drained_at > 1, reachable=not reader.silent_s)
        after = through


def _entry_of(e: Event | Lost) -> Entry:
    if isinstance(e, Lost):
        return LossEntry(e.g, e.topic, e.n, e.kafka_topic, e.topic_id, e.partition, e.first_offset, e.last_offset)
    return EventEntry(
        e.g, e.topic, e.n, e.kafka_topic, e.topic_id, e.partition, e.offset, e.key, e.value, e.headers, e.timestamp_ms
    )

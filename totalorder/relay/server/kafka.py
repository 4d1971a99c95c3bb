"""The feed that reads a domain from Kafka, with an AsyncReader for each read."""

import time
from bisect import bisect_right
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from typing import Any, Literal

from totalorder.errors import Error, HistoryLost, SettingsError
from totalorder.kafka.transport import NeedsRepair
from totalorder.relay.core.errors import DomainRecreated
from totalorder.relay.core.spans import WHOLE_DOMAIN, Entry, EventEntry, LiveSpan, LossEntry
from totalorder.relay.live.chunks import LiveChunker
from totalorder.relay.server.feed import Chunk, FeedStart, locate
from totalorder.subscriber import AsyncReader, Event, LivePosition, Lost, Position
from totalorder.subscriber.batch import EventBatch, bytes_of, columns_of
from totalorder.subscriber.delivery.budget import BATCH_BYTES
from totalorder.subscriber.position import stamped_witness, witnessed
from totalorder.subscriber.reading.topic_filter import ALL_TOPICS
from totalorder.subscriber.witness import Witnesses

_BATCH_EVENTS = 1_000
_POLL_S = 0.25
_OUTAGE_TIMEOUT_S = 15.0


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
        self._witnesses = Witnesses()

    async def open(self) -> Position:
        """See Feed."""
        if self._origin is None:
            await locate(self, frozenset({WHOLE_DOMAIN}), "now")
        assert self._origin is not None
        return self._origin

    async def read(self, trees: frozenset[str], start: FeedStart) -> AsyncGenerator[Chunk]:
        """See Feed."""
        try:
            async with self._reading(trees, start, on_lost="skip") as reader, aclosing(_chunks(reader)) as chunks:
                async for chunk in chunks:
                    if chunk.through > chunk.after or self._witnesses.newest is None:
                        self._witnesses.add(stamped_witness(reader.frontier))
                    yield chunk
        except NeedsRepair as error:  # EventsLost would mean that the clients' positions have expired.
            raise Error(error.what, remedy=error.remedy) from error
        except HistoryLost as error:
            if isinstance(start, Position | LivePosition):
                raise
            raise DomainRecreated(error.what, remedy="Restart the relay, whose memory has the lost events") from None

    async def read_live(self, trees: frozenset[str]) -> AsyncGenerator[LiveSpan]:
        """See Feed. A loss is an error here, because its notice may come after events that follow it."""
        async with self._reading(trees, "now", live=True) as reader:
            chunker = LiveChunker(reader.position.g)
            while True:
                yield chunker.take(reader.live_frontier)
                chunker.add_events(await reader.poll_batch(_BATCH_EVENTS, _POLL_S, progress=True))

    @asynccontextmanager
    async def _reading(
        self, trees: frozenset[str], start: FeedStart, **arguments: Any
    ) -> AsyncIterator[AsyncReader[Any]]:
        arguments |= {"pattern": ALL_TOPICS} if WHOLE_DOMAIN in trees else {"topics": sorted(trees)}
        if isinstance(start, int):
            assert self._origin is not None, "the feed is not open"
            arguments["start"] = self._origin.at(start)
        else:
            arguments["start"] = start
        reader: AsyncReader[Event | Lost] = AsyncReader(
            domain=self._domain,
            bootstrap_servers=self._servers,
            warn_unseen=False,  # A topic without recent events is normal here.
            outage_timeout_s=_OUTAGE_TIMEOUT_S,
            client=self._client,
            kafka=self._kafka,
            **arguments,
        )
        try:
            await reader.start()
        except SettingsError:
            if isinstance(start, int | LivePosition):
                async with self._reading(trees, "now"):  # Raises DomainRecreated if that is the cause.
                    pass
            raise
        try:
            origin = reader.position.at(0)
            self._origin = self._origin or witnessed(origin, self._witnesses)
            if origin != self._origin:
                raise DomainRecreated(
                    f"The domain was recreated: {self._domain!r} had the id {self._origin.log} and now has "
                    f"{origin.log}",
                    remedy="Restart the relay. Clients cannot resume from their old positions",
                )
            yield reader
        finally:
            await reader.close()


async def _chunks(
    reader: AsyncReader[Event | Lost], clock: Callable[[], float] = time.monotonic
) -> AsyncGenerator[Chunk]:
    after, drained_at = reader.position.g, clock()
    held: list[Entry] = []
    yield Chunk(after, after)
    while True:
        batch = await reader.poll_batch(_BATCH_EVENTS, _POLL_S, progress=True)
        if len(batch) < _BATCH_EVENTS and bytes_of(batch) < BATCH_BYTES:
            drained_at = clock()
        held += _entries_of(batch)
        through = max(after, reader.frontier.g)
        # Losses that share a g may arrive in several batches. They wait here until the frontier has passed them.
        count = bisect_right(held, through, key=lambda entry: entry.g)
        entries, held = held[:count], held[count:]
        yield Chunk(after, through, entries, lagging=clock() - drained_at > 1, reachable=not reader.silent_s)
        after = through


def _entries_of(batch: EventBatch[Event | Lost]) -> list[Entry]:
    events: list[Entry] = []
    for part in columns_of(batch):
        rows, (topics, *others) = slice(len(events), len(events) + len(part)), part.fields()
        events += map(EventEntry, batch.g[rows].tolist(), topics, batch.n[rows].tolist(), *others)
    assert len(events) == len(batch), "a batch by stamps is not in columns"
    return [*map(_loss_entry, batch.lost), *events]


def _loss_entry(e: Lost) -> LossEntry:
    return LossEntry(e.g, e.topic, e.n, e.kafka_topic, e.topic_id, e.partition, e.first_offset, e.last_offset)

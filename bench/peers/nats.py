"""The NATS peer: one JetStream stream on disk, a subject per topic and ordered consumers with server-side filters."""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

from totalorder.bench.harness.nats_server import REQUEST_TIMEOUT_S, STREAM, connect, subject
from totalorder.bench.peers.load import topic_name


class NatsPublisher:
    """Publishes to the stream. As with Kafka, an acknowledged event has reached the operating system's file cache."""

    def __init__(self, url: str) -> None:
        self._runner = asyncio.Runner()
        self._connection = self._runner.run(connect(url))
        self._stream = self._connection.jetstream(timeout=REQUEST_TIMEOUT_S)
        self._sent: list[asyncio.Future[Any]] = []

    def send(self, topic: int, value: bytes, timestamp_ms: int) -> None:  # noqa: ARG002
        """Publishes one event. The server orders events by arrival, so the timestamp is not used."""
        where = subject(topic_name(topic))
        self._sent.append(self._runner.run(self._stream.publish_async(where, value, wait_stall=REQUEST_TIMEOUT_S)))

    def pause(self, seconds: float) -> None:
        """Runs the client's event loop until the next event is due."""
        self._runner.run(asyncio.sleep(seconds))

    def flush(self) -> None:
        """Waits for all acknowledgements, and raises if any event was not acknowledged."""
        self._runner.run(self._acknowledged())
        self._sent.clear()

    def close(self) -> None:
        """Closes the connection."""
        self._runner.run(self._connection.close())
        self._runner.close()

    async def _acknowledged(self) -> None:
        await asyncio.wait_for(asyncio.gather(*self._sent), REQUEST_TIMEOUT_S)


class NatsSubscriber:
    """An ordered consumer of some topics."""

    dropped = 0

    def __init__(self, url: str, topics: list[str]) -> None:
        self._url, self._topics = url, topics
        self._runner = asyncio.Runner()
        self._arrived: list[bytes] = []

    def prepare(self) -> None:
        """Does nothing, because an ordered consumer needs no registration."""

    def open(self) -> None:
        """Starts reading at the first event."""
        self._runner.run(self._subscribe())

    def poll(self, timeout_s: float) -> Iterator[bytes]:
        """Yields the events that have arrived."""
        if not self._arrived:
            self._runner.run(self._await_event(timeout_s))
        arrived, self._arrived = self._arrived, []
        yield from arrived

    def close(self) -> None:
        """Closes the connection."""
        self._runner.run(self._connection.close())
        self._runner.close()

    async def _subscribe(self) -> None:
        from nats.js.api import ConsumerConfig, DeliverPolicy

        self._any = asyncio.Event()
        self._connection = await connect(self._url)
        await self._connection.jetstream(timeout=REQUEST_TIMEOUT_S).subscribe(
            "",
            stream=STREAM,
            cb=self._take,
            ordered_consumer=True,
            config=ConsumerConfig(
                filter_subjects=[subject(topic) for topic in self._topics], deliver_policy=DeliverPolicy.ALL
            ),
        )

    async def _take(self, message: Any) -> None:
        self._arrived.append(message.data)
        self._any.set()

    async def _await_event(self, timeout_s: float) -> None:
        self._any.clear()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._any.wait(), timeout_s)

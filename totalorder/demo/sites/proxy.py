"""A wide-area link on loopback: a TCP proxy to one local Kafka broker that delays and counts bytes, and can be cut."""

import asyncio
import random
import struct
import threading
from contextlib import suppress
from typing import NamedTuple

from totalorder.local.broker import HOST

_LENGTH = struct.Struct(">i")


class Delay(NamedTuple):
    """The mean and standard deviation of a link's delay in each direction."""

    mean_ms: float
    deviation_ms: float


NEAR, FAR = Delay(10, 2), Delay(100, 10)
"""The links of the paper."""


class DelayingProxy:
    """Listens on a free port until it is closed.

    A broker's responses tell clients its own address, so the proxy replaces that with its own.

    Attributes:
        bootstrap_servers: The address to give to clients.
        bytes: The number of bytes that have passed, in both directions.
        requests: The number of Kafka requests that have passed.
    """

    def __init__(self, broker_port: int, delay: Delay) -> None:
        self._target, self._delay, self._rng = broker_port, delay, random.Random(broker_port)
        self.bytes = self.requests = 0
        self._is_cut = False
        self._connections: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="proxy", daemon=True)
        self._thread.start()
        starting = asyncio.start_server(self._serve, HOST, 0)
        self._server = asyncio.run_coroutine_threadsafe(starting, self._loop).result()
        port = self._server.sockets[0].getsockname()[1]
        self._addresses = HOST.encode() + _LENGTH.pack(broker_port), HOST.encode() + _LENGTH.pack(port)
        self.bootstrap_servers = f"{HOST}:{port}"

    def cut(self) -> None:
        """Closes all connections, and each new one, until `heal`."""
        self._is_cut = True
        asyncio.run_coroutine_threadsafe(self._disconnect(), self._loop).result()

    def heal(self) -> None:
        """Accepts connections again."""
        self._is_cut = False

    def close(self) -> None:
        """Stops listening and ends the proxy's thread."""
        self._loop.call_soon_threadsafe(self._server.close)
        self.cut()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _disconnect(self) -> None:
        for task in (tasks := list(self._connections)):
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task, writers = asyncio.current_task(), [writer]
        assert task is not None
        self._connections.add(task)
        try:
            if not self._is_cut:
                with suppress(OSError, ExceptionGroup, asyncio.CancelledError):
                    from_broker, to_broker = await asyncio.open_connection(HOST, self._target)
                    writers.append(to_broker)
                    async with asyncio.TaskGroup() as group:
                        group.create_task(self._forward(reader, to_broker, group, is_request=True))
                        group.create_task(self._forward(from_broker, writer, group, is_request=False))
        finally:
            self._connections.discard(task)
            for one in writers:
                one.transport.abort()

    async def _forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, group: asyncio.TaskGroup, *, is_request: bool
    ) -> None:
        """Passes on whole Kafka messages, in order. The end of either stream raises, which ends the connection."""
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        group.create_task(self._deliver(queue, writer))
        while True:
            head = await reader.readexactly(_LENGTH.size)
            message = head + (await reader.readexactly(_LENGTH.unpack(head)[0])).replace(*self._addresses)
            self.bytes += len(message)
            self.requests += is_request
            queue.put_nowait((self._loop.time() + self._rng.gauss(*self._delay) / 1000, message))

    async def _deliver(self, queue: "asyncio.Queue[tuple[float, bytes]]", writer: asyncio.StreamWriter) -> None:
        while True:
            due, message = await queue.get()
            await asyncio.sleep(due - self._loop.time())
            writer.write(message)
            await writer.drain()

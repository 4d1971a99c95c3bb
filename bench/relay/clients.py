"""Many clients in one process. They only count events, so that they cost about the same for every server."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from typing import Self

import aiohttp
import numpy as np
import numpy.typing as npt

from totalorder.bench.relay.feed import MARK, TOPIC
from totalorder.bench.relay.processes import until
from totalorder.errors import Error

Connect = Callable[[aiohttp.ClientSession, str, int], AsyncIterator[int]]
"""Connects the client with a given number to a URL. It yields 0 when subscribed, and then the events in each frame."""

_AT_ONCE = 100


async def relay_websocket(
    http: aiohttp.ClientSession, url: str, number: int, *, own_filter: bool = False, live: bool = False
) -> AsyncIterator[int]:
    """Read from a relay. With `own_filter`, each client has a different filter that every event passes."""
    async with http.ws_connect(f"{url}/v1/stream") as ws:
        await ws.send_json({"topics": [TOPIC], "where": f"amount > -{number}" if own_filter else None, "live": live})
        async for message in ws:
            yield message.data.count(MARK)


async def relay_sse(http: aiohttp.ClientSession, url: str, _number: int) -> AsyncIterator[int]:
    """Read server-sent events from a relay."""
    async with http.get(f"{url}/v1/events", params={"topic": TOPIC}, raise_for_status=True) as response:
        async for data in response.content.iter_any():
            yield data.count(MARK.encode())


async def bare_websocket(http: aiohttp.ClientSession, url: str, _number: int) -> AsyncIterator[int]:
    """Read from the bare server."""
    async with http.ws_connect(url) as ws:
        yield 0
        async for message in ws:
            yield message.data.count(MARK)


async def nats_websocket(http: aiohttp.ClientSession, url: str, _number: int) -> AsyncIterator[int]:
    """Subscribe at nats-server."""
    async with http.ws_connect(url) as ws:
        await ws.send_bytes(b'CONNECT {"verbose":false}\r\nSUB %b 1\r\nPING\r\n' % TOPIC.encode())
        while b"PONG" not in await ws.receive_bytes():
            pass
        yield 0
        async for message in ws:
            yield message.data.count(MARK.encode())


class Audience:
    """The clients of one server, as an asynchronous context manager."""

    def __init__(self, connect: Connect, url: str) -> None:
        self._connect, self._url = connect, url
        self._tasks: list[asyncio.Task[None]] = []
        self._times: list[list[float]] = []
        self._counts: list[list[int]] = []
        self._received = 0

    async def __aenter__(self) -> Self:
        self._http = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._http.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def add(self, count: int) -> None:
        """Connect more clients, and wait until they are subscribed."""
        for left in range(count, 0, -_AT_ONCE):
            for _ in range(min(left, _AT_ONCE)):
                self._times.append([])
                self._counts.append([])
                self._tasks.append(asyncio.create_task(self._read(len(self._tasks))))
            await self._until(lambda: all(self._counts), "clients to connect")

    async def received(self, events: int) -> None:
        """Wait until the clients have received this many events on average."""
        await self._until(lambda: self._received >= events * len(self._tasks), f"{events} events at each client")

    def frames(self) -> float:
        """Return how many frames with events a client has received on average."""
        return sum(len(counts) - counts.count(0) for counts in self._counts) / len(self._counts)

    def arrivals(self, events: int) -> npt.NDArray[np.float64]:
        """Return when each client (row) received each event (column). Raise Error unless each received `events`."""
        wrong = [sum(counts) for counts in self._counts if sum(counts) != events]
        if wrong:
            raise Error(
                f"Wrong number of events: {len(wrong)} clients did not receive {events}, but for example {wrong[0]}",
                remedy="Please report this",
            )
        return np.array([np.repeat(*each) for each in zip(self._times, self._counts, strict=True)])

    async def _read(self, number: int) -> None:
        times, counts = self._times[number], self._counts[number]
        async for count in self._connect(self._http, self._url, number):
            times.append(time.monotonic())
            counts.append(count)
            self._received += count

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        await until(lambda: condition() or any(task.done() for task in self._tasks), what)
        for task in self._tasks:
            if task.done():
                reason = task.exception() or "the server closed the connection"
                raise Error(f"A client failed while waiting for {what}: {reason}", remedy="Please report this")

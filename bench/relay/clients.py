"""Many clients in one process. They only count events, so that they leave the CPUs to the relay."""

import asyncio
import time
from collections.abc import Callable
from typing import Self

import aiohttp
import numpy as np
import numpy.typing as npt

from totalorder.bench.relay.feed import MARK, TOPIC
from totalorder.bench.relay.processes import until
from totalorder.errors import Error

_AT_ONCE = 100


class Audience:
    """The WebSocket clients of one relay, as an asynchronous context manager."""

    def __init__(self, url: str) -> None:
        self._url = url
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
        async with self._http.ws_connect(f"{self._url}/v1/stream") as ws:
            await ws.send_json({"topics": [TOPIC]})
            # The first frame confirms the subscription, and has no events.
            async for message in ws:
                count = message.data.count(MARK)
                times.append(time.monotonic())
                counts.append(count)
                self._received += count

    async def _until(self, condition: Callable[[], bool], what: str) -> None:
        await until(lambda: condition() or any(task.done() for task in self._tasks), what)
        for task in self._tasks:
            if task.done():
                reason = task.exception() or "the server closed the connection"
                raise Error(f"A client failed while waiting for {what}: {reason}", remedy="Please report this")

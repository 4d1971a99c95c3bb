"""One server sends batches to many clients: its CPU time, its memory, and the latency of each delivery."""

import asyncio
from contextlib import AsyncExitStack
from enum import StrEnum
from functools import partial
from typing import NamedTuple

import numpy as np

from totalorder.bench.harness.latency import percentiles_ms
from totalorder.bench.harness.nats_server import NatsServer
from totalorder.bench.harness.usage import status_bytes
from totalorder.bench.relay import clients, servers
from totalorder.bench.relay.feed import Schedule, SyntheticFeed
from totalorder.bench.relay.processes import Child, scheduled_s

_HEAP = "RssAnon"
"""Resident memory that is not backed by files. Socket buffers are not part of it."""


class Server(StrEnum):
    """The servers and ways of using them that are compared."""

    RELAY = "relay, WebSocket"
    RELAY_SSE = "relay, server-sent events"
    RELAY_FILTERS = "relay, a different filter per client"
    BARE = "bare aiohttp, a frame per batch"
    NATS_PACKED = "nats-server, a message per batch"
    NATS = "nats-server, a message per event"


class Trial(NamedTuple):
    """The result of one server's run."""

    deliveries_per_cpu_s: float
    frames_per_batch: float
    """Below 1, the server or the clients fell behind and several batches shared a frame, which raises the rate."""
    idle_client_kib: float
    median_ms: float
    p99_ms: float
    """From the time at which a batch is due to its arrival at a client."""


_CLIENTS: dict[Server, clients.Connect] = {
    Server.RELAY: clients.relay_websocket,
    Server.RELAY_SSE: clients.relay_sse,
    Server.RELAY_FILTERS: partial(clients.relay_websocket, own_filter=True),
    Server.BARE: clients.bare_websocket,
    Server.NATS_PACKED: clients.nats_websocket,
    Server.NATS: clients.nats_websocket,
}


async def measure(server: Server, *, audience_size: int, events_per_batch: int, batches: int) -> Trial:
    """Start a server, connect the clients, send the batches, and check that each client received them all."""
    schedule, events = Schedule(events_per_batch, batches), events_per_batch * batches
    async with AsyncExitStack() as stack:
        pid, url = await _start(stack, server, schedule)
        audience = await stack.enter_async_context(clients.Audience(_CLIENTS[server], url))
        # The first clients make the server allocate things that all clients share.
        first = audience_size // 10
        await audience.add(first)
        heap = status_bytes(pid, _HEAP)
        await audience.add(audience_size - first)
        await asyncio.sleep(0.1)
        heap = status_bytes(pid, _HEAP) - heap
        schedule.start()
        cpu_s = scheduled_s(pid)
        await audience.received(events)
        cpu_s = scheduled_s(pid) - cpu_s
        due = np.repeat([schedule.due_at(batch + 1) for batch in range(batches)], events_per_batch)
        median, p99 = percentiles_ms(audience.arrivals(events) - due)
    return Trial(
        audience_size * events / cpu_s, audience.frames() / batches, heap / 1024 / (audience_size - first), median, p99
    )


async def _start(stack: AsyncExitStack, server: Server, schedule: Schedule) -> tuple[int, str]:
    if server in (Server.NATS, Server.NATS_PACKED):
        nats = stack.enter_context(NatsServer(websocket=True))
        await stack.enter_context(
            Child(servers.publish_to_nats, nats.url, schedule, server is not Server.NATS)
        ).result()
        return nats.pid, nats.websocket_url
    if server is Server.BARE:
        child = stack.enter_context(Child(servers.serve_bare, schedule))
    else:
        child = stack.enter_context(Child(servers.serve_relay, SyntheticFeed(schedule)))
    return child.pid, await child.result()

"""One relay sends batches to many clients: its CPU time, its memory, and the latency of each delivery."""

import asyncio
from contextlib import AsyncExitStack
from typing import NamedTuple

import numpy as np

from totalorder.bench.harness.latency import percentiles_ms
from totalorder.bench.harness.usage import status_bytes
from totalorder.bench.relay import clients, servers
from totalorder.bench.relay.feed import Schedule, SyntheticFeed
from totalorder.bench.relay.processes import Child, scheduled_s

_HEAP = "RssAnon"
"""Resident memory that is not backed by files. Socket buffers are not part of it."""


class Trial(NamedTuple):
    """The result of one run."""

    deliveries_per_cpu_s: float
    frames_per_batch: float
    """Below 1, the relay or the clients fell behind and several batches shared a frame, which raises the rate."""
    idle_client_kib: float
    median_ms: float
    p99_ms: float
    """From the time at which a batch is due to its arrival at a client."""


async def measure(*, audience_size: int, events_per_batch: int, batches: int) -> Trial:
    """Start a relay, connect the clients, send the batches, and check that each client received them all."""
    schedule, events = Schedule(events_per_batch, batches), events_per_batch * batches
    async with AsyncExitStack() as stack:
        relay = stack.enter_context(Child(servers.serve_relay, SyntheticFeed(schedule)))
        pid = relay.pid
        audience = await stack.enter_async_context(clients.Audience(await relay.result()))
        # The first clients make the relay allocate things that all clients share.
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

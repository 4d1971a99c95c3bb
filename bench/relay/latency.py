"""The latency from a producer to a Reader, and to the clients of a relay, on real Kafka and Spark."""

import asyncio
import time
from contextlib import AsyncExitStack
from functools import partial
from typing import NamedTuple

import numpy as np

from totalorder.bench.harness.latency import percentiles_ms
from totalorder.bench.relay import clients
from totalorder.bench.relay.feed import TOPIC, VALUE
from totalorder.bench.relay.processes import Child, Report
from totalorder.bench.relay.servers import serve_relay
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.relay.server.kafka import KafkaFeed
from totalorder.subscriber import Reader

DOMAIN = "bench"
EVENTS_PER_S = 100


class Latency(NamedTuple):
    """The median and the 99th percentile of the same events, in milliseconds."""

    reader: tuple[float, float]
    relay: tuple[float, float]
    difference: tuple[float, float]
    """Of each client's time for an event minus the Reader's time for that event."""


async def measure(servers: str, *, audience_size: int, warm_up_s: int, seconds: int, live: bool) -> Latency:
    """Publish to a running domain whose events all have stamps, while a Reader and a relay read it side by side."""
    skipped, events = warm_up_s * EVENTS_PER_S, (warm_up_s + seconds) * EVENTS_PER_S
    async with AsyncExitStack() as stack:
        relay = stack.enter_context(Child(serve_relay, KafkaFeed(DOMAIN, bootstrap_servers=servers), 0, live))
        reader = stack.enter_context(Child(_read, servers, events, live))
        await reader.result()
        connect = partial(clients.relay_websocket, live=live)
        audience = await stack.enter_async_context(clients.Audience(connect, await relay.result()))
        await audience.add(audience_size)
        producer = stack.enter_context(Child(_produce, servers, events))
        await audience.received(events)
        sent, read = [np.array(await each.result())[skipped:] for each in (producer, reader)]
        received = audience.arrivals(events)[:, skipped:]
    return Latency(*map(percentiles_ms, (read - sent, received - sent, received - read)))


async def _produce(report: Report, servers: str, events: int) -> None:
    """Report when each event was sent. The topic has one partition, so this is also their order."""
    sent = []
    with kafka_clients.producer(servers, linger_ms=0) as producer:
        start = time.monotonic()
        for number in range(events):
            await asyncio.sleep(start + number / EVENTS_PER_S - time.monotonic())
            sent.append(time.monotonic())
            producer.send(TOPIC, value=VALUE)
        producer.flush()
    report(sent)


async def _read(report: Report, servers: str, events: int, live: bool) -> None:
    """Report once the Reader is open, and then when it delivered each event."""
    read: list[float] = []
    with Reader([TOPIC], domain=DOMAIN, bootstrap_servers=servers, start="now", live=live) as reader:
        report(None)
        while len(read) < events:
            count = len(reader.poll_batch(1_000, 0.25))
            read += [time.monotonic()] * count
            await asyncio.sleep(0)  # lets this process notice that its parent has ended
    report(read)

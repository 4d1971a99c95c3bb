"""Clients behind a link on which one event takes longer than every timeout."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from urllib.request import urlopen

import pytest
from relay_server.link import Link
from relay_server.memory_feed import ORIGIN
from relay_server.node import node

from totalorder.relay import AsyncRelayReader, RelayReader
from totalorder.relay.server.upstream import UpstreamFeed

__all__ = ["node"]
pytestmark = pytest.mark.slow

BOUND_S = 90
SCRIPT = """
const stream = read(input, { topics: ["orders"], start: "shop/log1/0" });
const timer = setTimeout(() => stream.close(), 90_000);
const values = [];
for await (const event of stream) if (values.push(event.value) === 52) break;
clearTimeout(timer);
say(values);
"""


@pytest.mark.long
def test_every_kind_of_client_gets_an_event_that_takes_ten_seconds(order, start_relay, node):
    relay = start_relay(heartbeat_s=0.05)  # The clients tolerate 1.1 s of silence, and at most 9 s after failures.
    values = [*["small"] * 50, "é😀+" * 150_000, "last"]

    async def read_async(url):
        async with AsyncRelayReader(["orders"], relays=url, start=ORIGIN) as reader, asyncio.timeout(BOUND_S):
            return [(await anext(reader)).value.decode() for _ in values]

    def read(url):
        with RelayReader(["orders"], relays=url, start=ORIGIN) as reader:
            return [reader.poll(BOUND_S).value.decode() for _ in values]

    with ExitStack() as stack:
        urls = [stack.enter_context(Link(relay.port, rate=100_000)).url for _ in range(4)]
        leaf = start_relay(UpstreamFeed([urls[0]], frozenset({"orders"})), topics=("orders",))
        stack.callback(leaf.stop)
        for value in values:
            order.add("orders", value.encode())
        pool = stack.enter_context(ThreadPoolExecutor())
        output, _ = stack.enter_context(node(SCRIPT, urls[1]))
        clients = {
            "leaf": pool.submit(read, leaf.url),
            "JavaScript": pool.submit(output),
            "Python": pool.submit(read, urls[2]),
            "asyncio": pool.submit(asyncio.run, read_async(urls[3])),
        }
        assert [name for name, client in clients.items() if client.exception() or client.result() != values] == []


@pytest.mark.long
def test_a_client_that_reads_slowly_does_not_count_as_stalled(order, start_relay):
    order.add("orders", b"x" * 3_000_000)
    relay = start_relay(stall_timeout_s=2, heartbeat_s=0.2)
    with Link(relay.port, rate=25_000) as link, urlopen(f"{link.url}/v1/events?topic=orders&start=earliest") as sse:
        assert len(sse.read(100_000)) == 100_000
        assert (relay.clients(), relay.counter("stalled_clients")) == (1, 0)


@pytest.mark.long
def test_a_published_event_may_take_longer_than_the_request_timeout(order, start_relay):
    relay = start_relay(request_timeout_s=2, publish=("orders",))
    with Link(relay.port, rate=100_000) as link, urlopen(f"{link.url}/v1/topics/orders", b"x" * 300_000):
        assert len(order.entries[0].value) == 300_000

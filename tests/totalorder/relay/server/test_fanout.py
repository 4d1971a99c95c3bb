"""A seeded simulation of the fan-out: trees advance unevenly, and sockets fill and drain at random."""

import asyncio
import json
import math
import random
import re
import time

import pytest
from relay_server.memory_feed import ORIGIN
from waiting import BOUND_S

from totalorder.relay.core.spans import Span
from totalorder.relay.core.views import View
from totalorder.relay.server.fanout import Fanout
from totalorder.relay.server.sessions import SOCKET_BYTES, Session, WireFormat
from totalorder.relay.server.trees import TreeTable
from totalorder.subscriber.filters import Filter

TOPICS = ("a", "b")


class NoSource:
    def want(self, tree):
        pass


def websocket_messages(data):
    while data:
        start = {126: 4, 127: 10}.get(data[1], 2)
        end = start + (int.from_bytes(data[2:start], "big") or data[1])
        yield data[start:end]
        data = data[end:]


class Socket:
    """Parses what the relay writes, independently of the relay's own decoder."""

    def __init__(self, wire_format, start):
        self.format, self.position, self.gs, self.buffered, self.faults = wire_format, start, [], 0, []

    def is_closing(self):
        return False

    def get_write_buffer_size(self):
        return self.buffered

    def write(self, data):
        if self.buffered >= SOCKET_BYTES:
            self.faults.append("a write to a full socket")
        if data.startswith(b"\x81") != self.format.is_websocket:
            self.faults.append("a frame in another format")
        elif self.format.is_websocket:
            frame = json.loads(b"".join(message.removeprefix(b"+") for message in websocket_messages(data)))
            if frame["after"] != self.position:
                self.faults.append("a frame that does not follow the last")
            self.position = frame["through"]
            self.gs += [event["g"] for event in frame["events"]]
        else:
            self.gs += map(int, re.findall(rb'^data: \{"g":(\d+)', data, re.MULTILINE))


@pytest.mark.parametrize("seed", range(5))
def test_every_client_gets_its_view_exactly_and_full_sockets_get_nothing(order, seed):
    rng = random.Random(seed)
    for _ in range(200):
        order.add(rng.choice(TOPICS), {"rare": rng.random() < 0.1})

    async def run():
        trees = TreeTable(NoSource(), max_bytes=10**9, linger_s=0)
        fanout = Fanout(trees, ORIGIN, heartbeat_s=0, stall_timeout_s=math.inf)
        trees.on_advance, highs, clients = fanout.advance, dict.fromkeys(TOPICS, 0), []
        trees.acquire(TOPICS)
        while min(highs.values()) < order.end:
            topics, where = frozenset(rng.choice(("a", "ab"))), rng.choice((None, Filter.parse("rare = TRUE")))
            start, wire_format = rng.randint(0, max(highs.values())), rng.choice(list(WireFormat))
            socket, view = Socket(wire_format, start), View(topics, topics, where)
            fanout.add(Session(view, start, socket, wire_format, expires_at=math.inf, on_end=pytest.fail))
            wanted = [e.g for e in order.entries[start:] if e.topic in topics and (not where or b"true" in e.value)]
            clients.append((socket, wanted))

            tree = rng.choice(TOPICS)
            after, highs[tree] = highs[tree], min(order.end, highs[tree] + rng.randint(0, 15))
            entries = [entry for entry in order.entries[after : highs[tree]] if entry.topic == tree]
            trees.deliver(Span(tree, after, highs[tree], entries))
            rng.choice(clients)[0].buffered = rng.choice((0, SOCKET_BYTES))
            if rng.random() < 0.1:
                fanout.tick(time.monotonic(), 0)
            await asyncio.sleep(0)
        for socket, _ in clients:
            socket.buffered = 0
        async with asyncio.timeout(BOUND_S):
            while any(session.cursor < order.end for session in fanout):
                await asyncio.sleep(0.005)
        for socket, wanted in clients:
            assert (socket.faults, socket.gs) == ([], wanted)

    asyncio.run(run())

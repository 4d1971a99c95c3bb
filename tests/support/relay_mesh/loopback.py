"""Mesh sources in one event loop, with real sockets on loopback and an order in memory."""

import asyncio
from collections import Counter
from contextlib import suppress

from waiting import async_wait_until

from totalorder.relay.core.rings import RingStore
from totalorder.relay.core.spans import EventEntry, belongs_to
from totalorder.relay.mesh.settings import MeshSettings
from totalorder.relay.mesh.source import MeshSource
from totalorder.relay.server.feed import Chunk
from totalorder.subscriber import Position


class Order:
    """A feed whose event at g is `entries[g - 1]`. `served` counts how often each g was read."""

    def __init__(self, name="shop/log"):
        self.origin, self.entries, self.served = Position.parse(f"{name}/0"), [], Counter()
        self._grown = asyncio.Event()

    def publish(self, topic, value=b"{}", count=1):
        for g in range(len(self.entries) + 1, len(self.entries) + count + 1):
            self.entries.append(EventEntry(g, topic, g, topic, "id", 0, g, b"key", value, (("h", None),), 5))
        self._grown.set()
        self._grown.clear()

    async def open(self):
        return self.origin

    async def read(self, trees, start):
        after = start if isinstance(start, int) else len(self.entries) if start == "now" else 0
        yield Chunk(after, after)
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.1 if after == len(self.entries) else 0):
                    await self._grown.wait()
            entries = [e for e in self.entries[after:] if any(belongs_to(e, tree) for tree in trees)]
            self.served.update(entry.g for entry in entries)
            chunk, after = Chunk(after, len(self.entries), entries), len(self.entries)
            yield chunk


class Member:
    """A mesh source and its store."""

    def __init__(self, source):
        self.source, self.rings, self.current, self.errors = source, RingStore(2**30), set(), []

    def deliver(self, span, *, oldest=False):
        return self.rings.add(span, oldest=oldest)

    def beat(self, tree, *, current=True):
        if current:
            self.current.add(tree)

    def fail(self, tree, error):
        self.errors.append(error)

    @property
    def address(self):
        return self.source.peer.address

    @property
    def peers(self):
        return {peer["address"] for peer in self.source.status()["mesh"]["peers"]}

    @property
    def problems(self):
        return "\n".join(self.source.status()["mesh"]["problems"])

    def tree(self, name):
        return self.source.status()["trees"].get(name, {})

    def entries(self, tree):
        ring = self.rings.get(tree)
        return [] if ring is None else ring.between(ring.low, ring.high)


class Mesh:
    """Starts members, and closes all of them on exit."""

    def __init__(self):
        self.order, self.members = Order(), []

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        for member in list(self.members):
            await self.stop(member)

    async def start(self, *, order=None, tuning=None, **settings):
        settings = {"listen": "127.0.0.1:0", "join": [member.address for member in self.members[:1]], **settings}
        member = Member(MeshSource(MeshSettings(**settings), order or self.order, tuning=tuning))
        await member.source.start(member)
        self.members.append(member)
        return member

    async def stop(self, member):
        self.members.remove(member)
        await member.source.close()

    async def follow(self, *trees):
        """Makes every member want the trees, and waits until they are settled."""
        await async_wait_until(
            lambda: all(len(m.peers) == len(self.members) - 1 for m in self.members), "all know each other"
        )
        for member in self.members:
            for tree in trees:
                member.source.want(tree)
        await async_wait_until(lambda: all(m.current >= set(trees) for m in self.members), "all trees are current")
        await async_wait_until(lambda: all(len(self.readers(tree)) == 1 for tree in trees), "each tree has one root")

    def readers(self, tree):
        return [member for member in self.members if member.tree(tree).get("reads_kafka")]

    async def complete(self, *trees):
        """Waits until every member has exactly the published events of the trees."""
        for tree in trees:
            expected = [entry for entry in self.order.entries if belongs_to(entry, tree)]
            await async_wait_until(lambda: all(m.entries(tree) == expected for m in self.members), f"all have {tree}")  # noqa: B023

"""An order in memory, and a relay's feed and publisher over it."""

import asyncio
import json
import time
from bisect import bisect_right
from datetime import datetime

from totalorder.errors import EventsLost, SettingsError
from totalorder.relay.core.spans import EventEntry, LossEntry, belongs_to
from totalorder.relay.server.feed import Chunk
from totalorder.relay.server.publisher import Published
from totalorder.subscriber import Position

ORIGIN = Position("shop", "log1", 0)


class MemoryOrder:
    """A test appends entries from its own thread. Feeds see them when `end` has passed them."""

    def __init__(self):
        self.entries, self.end, self.expired_through = [], 0, -1
        self.times = []
        self._numbers = {}

    def add(self, topic, value=b"{}", *, key=None, headers=(), count=1, age_s=0):
        """Append one batch of `count` equal events. A value that is not bytes or None is encoded as JSON."""
        value = value if isinstance(value, bytes | None) else json.dumps(value).encode()
        now, g = time.time() - age_s, self.end
        for _ in range(count):
            g, n = g + 1, self._numbers.get(topic, 0) + 1
            self._numbers[topic] = n
            self.times.append(now)
            self.entries.append(EventEntry(g, topic, n, topic, "id", 0, n - 1, key, value, headers, int(now * 1000)))
        self.end = g
        return g

    def lose(self, topic, partitions=1):
        for partition in range(partitions):
            self.times.append(time.time())
            self.entries.append(LossEntry(self.end + 1, topic, None, "kafka", "id", partition, 3, 9))
        self.end += 1

    def gs(self, *topics, after=0):
        return [entry.g for entry in self.entries if entry.topic in topics and entry.g > after]


class MemoryFeed:
    """Counts its readers. While `stalled` it behaves like Kafka in an outage; `error` makes it fail."""

    def __init__(self, order, *, chunk=50):
        self.order, self.chunk = order, chunk
        self.stalled, self.slow_to_open, self.error = False, False, None
        self.starts, self.reading, self.most_reading = [], 0, 0

    async def open(self):
        return ORIGIN

    def _locate(self, start):
        order = self.order
        if isinstance(start, datetime):
            index = bisect_right(order.times, start.timestamp())
            start = order.entries[index - 1].g if index else 0
        after = {"now": order.end, "earliest": order.expired_through + 1}.get(start, start)
        if after > order.end:
            raise SettingsError("after the present")
        if after <= order.expired_through:
            raise EventsLost("the stamps have expired")
        return after

    async def read(self, trees, start):
        self.starts.append(start)
        await asyncio.sleep(0.001)
        while self.slow_to_open:
            await asyncio.sleep(0.01)
        if self.error:
            raise self.error
        after, order, yielded_at = self._locate(start), self.order, 0
        yield Chunk(after, after)
        self.reading += 1
        self.most_reading = max(self.most_reading, self.reading)
        try:
            while True:
                await asyncio.sleep(0.002)
                if self.error:
                    raise self.error
                through = after if self.stalled else min(order.end, after + self.chunk)
                if through > after or time.monotonic() - yielded_at > 0.1:
                    first, last = (bisect_right(order.entries, g, key=lambda e: e.g) for g in (after, through))
                    entries = [e for e in order.entries[first:last] if any(belongs_to(e, tree) for tree in trees)]
                    yield Chunk(after, through, entries, reachable=not self.stalled)
                    after, yielded_at = through, time.monotonic()
        finally:
            self.reading -= 1


class MemoryPublisher:
    def __init__(self, order):
        self.order = order

    async def publish(self, topic, key, value, headers):
        self.order.add(topic, value, key=key, headers=tuple(headers))
        return Published(0, self.order.entries[-1].offset)

    async def close(self):
        pass

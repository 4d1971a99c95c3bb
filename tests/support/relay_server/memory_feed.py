"""An order in memory, and a relay's feed and publisher over it."""

import asyncio
import json
import threading
import time
from bisect import bisect_right
from datetime import datetime
from functools import wraps

import msgspec

from totalorder.errors import Error, EventsLost, SettingsError
from totalorder.relay.core.spans import EventEntry, LossEntry, belongs_to
from totalorder.relay.live.chunks import LiveChunker
from totalorder.relay.server.feed import Chunk
from totalorder.relay.server.publisher import Published
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.subscriber import LivePosition, Position
from totalorder.subscriber.live_position import RecordRef, Window

ORIGIN = Position("shop", "log1", 0)


def _locked(method):
    @wraps(method)
    def call(order, *arguments, **settings):
        with order.lock:
            return method(order, *arguments, **settings)

    return call


class MemoryOrder:
    """A test appends entries from its own thread. Feeds see them when `end` has passed them."""

    def __init__(self):
        self.entries, self.end, self.expired_through = [], 0, -1
        self.times = []
        self.live, self.unstamped, self.has_slices = [], [], True
        """The pairs of position and entry that a live reader gets, and the indexes of those without stamps."""
        self.lock, self._numbers = threading.RLock(), {}

    @_locked
    def add(self, topic, value=b"{}", *, key=None, headers=(), count=1, age_s=0):
        """Append one batch of `count` equal events. A value that is not bytes or None is encoded as JSON."""
        assert not self.unstamped
        now, g = time.time() - age_s, self.end
        for _ in range(count):
            g += 1
            self.times.append(now)
            self.entries.append(self._event(g, topic, key, value, headers, now))
            self.live.append((ORIGIN.at(g), self.entries[-1]))
        self.end = g
        return g

    def _event(self, g, topic, key, value, headers, now):
        value = value if isinstance(value, bytes | None) else json.dumps(value).encode()
        n = self._numbers[topic] = self._numbers.get(topic, 0) + 1
        topic_id = "id" if topic == "orders" else f"id-{topic}"
        return EventEntry(g, topic, n, topic, topic_id, 0, n - 1, key, value, headers, int(now * 1000))

    @_locked
    def publish(self, topic, *values):
        """Give events their places in the order, without stamps."""
        for value in values:
            entry, number = self._event(0, topic, None, value, (), time.time()), len(self.live) + 1
            window = Window(len(self.unstamped) + 1, 1, 0, 0)
            self.unstamped.append(number - 1)
            self.live.append((LivePosition(ORIGIN.at(self.end), "e", (number, 0, 0, 0, 0), _ref(entry), window), entry))

    @_locked
    def stamp(self, *indexes):
        """Stamp the published events or, to contradict the live order, only these of them in this order."""
        g = self.end
        for index in indexes or range(len(self.unstamped)):
            g += 1
            self.times.append(time.time())
            self.entries.append(msgspec.structs.replace(self.live[self.unstamped[index]][1], g=g))
        self.end, self.unstamped = g, []
        return g

    @_locked
    def lose(self, topic, partitions=1):
        for partition in range(partitions):
            self.times.append(time.time())
            self.entries.append(LossEntry(self.end + 1, topic, None, "kafka", "id", partition, 3, 9))
            self.live.append((ORIGIN.at(self.end + 1), self.entries[-1]))
        self.end += 1

    def gs(self, *topics, after=0):
        return [entry.g for entry in self.entries if entry.topic in topics and entry.g > after]


def _ref(entry):
    return RecordRef(topic_ref(entry.topic_id), entry.partition, entry.offset)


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

    async def _resolve(self, position):
        if not self.order.has_slices:
            raise EventsLost("the slice was deleted")
        while True:
            for entry in self.order.entries:
                if isinstance(entry, EventEntry) and _ref(entry) == position.record and entry.g <= self.order.end:
                    return entry.g
            await asyncio.sleep(0.002)

    async def read_live(self, trees):
        order = self.order
        if not order.has_slices:
            raise Error("The domain has no slice log")
        with order.lock:
            chunker, taken = LiveChunker(order.end), [*order.unstamped, len(order.live)][0]
        yield chunker.take()
        while True:
            await asyncio.sleep(0.002)
            with order.lock:
                items = order.live[taken:]
            if items and not self.stalled:
                taken += len(items)
                for position, entry in items:
                    if any(belongs_to(entry, tree) for tree in trees):
                        chunker.add(position, entry)
                yield chunker.take()

    async def read(self, trees, start):
        self.starts.append(start)
        await asyncio.sleep(0.001)
        while self.slow_to_open:
            await asyncio.sleep(0.01)
        if self.error:
            raise self.error
        if isinstance(start, LivePosition):
            start = await self._resolve(start)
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

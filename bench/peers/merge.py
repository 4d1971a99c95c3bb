"""A consumer-side merge by record timestamp with a fixed wait, the usual workaround for the lack of a total order."""

import heapq
from collections import deque
from typing import NamedTuple


class Key(NamedTuple):
    """The sort key. All merging consumers agree on this order as long as no event arrives late."""

    timestamp_ms: int
    topic: str
    partition: int
    offset: int


_FIRST = Key(-1, "", 0, 0)


class MergeBuffer:
    """Holds each event for `wait_ms` after its arrival, then releases it with all held events that sort before it.

    An event that arrives after a later one was released would break the order, so it is dropped and counted. The class
    is pure: the caller passes the time.
    """

    def __init__(self, wait_ms: int) -> None:
        self.dropped = 0
        self._wait_ms = wait_ms
        self._held: list[tuple[Key, bytes]] = []
        self._arrived: deque[tuple[float, Key]] = deque()
        self._due = self._released = _FIRST

    def add(self, key: Key, value: bytes, now_ms: float) -> None:
        """Buffers an event, or drops it if it is late."""
        if key < self._released:
            self.dropped += 1
            return
        heapq.heappush(self._held, (key, value))
        self._arrived.append((now_ms, key))

    def release(self, now_ms: float, *, lagging_ms: float = float("inf")) -> list[bytes]:
        """Returns the events that can be delivered now.

        `lagging_ms` is the lowest timestamp reached by any partition that has unread records. Such a partition can
        still supply earlier events, so only events more than `wait_ms` older than that are released.
        """
        while self._arrived and self._arrived[0][0] + self._wait_ms <= now_ms:
            self._due = max(self._due, self._arrived.popleft()[1])
        found = []
        limit_ms = lagging_ms - self._wait_ms
        while self._held and self._held[0][0] <= self._due and self._held[0][0].timestamp_ms < limit_ms:
            self._released, value = heapq.heappop(self._held)
            found.append(value)
        return found

    def wait_s(self, now_ms: float, at_most_s: float) -> float:
        """Returns the seconds until the next event is due, up to `at_most_s`."""
        if not self._arrived:
            return at_most_s
        return min(at_most_s, max(0.0, (self._arrived[0][0] + self._wait_ms - now_ms) / 1000))

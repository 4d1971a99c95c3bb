"""A synthetic order: a batch of events every 100 ms, on the monotonic clock that all processes of a machine share."""

import asyncio
import time
from collections.abc import AsyncGenerator
from ctypes import c_double
from datetime import UTC, datetime
from math import inf
from multiprocessing.sharedctypes import RawValue
from typing import NoReturn

from totalorder.errors import Error
from totalorder.relay.core.spans import EventEntry
from totalorder.relay.server.feed import Chunk, FeedStart
from totalorder.subscriber import Position

TOPIC = "orders"
ORIGIN = Position("bench", "0b428b26-2b39-414d-8c3a-ea9f07d8f88a", 0)
INTERVAL_S = 0.1
MARK = "^"
"""Occurs once in each value and nowhere else in a frame, so a client can count events without parsing them."""
VALUE = f'{{"amount":250,"region":"EU","note":"{MARK:x<162}"}}'.encode()
"""200 bytes of JSON."""


class Schedule:
    """When each batch is due. Child processes get it as an argument, and see when the parent starts it."""

    def __init__(self, events_per_batch: int, batches: int = 10**9) -> None:
        self.events_per_batch, self.batches = events_per_batch, batches
        self._epoch = RawValue(c_double, inf)

    def start(self) -> None:
        """Make the first batch due soon, but not before every process has noticed."""
        self._epoch.value = time.monotonic() + INTERVAL_S

    def due_at(self, batch: int) -> float:
        """Return when a batch is due. The first has the number 1."""
        return self._epoch.value + batch * INTERVAL_S

    def due_by(self, now: float) -> int:
        """Return how many batches are due at a time."""
        return min(self.batches, int(max(0.0, now - self._epoch.value) / INTERVAL_S))

    async def wait(self, done: int) -> int:
        """Wait until the batch after `done` is due, or for one interval. Return how many batches are due."""
        left_s = self.due_at(done + 1) - time.monotonic() if done < self.batches else inf
        # Timers have a resolution of a millisecond, and must not fire early.
        await asyncio.sleep(max(0.0, min(INTERVAL_S, left_s + 0.001)))
        return self.due_by(time.monotonic())


class SyntheticFeed:
    """A `Feed` of one topic that follows a schedule."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule

    async def open(self) -> Position:
        """See Feed."""
        return ORIGIN

    async def read(self, trees: frozenset[str], start: FeedStart) -> AsyncGenerator[Chunk]:  # noqa: ARG002
        """See Feed."""
        schedule, size = self._schedule, self._schedule.events_per_batch
        if isinstance(start, datetime):
            after = size * schedule.due_by(time.monotonic() - (datetime.now(UTC) - start).total_seconds())
        elif isinstance(start, str):
            after = size * schedule.due_by(time.monotonic()) if start == "now" else 0
        else:
            assert isinstance(start, int), "no client of this feed has a live position"
            after = start
        yield Chunk(after, after)
        while True:
            through = max(after, size * await schedule.wait(after // size))
            now_ms = time.time_ns() // 1_000_000
            entries = [
                EventEntry(g, TOPIC, g, TOPIC, ORIGIN.log, 0, g - 1, None, VALUE, (), now_ms)
                for g in range(after + 1, through + 1)
            ]
            yield Chunk(after, through, entries)
            after = through

    def read_live(self, trees: frozenset[str]) -> NoReturn:  # noqa: ARG002
        """See Feed."""
        raise Error("A synthetic feed has no live delivery")

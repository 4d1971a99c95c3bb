"""Finds the sort keys of the events that their stamps deliver, which their live positions need."""

import math
from collections.abc import Callable

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.fetch.ready_queue import ReadyQueue
from totalorder.subscriber.live.feed import LiveFeed
from totalorder.subscriber.live.ordering.keys import unknown_keys
from totalorder.subscriber.live.ordering.machine import LiveMachine
from totalorder.subscriber.live.ordering.slice_kernel import are_ascending

_LOG_WAIT_S = 2.0
"""How long a stamped event waits for its slice."""
_LOG_PAUSE_S = 30.0
"""How long none waits after that has failed."""
_POLL_S = 0.05
_MAX_POLLS = 50


class KeyFinder:
    """Works on the front of the stamped session's ready queue. `reach` is as for LiveFeed.open."""

    def __init__(
        self, ready: ReadyQueue, machine: LiveMachine, feed: LiveFeed, clock: Callable[[], float], reach: int | None
    ) -> None:
        self._ready = ready
        self._machine = machine
        self._feed = feed
        self._clock = clock
        self._reach = reach
        self.keyed, self._keys = range(0), unknown_keys(0)
        """The stamped session's delivery numbers of some ready events, and their sort keys."""
        self.are_ascending = False
        self._waits_from = -math.inf

    def lacks_slice(self) -> bool:
        """Return whether the next event should wait until the log has been read as far as its slice."""
        at = self._ready.first_record
        return at is not None and not self._machine.lookup.has_read(*at) and self._clock() >= self._waits_from

    def find(self) -> None:
        """Find the keys of the next block, once, as far as its events after the first need not wait for the log."""
        ready = self._ready
        if (at := ready.first_record) is not None and self.lacks_slice():
            self._read_through(*at)
        if ready.first_sequence in self.keyed or (block := ready.block(len(ready))) is None:
            return
        events = block.columns
        if self._clock() >= self._waits_from:
            events = events[: max(1, self._machine.lookup.count_read(events))]
        self.keyed, self._keys = range(block.first, block.first + len(events)), self._machine.lookup.keys_of(events)
        self.are_ascending = are_ascending(self._keys)

    def keys(self, first: int, count: int) -> Ints:
        """Return the keys of consecutive deliveries among `keyed`."""
        return self._keys[first - self.keyed.start :][:count]

    def _read_through(self, source: Source, offset: int) -> None:
        """Read the log as far as a stamped event. Its record was written before the stamp, so this takes one fetch."""
        deadline = self._clock() + _LOG_WAIT_S
        idle = 0
        if not self._feed.is_open:
            self._feed.open({source: offset + 1}, self._reach)
        while self._feed.is_open and not self._machine.lookup.has_read(source, offset):
            idle += not self._feed.pump(_POLL_S, is_searching=True)
            if idle >= _MAX_POLLS or self._clock() >= deadline:
                break
        if not self._machine.lookup.has_read(source, offset):
            self._waits_from = self._clock() + _LOG_PAUSE_S

"""`LateLimit`: applies `max_wait_ms` and `max_buffered_events` to a slice that waits for some of its partitions."""

import logging
import math

from totalorder.subscriber.live.ordering.machine import LiveMachine
from totalorder.subscriber.options import Options

_LOG = logging.getLogger("totalorder.subscriber")


class LateLimit:
    """Times the slice that holds events back."""

    def __init__(self, machine: LiveMachine, options: Options) -> None:
        self._machine = machine
        self._max_wait_s = (options.max_wait_ms or math.inf) / 1000
        self._max_events = options.max_buffered_events or math.inf
        self._slice: tuple[int, int] | None = None
        self._deadline = math.inf

    def apply(self, now: float, *, is_live: bool) -> float:
        """Stop waiting for the missing partitions if a limit is reached. Return how long a poll may wait."""
        held_back = self._machine.held_back if is_live else 0
        waiting = self._machine.waiting_slice if held_back else None
        if waiting != self._slice:
            self._slice = waiting
            self._deadline = math.inf if waiting is None else now + self._max_wait_s
        if now < self._deadline and held_back <= self._max_events:
            return self._deadline - now
        names = ", ".join(f"{at.topic}[{at.partition}]" for at in list(self._machine.builder.awaited)[:5])
        _LOG.info("no longer waiting for %s: its late events will be tagged out_of_order", names)
        self._machine.give_up()
        return 0.0

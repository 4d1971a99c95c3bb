"""Decides when a batch starts if `trigger_ms` is "auto" (ADR 68). Pure: callers pass in the time.

A batch has a large fixed cost, and live subscribers do not wait for it. So slices collect for `INTERVAL_S`, unless
someone is known to wait for their stamps or a later batch would be no cheaper.
"""

import math
from typing import NamedTuple

INTERVAL_S = 3.0


class Unstamped(NamedTuple):
    """How many offsets the slice log has after the last batch: in all partitions, and on the control topic."""

    offsets: int
    requests: int


class Pace:
    """The pace of one query. Its first batch is due at once."""

    def __init__(self) -> None:
        self._due_s = -math.inf

    def delay_s(self, now_s: float, unstamped: Unstamped, *, full_at: int, is_awaited: bool) -> float:
        """Returns how long the next batch may still wait. `is_awaited` means that a subscription by stamps exists."""
        if is_awaited or unstamped.requests or unstamped.offsets >= full_at:
            return 0.0
        return max(0.0, self._due_s - now_s)

    def note_batch(self, now_s: float, *, has_caught_up: bool) -> None:
        """Starts the interval, unless the batch had to leave slices for the next one."""
        self._due_s = now_s + INTERVAL_S if has_caught_up else -math.inf

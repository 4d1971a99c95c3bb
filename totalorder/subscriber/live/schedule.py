"""`StampSchedule`: when a session reads the stamps while its delivery is live. It has no clock and does no I/O."""

import math

from totalorder.subscriber.live.ordering.machine import LiveMachine

CONFIRM_S = 0.25
"""The usual interval. Reading the stamps less often saves requests."""
_OVERDUE_S = 0.1
"""How long that is put off while events are ready for the application."""
_CATCH_UP_S = 2.0
"""The longest interval while the reader is catching up."""
_BEHIND_S, _MIN_SPEED = 0.1, 2
"""It is catching up if its queued slices span that long, and it passes them this many times faster than they came."""


class StampSchedule:
    """A reader that is catching up delivers first and confirms afterwards, which halves the time until it is live."""

    def __init__(self, machine: LiveMachine) -> None:
        self._machine = machine
        self.due_at = self._read_at = -math.inf
        self._frontier_ms = 0
        """The machine's frontier when the stamps were last read."""

    def note_read(self, now: float) -> None:
        """Start the next interval."""
        self._read_at, self._frontier_ms = now, self._machine.frontier_ms
        self.due_at = now + CONFIRM_S

    def is_due(self, now: float) -> bool:
        """Return whether to read the stamps. Otherwise `due_at` is later than `now`."""
        if now >= self.due_at and self._is_catching_up(now):
            self.due_at = min(now + CONFIRM_S, self._read_at + _CATCH_UP_S)
        return now >= self.due_at

    def is_overdue(self, now: float) -> bool:
        """Return whether to read them even though events are ready."""
        return self.is_due(now) and now >= self.due_at + _OVERDUE_S

    def _is_catching_up(self, now: float) -> bool:
        passed_s = (self._machine.frontier_ms - self._frontier_ms) / 1000
        return self._machine.queue.span_s > _BEHIND_S and passed_s > _MIN_SPEED * (now - self._read_at)

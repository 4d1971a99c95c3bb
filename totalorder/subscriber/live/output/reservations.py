"""`ReservationSpan`: how far a live Subscriber reserves beyond its next slice (see docs/adr/0063). It does no I/O."""

import math

from totalorder.subscriber.live.ordering.queue import SliceQueue

_RESERVE_S = 2.0
"""A reservation should last about this long."""
_WINDOW_S = 0.5
"""The shortest time over which the domain's rate is measured."""
_MIN_POSITIONS = 32
_MAX_GROWTH = 8


class ReservationSpan:
    """Adds two parts: the queued slices that the application will take soon, and those that the domain will add.

    A reader that is behind delivers from its buffers without reading the log, so the domain seems idle. With the second
    part alone, it would reserve one slice at a time, and might never catch up.
    """

    def __init__(self, queue: SliceQueue, now: float) -> None:
        self._queue = queue
        self.expected = _MIN_POSITIONS
        """The second part."""
        self._window = now, 0, 0
        """When the measurement of the domain's rate began, with the log's time and number of offsets then."""
        self._last = -math.inf, 0
        """The time of the last reservation, and the g that it had to reach."""

    def choose(self, now: float, needed_g: int) -> int:
        """Return the g through which to reserve."""
        self._measure_domain(now)
        return needed_g + self._queued(now, needed_g) + self.expected

    def _measure_domain(self, now: float) -> None:
        queue = self._queue
        since, since_ms, offsets = self._window
        seconds = max(now - since, (queue.log.time_ms - since_ms) / 1000)  # A backlog is read faster than it grew.
        rate = (queue.offsets - offsets) / max(seconds, _WINDOW_S)
        self.expected = max(_MIN_POSITIONS, min(_MAX_GROWTH * self.expected, math.ceil(rate * _RESERVE_S)))
        if seconds >= _WINDOW_S:
            self._window = now, queue.log.time_ms, queue.offsets

    def _queued(self, now: float, needed_g: int) -> int:
        queue = self._queue
        since, before_g = self._last
        self._last = now, needed_g
        growth = _RESERVE_S / max(now - since, _RESERVE_S / _MAX_GROWTH)
        return min(queue.passed_g + queue.positions - queue.g_bound, math.ceil(max(0, needed_g - before_g) * growth))

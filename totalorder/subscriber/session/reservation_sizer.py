"""Chooses how many events one delivery reservation covers.

Writing a reservation takes a few milliseconds, and every event it covers is tagged as redelivered after a crash. So it
covers about as many events as the application consumes in a short interval. Time spent waiting for Kafka is excluded.
Otherwise, if a write took longer than that interval, each reservation would shrink, down to one event.
"""

import math

_RESERVE_S, _LIVE_RESERVE_S = 0.1, 1.0
"""That interval. A live subscriber reserves seconds ahead anyway once it has caught up."""
_MAX_AHEAD = 1 << 20


class ReservationSizer:
    """Measures how fast the application has consumed events since the last reservation. Times are in seconds."""

    def __init__(self, *, is_live: bool = False) -> None:
        self._interval_s = _LIVE_RESERVE_S if is_live else _RESERVE_S
        self.ahead = 1
        """The number of ready events that the next reservation covers."""
        self._reserved_at = -math.inf
        self._delivered_before = 0
        self._waited_s = 0.0

    def waited(self, seconds: float) -> None:
        """Exclude time spent waiting for Kafka or ordering events, which is not the application's time."""
        self._waited_s += seconds

    def suit(self, now: float, last_delivered: int, least: int) -> None:
        """Size the next reservation, for at least `least` events after delivery number `last_delivered`."""
        took_s = now - self._reserved_at - self._waited_s
        taken = last_delivered - self._delivered_before
        if taken:
            max_events = min(_MAX_AHEAD, 2 * max(self.ahead, taken))
            self.ahead = math.ceil(min(max_events, taken * self._interval_s / took_s)) if took_s > 0 else max_events
        self.ahead = max(least, self.ahead)

    def reserved(self, now: float, last_delivered: int) -> None:
        """Restart the measurement after a reservation was written or failed."""
        self._reserved_at = now
        self._delivered_before = last_delivered
        self._waited_s = 0.0

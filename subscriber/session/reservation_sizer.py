"""Chooses how many events one delivery reservation covers.

Writing a reservation takes a few milliseconds, and every event it covers is tagged as redelivered after a crash. So it
covers about as many events as the application consumes in a short interval. Time spent waiting for Kafka is excluded.
Otherwise, if a write took longer than that interval, each reservation would shrink, down to one event.
"""

import math

_PROMISE_S = 0.1
_MOST_AHEAD = 1 << 20


class ReservationSizer:
    """Measures how fast the application has consumed events since the last reservation. Times are in seconds."""

    def __init__(self) -> None:
        self.ahead = 1
        """The number of ready events that the next reservation covers."""
        self._promised_at, self._handed_before, self._waited_s = -math.inf, 0, 0.0

    def waited(self, seconds: float) -> None:
        """Exclude time spent waiting for Kafka or ordering events, which is not the application's time."""
        self._waited_s += seconds

    def suit(self, now: float, handed: int, least: int) -> None:
        """Size the next reservation, for at least `least` events after delivery number `handed`."""
        took_s, taken = now - self._promised_at - self._waited_s, handed - self._handed_before
        if taken:
            most = min(_MOST_AHEAD, 2 * max(self.ahead, taken))
            self.ahead = math.ceil(min(most, taken * _PROMISE_S / took_s)) if took_s > 0 else most
        self.ahead = max(least, self.ahead)

    def promised(self, now: float, handed: int) -> None:
        """Restart the measurement after a reservation was written or failed."""
        self._promised_at, self._handed_before, self._waited_s = now, handed, 0.0

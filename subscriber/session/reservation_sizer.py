"""How many events are promised at a time.

A promise costs some milliseconds, and what it covers is flagged after a crash: so it covers what the application takes
in a short while. What Kafka takes is not the application's time: else, where a promise takes longer than that while,
each would cover fewer events than the one before, down to one.
"""

import math

_PROMISE_S = 0.1
_MOST_AHEAD = 1 << 20


class ReservationSizer:
    """How quickly the application has taken events since the last promise. Times are seconds."""

    def __init__(self) -> None:
        self.ahead = 1
        """So many events that are ready are promised at a time."""
        self._promised_at, self._handed_before, self._waited_s = -math.inf, 0, 0.0

    def waited(self, seconds: float) -> None:
        """So long Kafka was waited for, or events were ordered: who takes a batch at once is quick all the same."""
        self._waited_s += seconds

    def suit(self, now: float, handed: int, least: int) -> None:
        """A promise of `least` events or more is due, behind delivery number `handed`."""
        took_s, taken = now - self._promised_at - self._waited_s, handed - self._handed_before
        if taken:
            most = min(_MOST_AHEAD, 2 * max(self.ahead, taken))
            self.ahead = math.ceil(min(most, taken * _PROMISE_S / took_s)) if took_s > 0 else most
        self.ahead = max(least, self.ahead)

    def promised(self, now: float, handed: int) -> None:
        """That promise is made, or has failed: the application's time begins."""
        self._promised_at, self._handed_before, self._waited_s = now, handed, 0.0

"""Decides when to repeat a live fetch on a second connection. Does no I/O.

A record that just misses a fetch waits a whole round trip for the next one. A second fetch, half a round trip after the
first, halves that wait. It cannot know where the first will end, so each record is then downloaded twice.
"""

import math

FAR_S = 0.06
"""The shortest round trip for which fetches are staggered."""
SMALL_BYTES = 8 << 10
"""Fetches are staggered only while their responses are smaller, which bounds the additional traffic."""
_MIN_RESPONSES = 10
"""Fewer responses may all have been slow for another reason than distance."""


class Stagger:
    """Observes the responses on the main connection to one broker."""

    def __init__(self) -> None:
        self._round_trip_s, self._responses = math.inf, 0
        self.delay_s = math.inf
        """How long after a fetch to repeat it. It is infinite if that would not pay."""

    def note(self, took_s: float, record_bytes: int) -> None:
        """Records a response."""
        self._round_trip_s, self._responses = min(self._round_trip_s, took_s), self._responses + 1
        pays = self._round_trip_s >= FAR_S and self._responses >= _MIN_RESPONSES and 0 < record_bytes < SMALL_BYTES
        self.delay_s = self._round_trip_s / 2 if pays else math.inf

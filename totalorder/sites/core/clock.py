"""Decides when a site's clock must move forward to that of another site."""

from collections import deque

TOLERANCE_MS = 5
"""A smaller difference is left alone, because it may only be the delay of reading the site's own log."""
_WINDOW_MS = 2_000


class SiteClock:
    """Estimates the clock of a site's sampler from the slices that it appends. `now_ms` is any monotonic time."""

    def __init__(self) -> None:
        self._offsets: deque[tuple[float, float]] = deque()
        """Recent pairs of an arrival time and the slice time minus that, with falling offsets."""
        self._newest_ms = 0

    def note(self, slice_ms: int, now_ms: float) -> None:
        """Record the time of the site's newest slice."""
        if slice_ms <= self._newest_ms:
            return
        self._newest_ms, offset = slice_ms, slice_ms - now_ms
        while self._offsets and self._offsets[-1][1] <= offset:
            self._offsets.pop()
        self._offsets.append((now_ms, offset))

    def behind_ms(self, other_ms: int, now_ms: float) -> int:
        """Return how far the clock is behind a slice time of another site, or 0 if it need not move.

        It is also 0 while the site appends nothing. Heartbeats without a sampler would hide that the site is down.
        """
        while self._offsets and self._offsets[0][0] < now_ms - _WINDOW_MS:
            self._offsets.popleft()
        behind_ms = round(other_ms - now_ms - self._offsets[0][1]) if self._offsets else 0
        return behind_ms if behind_ms > TOLERANCE_MS else 0

"""How far a tree is behind the rest of the domain, in seconds."""

from bisect import bisect_right

_SAMPLES = 256


class LagMeter:
    """Remembers when each position of the domain was first reported.

    All trees count in the same global sequence numbers, and even an idle tree advances with every batch. So the
    progress of any tree at any neighbour shows how far every tree could be.
    """

    def __init__(self) -> None:
        self._newest = 0
        self._positions: list[int] = []
        self._times: list[float] = []

    def observe(self, position: int) -> None:
        """Notes that some relay has reached a position."""
        self._newest = max(self._newest, position)

    def sample(self, now: float) -> None:
        """Records the time of the furthest position so far."""
        if not self._positions or self._newest > self._positions[-1]:
            self._positions.append(self._newest)
            self._times.append(now)
            del self._positions[:-_SAMPLES], self._times[:-_SAMPLES]

    def lag(self, high: int, now: float) -> float:
        """Returns for how long a position after `high` has been known."""
        index = bisect_right(self._positions, high)
        return now - self._times[index] if index < len(self._times) else 0.0

"""The time by which a relay judges its peers."""

_RISE, _FALL = 0.3, 0.05
_NORMAL_S, _MAX_S = 0.05, 1.0
_FACTOR_PER_S = 8


class LocalClock:
    """Keeps a relay that is suspended or short of CPU from blaming its peers.

    Otherwise an overload feeds itself: relays remove live peers, open new links and start to read Kafka.

    Attributes:
        running_s: For how long the relay has been running, not counting pauses.
        timeout_factor: The factor for all timeouts that judge a peer. It is 1 while ticks come on time, and below 9.
    """

    def __init__(self, now: float, tick_s: float) -> None:
        self.running_s, self.timeout_factor = 0.0, 1.0
        self._tick_s, self._called_at, self._ticked_at = tick_s, now, now
        self._late_s = 0.0

    def advance(self, now: float) -> float:
        """Returns `running_s` at a time of the host's clock."""
        self.running_s += min(now - self._called_at, 2 * self._tick_s)
        self._called_at = now
        return self.running_s

    def tick(self, now: float) -> float:
        """Notes how late a tick is, and returns `running_s`."""
        late_s, self._ticked_at = min(max(0.0, now - self._ticked_at - self._tick_s), _MAX_S), now
        self._late_s += (late_s - self._late_s) * (_RISE if late_s > self._late_s else _FALL)
        self.timeout_factor = 1 + _FACTOR_PER_S * max(0.0, self._late_s - _NORMAL_S)
        return self.advance(now)

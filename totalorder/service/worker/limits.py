"""How much a worker attempts at once. It affects only speed, and whether a batch fits the database's timeouts."""

from totalorder.service.bookkeeping.timers import MAX_PER_TICK

_STEADY_COMMITS = 32
"""How long the limits do not grow after a failure. Otherwise every other batch would wait for the same timeout."""


class Limits:
    """They outlast the worker's subscribers, because a few long timeouts end one.

    Attributes:
        events: The size of the next batch. It also shrinks if one ends early, so few events are prepared twice.
        timers: How many timers of a tick are loaded and written together.
    """

    def __init__(self, batch_size: int) -> None:
        self._batch_size = batch_size
        self.events = batch_size
        self.timers = MAX_PER_TICK
        self._steady = 0

    def note_failure(self, size: int) -> None:
        """Note that the database has failed during a batch of this size, which may be the reason."""
        self.events = max(size // 2, 1)
        self.timers = max(self.timers // 2, 1)
        self._steady = _STEADY_COMMITS

    def note_commit(self, count: int, size: int, *, is_quick: bool) -> None:
        """Note that `count` events of a batch have committed."""
        if count < size and not is_quick:
            self.events = count
        if self._steady:
            self._steady -= 1
            return

        self.timers = min(2 * self.timers, MAX_PER_TICK)
        if is_quick:
            self.events = min(2 * self.events, self._batch_size)

"""Keeps batches small enough for the database's timeouts. Uses no clock and no I/O."""

_CALM_BATCHES = 20


class BatchLimit:
    """The most events that the next batch may have. Threads share it without a lock, because any value is safe.

    A timeout of an idle transaction reaches the client as a lost connection, so every outage counts as a timeout.
    """

    def __init__(self, most: int) -> None:
        self.events = most
        self._most = most
        self._calm = 0
        """The batches that have reached the limit and committed since it moved."""

    def note_timeout(self, events: int) -> None:
        """Halve the limit after a transaction with this many events has failed."""
        self.events = max(1, min(self.events, events // 2))
        self._calm = 0

    def note_commit(self, events: int) -> None:
        """Double the limit once it has been reached often enough, because the cause may have passed."""
        self._calm += events >= self.events
        if self._calm >= _CALM_BATCHES:
            self.events = min(self._most, 2 * self.events)
            self._calm = 0

"""Detects a subscriber that stays behind because each `ack` waits for a write to Kafka. Pure.

Only an `ack` that saves the position reports here. With `live`, a position store, a save interval or concurrent
handlers, none does.
"""

WINDOW_S = 10.0
"""The backlog must last this long without a break, so that a short catch-up is not reported."""
MIN_SHARE = 0.5
"""Saves must take more than this share of the window. Otherwise the handler is the main cost."""
MAX_SAVE_S = 1.0
"""A save that takes longer shows a broker fault, which the remedy would not fix."""
BATCH_EVENTS = 100
"""An `ack` of this many events is a batch, so the application follows the remedy already."""


class SlowSaves:
    """Measures the saves of one subscriber in consecutive windows. Times are in seconds."""

    def __init__(self) -> None:
        self.is_watching = True
        """False once the warning was due, or if its remedy does not apply."""
        self._opened_at: float | None = None
        self._window_s = self._saving_s = 0.0
        self._events = 0

    def note_save(self, started: float, ended: float, *, events: int, is_behind: bool) -> bool:
        """Record the save of an `ack`, and return whether to log the `warning` now. That happens at most once.

        Args:
            started: When the save started.
            ended: When it ended.
            events: How many events the `ack` covered that no earlier one did.
            is_behind: Whether more events were waiting for the application.
        """
        if not self.is_watching:
            return False
        if not is_behind or events >= BATCH_EVENTS or ended - started > MAX_SAVE_S:
            self._opened_at = None
            return False

        if self._opened_at is None:
            self._opened_at = started
            self._saving_s = 0.0
            self._events = 0
        self._saving_s += ended - started
        self._events += events
        self._window_s = ended - self._opened_at
        if self._window_s < WINDOW_S:
            return False

        self._opened_at = None
        self.is_watching = self._saving_s <= MIN_SHARE * self._window_s
        return not self.is_watching

    def warning(self, who: str, *, can_be_live: bool) -> str:
        """Return the cause and the remedy, with the figures of the last window."""
        live = "pass live=True (--live), " if can_be_live else ""
        return (
            f"{who} is behind because every ack waits for Kafka to save its position. That took "
            f"{self._saving_s / self._window_s:.0%} of the last {self._window_s:.0f} s, at "
            f"{self._events / self._window_s:,.0f} events/s. To go faster, {live}set save_interval_s, or acknowledge "
            "whole batches from poll_batch()"
        )

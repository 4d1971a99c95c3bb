"""`TakeoverWatch`: finds the places in the slice log at which the job may have restarted (ADR 60).

A repair gives up only the offsets that were sampled. A live reader may have fetched later ones, which then hold other
records, and a paused partition reports no truncation. Every repair of a truncation restarts the job, so the reader
fetches its unsampled records again after each restart.
"""

from collections.abc import Iterable

from totalorder.sequencer.wire.slices.records import sample_head

_PAUSE_MS = 1_000
"""A job needs longer than this to start. Shorter pauses are common on a busy machine."""


class TakeoverWatch:
    """Follows the samples of a slice log. A false alarm costs only a fetch."""

    def __init__(self) -> None:
        self._time_ms = 0
        self._is_standby = False

    def has_takeover(self, values: Iterable[bytes | None], heartbeat_ms: float) -> bool:
        """Take the next records. Return whether a sample follows a pause, or the job's follows a standby's."""
        pause_ms = max(_PAUSE_MS, 2 * heartbeat_ms)
        found = False
        for time_ms, is_standby in filter(None, map(sample_head, values)):
            if time_ms - self._time_ms > pause_ms or (self._is_standby and not is_standby):
                found = True
            self._time_ms = time_ms
            self._is_standby = is_standby
        return found

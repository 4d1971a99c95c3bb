"""Warns once if a process without the compiled decoder reads enough for that to matter."""

import logging
import time
from collections.abc import Callable
from threading import Lock

from totalorder._native import REMEDY

_LOG = logging.getLogger("totalorder.subscriber")
RATE, BURST = 2_000, 10_000
"""The warning comes when a process has decoded BURST more records than RATE a second allows."""


class FallbackWarning:
    """Watches the rate of records that are decoded in Python. Any thread may use it."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._counted_at = clock()
        self._excess = 0.0
        self._once = Lock()

    def count(self, records: int) -> None:
        """Notes decoded records."""
        now = self._clock()
        self._excess = max(0.0, self._excess - RATE * (now - self._counted_at)) + records
        self._counted_at = now

        if self._excess > BURST and self._once.acquire(blocking=False):
            _LOG.warning("reading takes several times more CPU time, because the decoder is not compiled. %s", REMEDY)

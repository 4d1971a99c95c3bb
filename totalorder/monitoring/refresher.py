"""Repeats a slow measurement in the background, so that a scrape never waits for Kafka."""

import logging
import threading
from collections.abc import Callable
from typing import Generic, Self, TypeVar

from totalorder.errors import Error

T = TypeVar("T")
INTERVAL_S = 10.0
_LOG = logging.getLogger("totalorder.monitoring")


class Refresher(Generic[T]):
    """Calls `measure` at intervals during a `with` block, and `close` afterwards, both in its own thread.

    Attributes:
        value: The newest result. It is None before the first one and after a failure, so it is never out of date.
    """

    def __init__(
        self, measure: Callable[[], T | None], close: Callable[[], None], interval_s: float = INTERVAL_S
    ) -> None:
        self.value: T | None = None
        self._measure, self._close, self._interval_s = measure, close, interval_s
        self._stopping = threading.Event()

    def __enter__(self) -> Self:
        threading.Thread(target=self._run, name="totalorder-refresher", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()  # The process does not wait for a request to a broker that may be down.

    def _run(self) -> None:
        logged = ""
        while not self._stopping.is_set():
            try:
                self.value, logged = self._measure(), ""
            except Exception as error:  # Monitoring must neither stop the process nor end unnoticed.
                self.value = None
                if str(error) != logged:
                    logged = str(error)
                    _LOG.warning("Cannot measure the lag: %s", error, exc_info=not isinstance(error, Error))
            self._stopping.wait(self._interval_s)
        self._close()

"""`Chore`: work that the active process repeats in a thread of its own."""

import threading
import time
from abc import ABC, abstractmethod

from totalorder.errors import Error
from totalorder.service.log import LOG
from totalorder.subscriber.handlers.policy import Retry
from totalorder.subscriber.redaction import message_of, redacted

_BACKOFF = Retry(first_s=0.1, most_s=5.0)
_CLOSE_S = 2.0


class Chore(ABC):
    """It retries after any error. `doing` completes "cannot"."""

    def __init__(self, replica: str, doing: str) -> None:
        self._replica = replica
        self._doing = doing
        self._woken = threading.Event()
        self._closed = threading.Event()
        self._is_started = False
        self._stepping = threading.Lock()
        self._thread = threading.Thread(target=self._run, name="totalorder-chore", daemon=True)

        self.problem = ""
        """The last error, until the work succeeds."""
        self._failing_since: float | None = None

    @abstractmethod
    def _step(self) -> float | None:
        """Do what is due. Returns the seconds until the next step, or None to wait until `_woken` is set."""

    @abstractmethod
    def _disconnect(self) -> None:
        """End what the steps have opened."""

    def start(self) -> None:
        """Start the thread."""
        self._is_started = True
        self._thread.start()

    def wake(self) -> None:
        """Make the thread take a step soon. Safe in any thread."""
        self._woken.set()

    def step(self) -> float | None:
        """Take a step now. Safe in any thread."""
        with self._stepping:
            return self._step() if self._is_started and not self._closed.is_set() else None

    def close(self) -> None:
        """End the thread."""
        self._closed.set()
        self._woken.set()
        if self._is_started:
            self._thread.join(_CLOSE_S)

    def failing_s(self) -> float:
        """Return for how long the work has not succeeded. Safe in any thread."""
        since = self._failing_since
        return 0.0 if since is None else time.monotonic() - since

    def _note_success(self) -> None:
        self.problem = ""
        self._failing_since = None

    def _note_failure(self, error: Exception) -> None:
        cause = getattr(error, "orig", error)
        self.problem = f"{type(cause).__name__}: {message_of(cause):.1000}"
        self._failing_since = self._failing_since or time.monotonic()
        is_expected = isinstance(error, Error | OSError) or cause is not error
        LOG.warning(
            "replica %r cannot %s: %s",
            self._replica,
            self._doing,
            self.problem,
            exc_info=None if is_expected else redacted(error),
        )

    def _run(self) -> None:
        failures = 0
        while not self._closed.is_set():
            self._woken.clear()
            try:
                wait_s = self.step()
            except Exception as error:
                failures += 1
                if not self._closed.is_set():
                    self._note_failure(error)
                self._closed.wait(_BACKOFF.wait_s(failures) or 0.0)  # New work does not shorten this wait.
            else:
                failures = 0
                if not self._closed.is_set():
                    self._woken.wait(wait_s)
        with self._stepping:
            self._disconnect()

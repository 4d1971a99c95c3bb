"""Runs the sampler's blocking calls in other threads, and spaces out their retries."""

import time
from collections.abc import Callable
from threading import Lock, Thread

from totalorder.common.backoff import backoff_s

FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.05, 1.0


class BackgroundCall[T]:
    """Runs a call in a background thread that is never joined."""

    def __init__(self, call: Callable[[], T], *, unwanted: Callable[[T], None] = lambda _: None) -> None:
        """`unwanted` disposes of the result if the call is abandoned."""
        self.began_s = time.monotonic()
        self._call, self._unwanted = call, unwanted
        self._lock = Lock()
        self._is_abandoned = self._is_done = False
        self._value: T | None = None
        self._error: BaseException | None = None
        Thread(target=self._run, name="totalorder-look-errand", daemon=True).start()

    def _run(self) -> None:
        value, error = None, None
        try:
            value = self._call()
        except BaseException as raised:
            error = raised
        with self._lock:
            self._value, self._error, self._is_done = value, error, True
            late = self._is_abandoned
        if late and value is not None:
            self._unwanted(value)

    @property
    def is_done(self) -> bool:
        return self._is_done

    def result(self) -> T:
        if self._error is not None:
            raise self._error
        assert self._value is not None
        return self._value

    def abandon(self) -> None:
        with self._lock:
            self._is_abandoned = True
            result = self._value
        if result is not None:
            self._unwanted(result)


class Backoff:
    """Exponential backoff between retries."""

    def __init__(self) -> None:
        self._tries = 0
        self.next_s = 0.0

    def tried(self, now_s: float) -> None:
        self._tries += 1
        self.next_s = now_s + backoff_s(self._tries, FIRST_PAUSE_S, LONGEST_PAUSE_S)

    def reset(self) -> None:
        self._tries = 0
        self.next_s = 0.0

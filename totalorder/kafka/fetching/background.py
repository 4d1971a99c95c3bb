"""Runs a blocking call in a thread, so that one silent broker does not hold up the fetches from the others."""

import time
from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread

_LAST_S = 0.3


class Background[T]:
    """A call that has started."""

    def __init__(self, name: str, call: Callable[[], T]) -> None:
        self.future: Future[T] = Future()
        self.started_at = time.monotonic()
        self._thread = Thread(target=self._run, args=(call,), name=name, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # Python 3.12 starts no thread in an exit handler, which may have a position to save.
            self._run(call)

    def _run(self, call: Callable[[], T]) -> None:
        try:
            self.future.set_result(call())
        except Exception as error:
            self.future.set_exception(error)

    def check_at(self, now: float) -> float:
        """Returns when to look for the result again."""
        return now + min(0.1, max(0.001, (now - self.started_at) / 8))

    def join(self) -> None:
        """Waits briefly for the thread to end."""
        if self._thread.is_alive():
            self._thread.join(_LAST_S)

"""Prints notices during long waits, so that a waiting program does not seem to hang."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Event, Thread, Timer

LONG_S = 3.0
"""Seconds before the first notice."""
MAX_SILENCE_S = 30.0
"""The longest interval between notices, in seconds."""


@contextmanager
def when_long(notify: Callable[[], object]) -> Iterator[None]:
    """Calls `notify` once, from another thread, if the block takes longer than `LONG_S`."""
    timer = Timer(LONG_S, notify)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


@contextmanager
def while_long(notify: Callable[[], object]) -> Iterator[None]:
    """Calls `notify` from another thread at increasing intervals until the block ends."""
    over = Event()

    def keep_saying() -> None:
        pause_s = LONG_S
        while not over.wait(pause_s):
            notify()
            pause_s = min(2 * pause_s, MAX_SILENCE_S)

    thread = Thread(target=keep_saying, daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()

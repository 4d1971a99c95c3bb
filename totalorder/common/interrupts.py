"""Handles Ctrl-C in code that must not be interrupted by an exception at an arbitrary point.

The command imports this module before it can handle Ctrl-C, so it must import nothing slow.
"""

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator

INTERRUPTED = 128 + 2
"""The exit code that shells report for a process ended by SIGINT."""


def end_at_once(*_: object) -> None:
    """Exits immediately, for use before any work has started. During an import, KeyboardInterrupt can surface as any
    other exception.
    """
    os._exit(INTERRUPTED)


@contextlib.contextmanager
def own_interrupt() -> Iterator[None]:
    """Restores this process's SIGINT handler after a block that may replace it."""
    handler = signal.getsignal(signal.SIGINT)
    try:
        yield
    finally:
        if handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGINT, handler)


@contextlib.contextmanager
def interrupts_kept() -> Iterator[Callable[[], None]]:
    """Defers SIGINT during the block. Call the yielded function afterwards to deliver it."""
    kept: list[int] = []

    def obey() -> None:
        if kept:
            signal.raise_signal(signal.SIGINT)

    with own_interrupt():
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGINT, lambda number, _: kept.append(number))
        yield obey

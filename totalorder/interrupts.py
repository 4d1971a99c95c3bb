"""Ctrl-C while this process is in what must not be left by an exception at any place.

The command imports this before it can see to Ctrl-C: nothing that takes a while may be imported here.
"""

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator

INTERRUPTED = 128 + 2
"""What a shell reports for a process that SIGINT ended."""


def end_at_once(*_: object) -> None:
    """While nothing was begun that an end would tear. An exception amid an import may come out as any other one."""
    os._exit(INTERRUPTED)


@contextlib.contextmanager
def own_interrupt() -> Iterator[None]:
    """Keeps this process's way with Ctrl-C: what runs within puts its own in the place."""
    handler = signal.getsignal(signal.SIGINT)
    try:
        yield
    finally:
        if handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGINT, handler)


@contextlib.contextmanager
def interrupts_kept() -> Iterator[Callable[[], None]]:
    """Within, SIGINT waits until what this gives is called, behind it."""
    kept: list[int] = []

    def obey() -> None:
        if kept:
            signal.raise_signal(signal.SIGINT)

    with own_interrupt():
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGINT, lambda number, _: kept.append(number))
        yield obey

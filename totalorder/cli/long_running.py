"""Process-wide settings for a long-running command: its signal handlers and the garbage collector."""

import gc
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def stopping_on_signals(stop: Callable[[], bool]) -> Iterator[None]:
    """Calls `stop` at a signal during the block. If it returns False, the block is interrupted instead."""

    def on_signal(number: int, _: object) -> None:
        signal.signal(number, signal.SIG_DFL)  # A second signal ends the process at once.
        if not stop():
            raise KeyboardInterrupt

    former = {number: signal.signal(number, on_signal) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)


@contextmanager
def collecting_rarely() -> Iterator[None]:
    """Events form no cycles, and frequent collections would scan the buffered ones again and again."""
    former = gc.get_threshold()
    gc.set_threshold(50_000, 20, 100)
    try:
        yield
    finally:
        gc.set_threshold(*former)

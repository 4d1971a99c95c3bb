"""Ends `run` gracefully on SIGTERM and SIGINT."""

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from totalorder.subscriber.monitoring.reporter import LOG

_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_WAKE_S = 0.2


@contextmanager
def ended_by_signals(stop: Callable[[], None], awaited: Callable[[], str], *, is_async: bool) -> Iterator[None]:
    """On the first SIGTERM or SIGINT, call `stop`, log what `run` waits for, if anything, and restore the handlers.

    Python allows handlers only in the main thread. Ignored signals stay ignored.
    """
    former: dict[signal.Signals, Any] = {}

    def restore() -> None:
        while former:
            signal.signal(*former.popitem())

    def on_signal(number: int, _: object) -> None:
        restore()
        stop()
        if what := awaited():
            name = signal.Signals(number).name
            LOG.warning("%s: run() will return after %s; a second signal ends it immediately", name, what)

    if threading.current_thread() is threading.main_thread():
        for number in _SIGNALS:
            handler = signal.getsignal(number)
            if handler is not None and handler is not signal.SIG_IGN:
                former[number] = handler
                signal.signal(number, on_signal)
    try:
        with _waking() if is_async else nullcontext():
            yield
    finally:
        restore()


@contextmanager
def _waking() -> Iterator[None]:
    """Wake the event loop periodically so that signal handlers run.

    Python runs them only while the main thread is running. A signal that goes to another thread, or arrives just before
    the loop sleeps, does not wake it. The process's only wake-up descriptor is left to the application.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def again() -> None:
        nonlocal timer
        timer = loop.call_later(_WAKE_S, again)

    timer = loop.call_later(_WAKE_S, again)
    try:
        yield
    finally:
        timer.cancel()

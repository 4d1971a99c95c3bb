"""Ends `run` gracefully on SIGTERM and SIGINT.

A blocking `run` occupies the main thread, so the program continues when it returns. An asyncio `run` may be one task
of a server that has to stop too, so it passes the signal on to the handler that the server had installed.
"""

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from types import FrameType
from typing import Any

from totalorder.subscriber.monitoring.reporter import LOG

_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_WAKE_S = 0.2


@contextmanager
def ended_by_signals(stop: Callable[[], None], awaited: Callable[[], str], *, is_async: bool) -> Iterator[None]:
    """On the first SIGTERM or SIGINT, call `stop`, log what `run` waits for, if anything, and restore the handlers.

    Python allows handlers only in the main thread. Ignored signals stay ignored.
    """
    handler = _Handler(stop, awaited, passes_on=is_async)
    if threading.current_thread() is threading.main_thread():
        handler.install()
    try:
        with _waking() if is_async else nullcontext():
            yield
    finally:
        handler.restore()
    if handler.deferred is not None:
        raise handler.deferred


class _Handler:
    """The signal handler of one `run`. Several of them form a chain, and may end in any order."""

    def __init__(self, stop: Callable[[], None], awaited: Callable[[], str], *, passes_on: bool) -> None:
        self._stop = stop
        self._awaited = awaited
        self._passes_on = passes_on
        self.former: dict[int, Any] = {}
        self.is_active = True
        self.deferred: BaseException | None = None
        """What the application's handler raised, such as SystemExit. It waits until the running events are done."""

    def install(self) -> None:
        for number in _SIGNALS:
            handler = signal.getsignal(number)
            if handler is not None and handler is not signal.SIG_IGN:
                self.former[number] = handler
                signal.signal(number, self)

    def restore(self) -> None:
        """Put the previous handlers back, unless someone has installed a newer one."""
        self.is_active = False
        for number in self.former:
            current = signal.getsignal(number)
            if isinstance(current, _Handler) and not current.is_active:
                signal.signal(number, current.previous(number))

    def previous(self, number: int) -> Any:
        handler = self.former[number]
        return handler.previous(number) if isinstance(handler, _Handler) and not handler.is_active else handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        is_stale = not self.is_active and signal.getsignal(number) is self  # a server put it back after `run` ended
        self.restore()
        if is_stale:
            signal.raise_signal(number)
            return

        self._stop()
        if what := self._awaited():
            name = signal.Signals(number).name
            LOG.warning("%s: run() will return after %s; a second signal ends it immediately", name, what)

        previous = self.previous(number)
        if self._passes_on and not _is_default(previous):
            try:
                previous(number, frame)
            except BaseException as error:
                self.deferred = error


def _is_default(handler: Any) -> bool:
    """Return whether the handler is that of the system, Python or `asyncio.run`, which all interrupt the program."""
    module = getattr(getattr(handler, "func", None), "__module__", None)
    return not callable(handler) or handler is signal.default_int_handler or module == "asyncio.runners"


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

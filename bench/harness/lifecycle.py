"""Starts and stops things, and waits for them with a bound."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Self

from totalorder.errors import Error

Check = Callable[[], object]
"""Is called during a wait, and raises Error if a process or query that the wait depends on has failed."""


class Resource:
    """A context manager that undoes its `_open` at the end of the block, or at once if `_open` fails halfway."""

    def _open(self, stack: ExitStack) -> None:
        raise NotImplementedError

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._open(stack)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()


def wait_until(
    done: Callable[[], object], what: str, timeout_s: float, *, check: Check = lambda: None, every_s: float = 0.2
) -> None:
    """Calls `done` and `check` every `every_s` seconds until `done()` is true. Raises Error after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while not done():
        check()
        if time.monotonic() > deadline:
            raise Error(f"{what} took longer than {timeout_s:g} s", remedy="Try a smaller run, or an idle machine")
        time.sleep(every_s)

"""Measures this thread's CPU time, which excludes the load of other processes."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def timed(work: Callable[[], T]) -> tuple[T, float]:
    """Calls `work` and returns its result and its CPU time in seconds."""
    began = time.thread_time()
    made = work()
    return made, time.thread_time() - began


def best_of(tries: int, work: Callable[[], T]) -> tuple[T, float]:
    """Returns the last result and the shortest time of `tries` calls, since garbage collection slows down only some."""
    made, least = timed(work)
    for _ in range(tries - 1):
        made, seconds = timed(work)
        least = min(least, seconds)
    return made, least

"""Waiting for a condition, with a bound."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

BOUND_S = 30.0
JOB_BOUND_S = 150.0
_PAUSE_S = 0.02
LONG_PAUSE_S = 0.5
"""For a condition that opens Kafka clients. Checking it all the time would take a core from what it waits for."""


def wait_until(
    condition: Callable[[], bool], what: str, *, bound_s: float = BOUND_S, pause_s: float = _PAUSE_S
) -> None:
    """Return as soon as `condition()` holds. After `bound_s` seconds, fail with a message that names `what`."""
    deadline = time.monotonic() + bound_s
    while not condition():
        assert time.monotonic() < deadline, f"not within {bound_s:g} s: {what}"
        time.sleep(pause_s)


async def async_wait_until(condition: Callable[[], Any], what: str, *, bound_s: float = BOUND_S) -> None:
    """Like `wait_until`, in an event loop. `condition` may return an awaitable."""
    deadline = time.monotonic() + bound_s
    while not (await result if inspect.isawaitable(result := condition()) else result):
        assert time.monotonic() < deadline, f"not within {bound_s:g} s: {what}"
        await asyncio.sleep(0.01)


def wait_for_job(job: Any, condition: Callable[[], bool], what: str) -> None:
    """Wait for a condition while a `Sequencer` runs. Fail as soon as the job ends, with its error if it has one."""
    wait_until(lambda: job.wait(0) or condition(), what, bound_s=JOB_BOUND_S)
    assert not job.wait(0)


def wait_for_events(job: Any, events: int) -> None:
    """Wait until a `Sequencer` has stamped at least this many events."""
    wait_for_job(job, lambda: job.processed.events >= events, f"{events} events")


def is_alive(pid: int) -> bool:
    """Whether a process with this id is running. A zombie does not count."""
    try:
        with open(f"/proc/{pid}/stat", encoding="ascii", errors="replace") as file:
            return file.read().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False

"""Child processes that run one coroutine each and end with their parent, and what Linux reports about a process."""

import asyncio
import multiprocessing
import os
import resource
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import uvloop

from totalorder.bench.harness.worker import Worker
from totalorder.errors import EnvironmentProblem, Error

TIMEOUT_S = 120.0
"""The longest wait for anything. It is generous because the machine may be overloaded."""

Report = Callable[[Any], None]

_OPEN_FILES = 4_096


class Child(Worker):
    """A worker that runs the coroutine `main(report, *arguments)`."""

    # Fifty relays start in a second or two if they are forked from a process that has imported everything.
    context = multiprocessing.get_context("forkserver")

    def __init__(self, main: Callable[..., Awaitable[None]], *arguments: object) -> None:
        self.context.set_forkserver_preload(["totalorder.bench.relay.servers"])
        self._name = main.__name__
        super().__init__(_run, main, arguments)

    async def result(self) -> Any:
        """Return the next value that the child reports."""
        await until(self.pipe.poll, f"the process {self._name}")
        return self.receive(self._name, 0)


def _run(pipe: Connection, main: Callable[..., Awaitable[None]], arguments: tuple[object, ...]) -> None:
    async def supervised() -> None:
        # The parent never writes, so the pipe becomes readable only when the parent has ended.
        asyncio.get_running_loop().add_reader(pipe.fileno(), os._exit, 1)
        await main(pipe.send, *arguments)

    os.setsid()  # Ctrl-C is for the parent, which then kills its children.
    allow_many_files()
    uvloop.run(supervised())


async def until(condition: Callable[[], bool], what: str) -> None:
    """Wait for a condition, or raise Error after TIMEOUT_S."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise Error(f"Timed out after {TIMEOUT_S:g} s waiting for {what}", remedy="Run it again on a quiet machine")
        await asyncio.sleep(0.02)


def allow_many_files() -> None:
    """Raise this process's limit on open files, which is often 1,024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= hard < _OPEN_FILES:
        raise EnvironmentProblem(f"Too few open files are allowed: {hard}", remedy=f"Raise ulimit -Hn to {_OPEN_FILES}")
    if 0 <= soft < _OPEN_FILES:
        resource.setrlimit(resource.RLIMIT_NOFILE, (_OPEN_FILES, hard))


def scheduled_s(pid: int) -> float:
    """Return the CPU time of a process's threads, including their time in the kernel."""
    nanoseconds = 0
    for path in Path(f"/proc/{pid}/task").glob("*/schedstat"):
        with suppress(FileNotFoundError, ProcessLookupError):
            nanoseconds += int(path.read_text().split()[0])
    return nanoseconds / 1e9

"""Runs a benchmark's function in a child process."""

import multiprocessing
import signal
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerContext, SpawnContext
from typing import Any, ClassVar, Self

from totalorder.bench.harness.lifecycle import Check, wait_until
from totalorder.errors import Error


class Worker:
    """Runs `work(pipe, *arguments)` in a child process, which is killed at the end of the `with` block."""

    context: ClassVar[SpawnContext | ForkServerContext] = multiprocessing.get_context("spawn")

    def __init__(self, work: Callable[..., None], *arguments: object) -> None:
        self.pipe, theirs = self.context.Pipe()
        self._process = self.context.Process(target=_work, args=(theirs, work, arguments), daemon=True)
        self._process.start()
        theirs.close()
        assert self._process.pid is not None
        self.pid = self._process.pid

    def receive(self, what: str, timeout_s: float, *, check: Check = lambda: None, every_s: float = 0.5) -> Any:
        """Returns the worker's next message. Raises Error, naming the task `what`, if the worker exits or times out."""
        wait_until(lambda: self.pipe.poll(min(every_s, timeout_s)), what, timeout_s, check=check, every_s=0)
        try:
            return self.pipe.recv()
        except EOFError, ConnectionError:
            raise Error(f"Worker process failed: {what}", remedy="See its output above") from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self.pipe.close()

    def kill(self) -> None:
        """Sends SIGKILL and waits for the process to exit."""
        self._process.kill()
        self._process.join()


class Task(Worker):
    """A worker that runs `work(*arguments)`. Its only message is the result."""

    def __init__(self, work: Callable[..., object], *arguments: object) -> None:
        super().__init__(_respond, work, arguments)


def _respond(pipe: Connection, work: Callable[..., object], arguments: Sequence[object]) -> None:
    pipe.send(work(*arguments))


def _work(pipe: Connection, work: Callable[..., None], arguments: Sequence[object]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C and then kills this process.
    work(pipe, *arguments)

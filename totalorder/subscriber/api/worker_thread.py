"""A thread that runs calls one at a time on behalf of an event loop."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

T = TypeVar("T")


class WorkerThread:
    """A daemon thread that runs submitted calls in order until `finish`."""

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._last: asyncio.Future[Any] | None = None
        threading.Thread(target=self._run, name=name, daemon=True).start()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()

    @property
    def is_idle(self) -> bool:
        """Whether all submitted calls are done. Until the next one, the loop's thread may use the worker's objects."""
        return self._last is None or (self._last.done() and not self._last.cancelled())

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Wait for the calls submitted so far, and hold back later ones, so that the block may use their objects."""
        resume = threading.Event()
        reached = None if self.is_idle else self.submit(lambda: None)
        self.submit(resume.wait)
        try:
            if reached is not None:
                await asyncio.shield(reached)
            yield
        finally:
            resume.set()

    def finish(self) -> None:
        """End the thread after the calls submitted so far."""
        self._jobs.put(None)

    def submit(self, work: Callable[[], T]) -> "asyncio.Future[T]":
        """Queue `work`, and return a future of the running loop for its result or error.

        `work` runs even if nobody waits for it. Shield the future if the waiting task may be cancelled.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()

        def job() -> None:
            try:
                settle = partial(future.set_result, work())
            except BaseException as error:
                settle = partial(_fail, future, error)
            with suppress(RuntimeError):  # the loop is closed, so nobody is waiting
                loop.call_soon_threadsafe(settle)

        self._last = future
        self._jobs.put(job)
        return future


def _fail(future: "asyncio.Future[T]", error: BaseException) -> None:
    future.set_exception(error)
    future.exception()  # mark it as retrieved: the next call raises it, so asyncio need not log it

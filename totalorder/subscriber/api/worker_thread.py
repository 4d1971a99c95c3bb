"""A thread that runs calls one at a time on behalf of an event loop."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from queue import SimpleQueue


class WorkerThread:
    """A daemon thread that runs submitted calls in order until `finish`. Only the event loop's thread calls it.

    Attributes:
        busy: The number of unfinished calls and `paused` blocks. While it is 0, the loop may use the worker's objects.
    """

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self.busy = 0
        self._pause: threading.Event | None = None
        """The end of a `paused` block that the thread does not know of, because no call has followed."""
        threading.Thread(target=self._run, name=name, daemon=True).start()

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Wait for the calls submitted so far, and hold back later ones, so that the block may use their objects."""
        reached = self.submit(lambda: None) if self.busy else None
        self._pause = resume = threading.Event()
        self.busy += 1
        try:
            if reached is not None:
                await asyncio.shield(reached)
            yield
        finally:
            self.busy -= 1
            if self._pause is resume:
                self._pause = None
            resume.set()

    def _put(self, job: Callable[[], object] | None) -> None:
        if self._pause is not None:
            self._jobs.put(self._pause.wait)
            self._pause = None
        self._jobs.put(job)

    def finish(self) -> None:
        """End the thread after the calls submitted so far."""
        self._put(None)

    def submit[T](self, work: Callable[[], T], then: Callable[[], None] = lambda: None) -> "asyncio.Future[T]":
        """Queue `work`, and return a future of the running loop for its result or error.

        `work` runs even if nobody waits for it. Shield the future if the waiting task may be cancelled. `then` runs
        in the loop as soon as the future is done, which is one turn before the future's own callbacks.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()

        def job() -> None:
            try:
                settle = partial(future.set_result, work())
            except BaseException as error:
                settle = partial(_fail, future, error)
            with suppress(RuntimeError):  # the loop is closed, so nobody is waiting
                loop.call_soon_threadsafe(self._settle, settle, then)

        self.busy += 1
        self._put(job)
        return future

    def _settle(self, settle: Callable[[], None], then: Callable[[], None]) -> None:
        self.busy -= 1
        settle()
        then()


def _fail[T](future: "asyncio.Future[T]", error: BaseException) -> None:
    future.set_exception(error)
    future.exception()  # mark it as retrieved: the next call raises it, so asyncio need not log it

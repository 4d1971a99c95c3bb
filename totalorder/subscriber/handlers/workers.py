"""Runs the scheduler's jobs in threads or in tasks.

A worker that finishes a job takes the next one itself, so the polling thread is not involved between two events.
Workers start when there is work for them.
"""

import asyncio
import contextvars
import math
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from typing import Any, NamedTuple

from totalorder.subscriber.handlers.host import Host, Item, run_blocking
from totalorder.subscriber.handlers.scheduler import Job, Keys, Scheduler

Attempt = Callable[[Job[Item], int], Awaitable[float | None]]
_BACK_OFF_S = 0.000_05
_GAP_S = 10.0
_TURN_S = 0.002
"""A task whose handlers never suspend lets other tasks run this often."""


class Status(NamedTuple):
    """The window at one moment. `finished` is what the finished prefix has gained since the previous status."""

    finished: list[Item]
    oldest: Item | None
    events: int
    bytes: int
    ready: int
    is_idle: bool
    """Whether no handler runs, and none can start before the next call of `add` or `update`."""
    retry_at: float


class Workers(ABC):
    """Up to `count` workers of a Subscriber or AsyncSubscriber.

    `attempt` takes a job and the worker's number, and returns the delay before a retry, or None.
    """

    _max_waking = math.inf

    def __init__(self, host: Host, scheduler: Scheduler[Item], attempt: Attempt, count: int) -> None:
        self._host = host
        self._guard = host.guard
        self._source = host.source
        self._attempt = attempt
        self._count = count
        self._journal = host.source.journal

        self.scheduler = scheduler
        self.error: BaseException | None = None
        """The first error. No handler starts after it."""

        self._lock = threading.Lock()
        self._is_held = False
        self._waking = 0
        """The number of workers that were woken or started and have not looked for a job yet."""
        self._gap: tuple[int, float] | None = None
        """After `stop`, the newest job that had started, and the time until which earlier ones may start."""
        self._context = contextvars.copy_context()

    def is_halted(self) -> bool:
        """Return whether `run` is ending."""
        return self.error is not None or self._host.is_stopped or self._guard.failure is not None

    def _may_start(self) -> bool:
        if not self.scheduler.ready or self._is_held or self._source.is_paused:
            return False
        return not self.is_halted() or self._closes_gap()

    def fills_gaps(self) -> bool:
        """Return whether the jobs before the newest started one are still handled after `stop`.

        A consumer group's offsets cannot record a gap, so its consumers would repeat the events after one.
        """
        return self._source.options.group_id is not None and self.error is None and self._guard.failure is None

    def _closes_gap(self) -> bool:
        """Return whether the next job starts after `stop`, because a later one has started."""
        if not self.fills_gaps():
            return False
        if self._gap is None:
            newest = max((job.index for job in self.scheduler.window if job.attempts), default=0)
            self._gap = newest, self._source.clock() + _GAP_S

        newest, deadline = self._gap
        return self.scheduler.ready[0][0] < newest and self._source.clock() < deadline

    def fail(self, error: BaseException) -> None:
        """Start no more handlers, and make `run` raise this error unless there was an earlier one."""
        if self.error is None:
            self.error = error

    def add(self, entries: Iterable[tuple[Item, Keys, int]]) -> None:
        """Append events, each with its keys and its size in bytes."""
        with self._lock:
            add = self.scheduler.add
            for item, keys, size in entries:
                add(item, keys, size)
            self._recruit()

    def update(self, *, is_held: bool) -> Status:
        """Start the retries that are due, and return the status. With `is_held`, no handler starts for now."""
        with self._lock:
            scheduler = self.scheduler
            self._is_held = is_held
            retry_at = scheduler.resume(self._source.clock())
            window = scheduler.window
            self._recruit()
            is_idle = not scheduler.running and not self._may_start()
            oldest = window[0].item if window else None
            sizes = (len(window), scheduler.bytes, len(scheduler.ready))
            return Status(scheduler.collect(), oldest, *sizes, is_idle, retry_at)

    def _note_error(self, error: BaseException) -> float:
        """Note that an attempt has raised. Return a delay, so that its job stays unfinished."""
        self.fail(error)
        return 0.0

    def _exchange(self, job: Job[Item] | None, wait_s: float | None) -> Job[Item] | None:
        """Give back a worker's job, if it has one, and return its next one."""
        scheduler = self.scheduler
        if job is not None:
            if wait_s is not None:
                scheduler.postpone(job, self._source.clock() + wait_s)
            elif (last := scheduler.finish(job)) is not None:
                self._source.note_finished(last.sequence)
        if not self._may_start():
            return None

        job = scheduler.take() if self._gap is None else scheduler.take(self._gap[0])
        if job.attempts == 1 and self._journal is not None:
            self._journal.note_start(job.item.sequence)
        if scheduler.ready and self._waking < self._max_waking and scheduler.running + self._waking < self._count:
            self._recruit()
        return job

    async def call[T](self, work: Callable[[], T]) -> T:
        """In a worker, have the polling thread call a function, and wait for its result."""
        return await self._host.call(work)

    @abstractmethod
    def _recruit(self) -> None:
        """Wake or start workers for the ready jobs."""

    @abstractmethod
    async def wait(self, timeout_s: float) -> None:
        """Wait until a worker has nothing to do or needs the polling thread."""

    @abstractmethod
    async def close(self) -> None:
        """End the workers. Handlers still run only if `run` was interrupted or cancelled."""


class Threads(Workers):
    """The workers of a Subscriber. They are daemons, so that a second signal can end the process."""

    _max_waking = 4
    """Threads wake each other, this many at a time. Waking all of them is wasted if one can keep up."""

    def __init__(self, host: Host, scheduler: Scheduler[Item], attempt: Attempt, count: int) -> None:
        super().__init__(host, scheduler, attempt, count)
        self._threads: list[threading.Thread] = []
        self._asleep: list[threading.Lock] = []
        self._attention = threading.Event()
        self._calls: deque[tuple[Callable[[], Any], Future[Any]]] = deque()
        self._is_closed = False

    def _recruit(self) -> None:
        while self._waking < min(self._max_waking, len(self.scheduler.ready)) and self._may_start():
            if self._asleep:
                self._asleep.pop().release()
            elif (worker := len(self._threads)) < self._count:
                name = f"totalorder-handler-{worker}"
                arguments = (self._serve, worker)
                thread = threading.Thread(target=self._context.copy().run, args=arguments, name=name, daemon=True)
                try:
                    thread.start()
                except RuntimeError as error:  # the process has reached its limit of threads
                    self.fail(error)
                    return
                self._threads.append(thread)
            else:
                return
            self._waking += 1

    def _serve(self, worker: int) -> None:
        try:
            run_blocking(self._work(worker))
        finally:
            if self._host.store is not None:  # `run` may have ended long ago, and the subscriber may be closed
                self._host.store.release_thread()

    async def _work(self, worker: int) -> None:
        lock = self._lock
        alarm = threading.Lock()
        alarm.acquire()

        job = None
        wait_s = None

        while True:
            # A thread that blocked here would own the lock while it waits for the GIL, and all others would queue up.
            while not lock.acquire(False):
                time.sleep(_BACK_OFF_S)
            try:
                if self._is_closed:
                    return
                self._waking -= job is None
                if (job := self._exchange(job, wait_s)) is None:
                    self._asleep.append(alarm)
            except BaseException as error:  # for example, from the comparison of two keys
                self.fail(error)
                return
            finally:
                lock.release()
            if job is None:
                self._attention.set()
                alarm.acquire()
                continue

            try:
                wait_s = await self._attempt(job, worker)
            except BaseException as error:
                wait_s = self._note_error(error)

    async def call[T](self, work: Callable[[], T]) -> T:
        """See Workers."""
        result = Future[T]()
        with self._lock:
            if self._is_closed:
                raise CancelledError
            self._calls.append((work, result))
        self._attention.set()
        return result.result()

    def update(self, *, is_held: bool) -> Status:
        """See Workers. It first makes the calls that workers are waiting for."""
        self._attention.clear()
        for _ in range(len(self._calls)):
            work, result = self._calls[0]  # it stays there, so that `close` cancels it after an interrupt
            try:
                result.set_result(work())
            except Exception as error:
                result.set_exception(error)
            self._calls.popleft()
        return super().update(is_held=is_held)

    async def wait(self, timeout_s: float) -> None:
        """See Workers."""
        self._attention.wait(timeout_s)

    async def close(self) -> None:
        """See Workers. A thread cannot be interrupted, so a running handler is left to end by itself."""
        with self._lock:
            self._is_closed = True
            while self._asleep:
                self._asleep.pop().release()
        while self._calls:
            self._calls.pop()[1].cancel()
        if not self.scheduler.running:
            for thread in self._threads:
                thread.join()
        else:
            self._source.options.clients.abandon(self._threads)


class Tasks(Workers):
    """The workers of an AsyncSubscriber. A task ends when it finds no job, because starting one is cheap."""

    def __init__(self, host: Host, scheduler: Scheduler[Item], attempt: Attempt, count: int) -> None:
        super().__init__(host, scheduler, attempt, count)
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._free = list(range(self._count))
        self._attention = asyncio.Event()

    def _recruit(self) -> None:
        while self._free and self._waking < len(self.scheduler.ready) and self._may_start():
            worker = self._free.pop()
            self._waking += 1
            # Not create_task: an eager task factory would run handlers in the middle of this call.
            self._tasks[worker] = asyncio.Task(self._work(worker), context=self._context.copy())

    async def _work(self, worker: int) -> None:
        self._waking -= 1
        job = None
        wait_s = None
        yield_at = time.monotonic() + _TURN_S

        try:
            while (job := self._exchange(job, wait_s)) is not None:
                try:
                    wait_s = await self._attempt(job, worker)
                except BaseException as error:
                    wait_s = self._note_error(error)
                if time.monotonic() >= yield_at:
                    await asyncio.sleep(0)
                    yield_at = time.monotonic() + _TURN_S
        except BaseException as error:
            self.fail(error)
        finally:
            del self._tasks[worker]
            self._free.append(worker)
            self._attention.set()

    def update(self, *, is_held: bool) -> Status:
        """See Workers."""
        self._attention.clear()
        return super().update(is_held=is_held)

    async def wait(self, timeout_s: float) -> None:
        """See Workers."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._attention.wait()

    async def close(self) -> None:
        """See Workers. Running handlers are cancelled."""
        self.fail(asyncio.CancelledError())
        if tasks := list(self._tasks.values()):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

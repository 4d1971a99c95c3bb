"""The loop that implements `run` with `concurrency`. It passes events from the feeder to the workers.

Each round reads the workers' status, lets the feeder acknowledge and take events, and adds those to the window. It
waits for Kafka while the window has room, and otherwise for a worker. After a stop or an error it takes no events, but
continues until the running handlers have finished, so that the lease is renewed and their events can be parked.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from totalorder.errors import Fenced
from totalorder.subscriber.event import Event
from totalorder.subscriber.handlers.attempts import Attempts, RunPlan
from totalorder.subscriber.handlers.feeder import Feeder
from totalorder.subscriber.handlers.host import Host, Item
from totalorder.subscriber.handlers.keys import KeyReader
from totalorder.subscriber.handlers.scheduler import Scheduler
from totalorder.subscriber.handlers.workers import Attempt, Status, Tasks, Threads, Workers
from totalorder.subscriber.monitoring.reporter import LOG

_BUSY_S, _IDLE_S = 0.02, 0.1
"""The longest wait of the polling thread while handlers run, and while none does."""
_EMPTY_S = 0.5
"""The same once everything is acknowledged, unless an event loop may need that thread."""
_MIN_READY = 1_000
"""Events are taken only while fewer than this many, or twice the concurrency, are ready to start."""


class ConcurrentLoop:
    """One call of `run`."""

    def __init__(self, host: Host, plan: RunPlan, concurrency: int) -> None:
        self._host = host
        self._journal = host.source.journal
        self._count = _worker_count(host, concurrency)
        self._keys = KeyReader(plan.keys)
        self._feeder = Feeder(host, plan.retry)
        scheduler, attempt = self._new_work(plan)
        self._workers: Workers = (Tasks if host.is_async else Threads)(host, scheduler, attempt, self._count)
        self._has_one_writer = host.store is not None and self._count == 1
        """Whether the worker must pause so that the position can be written."""
        self._step_at = 0.0

    def _new_work(self, plan: RunPlan) -> tuple[Scheduler[Item], Attempt]:
        """Return the scheduler, and the function with which a worker attempts one of its jobs."""
        attempt = Attempts(self._host, plan, self).attempt
        return Scheduler(), lambda job, worker: attempt(job.item, job.attempts, worker)

    async def run(self) -> None:
        """Handle events until the subscriber stops. Ending with an unacknowledged event makes it unusable."""
        leftover = await self._host.leftover()
        with self._host.showing(self):
            try:
                await self._drive(leftover)
                error = self._workers.error or self._host.guard.failure
            except BaseException as interrupt:
                error = interrupt
            try:
                await self._workers.close()
            finally:
                await self._close(error)

    async def _drive(self, leftover: list[Item]) -> None:
        host = self._host
        self._feeder.pending = leftover[-1] if leftover else None
        while (wait_s := await host.call(partial(self._feeder.open, self._count))) is not None:
            if not await host.rest(wait_s):
                return
        self._add(leftover)

        while True:
            is_held = self._has_one_writer and self._feeder.must_save
            status = self._update(is_held=is_held)
            if host.guard.failure is not None or host.closed_error() is not None:
                await self._wind_down(status)
                return

            if self._keys.invalid is not None and not status.events:
                self._workers.fail(self._keys.invalid)
            if self._is_over(status):
                await self._step(status, room=0, timeout_s=0.0, is_held=is_held)
                return
            await self._advance(status, is_held=is_held)

    def _update(self, *, is_held: bool) -> Status:
        status = self._workers.update(is_held=is_held)
        if status.finished and self._journal is not None:
            self._journal.note_prefix(status.finished)
        return status

    def _is_over(self, status: Status) -> bool:
        if self._workers.is_halted():
            return status.is_idle
        return self._feeder.is_exhausted and not status.events

    async def _advance(self, status: Status, *, is_held: bool) -> None:
        """Wait for whatever can change the status: new events, a retry or a worker."""
        room = self._room(status)
        if status.is_idle:
            until_retry_s = max(0.0, status.retry_at - self._host.source.clock())
            longest_s = _EMPTY_S if self._feeder.is_empty and not self._host.is_async else _IDLE_S
            await self._step(status, room, 0.0 if is_held else min(longest_s, until_retry_s), is_held=is_held)
        elif room and not is_held:
            await self._step(status, room, _BUSY_S, is_held=False)
        else:
            if status.finished or time.monotonic() >= self._step_at:
                await self._step(status, room, timeout_s=0.0, is_held=is_held)
            await self._workers.wait(_BUSY_S)

    def _room(self, status: Status) -> int:
        """Return how many events to take now."""
        room = self._feeder.room(status)
        is_ending = self._workers.is_halted() or self._keys.invalid is not None
        has_enough = status.ready >= max(_MIN_READY, 2 * self._count)
        return 0 if is_ending or has_enough else room

    async def _step(self, status: Status, room: int, timeout_s: float, *, is_held: bool) -> None:
        self._step_at = time.monotonic() + _BUSY_S
        may_save = not self._has_one_writer or (is_held and status.is_idle)
        try:
            events = await self._host.call(partial(self._feeder.step, status, room, timeout_s, may_save=may_save))
        except Exception as error:
            self._workers.fail(error)
        else:
            self._add(events)

    def _add(self, events: list[Item]) -> None:
        if not events:
            return
        if self._journal is not None:
            self._journal.open_window(events[0].sequence)
        entries = self._keys.entries(events)
        if len(entries) < len(events):
            self._feeder.pending = events[len(entries)]  # its keys are invalid
        self._workers.add(entries)

    async def _wind_down(self, status: Status) -> None:
        """Wait for the running handlers of a subscriber that is closed or has failed."""
        if status.events and (closed := self._host.closed_error()) is not None:
            self._workers.fail(closed)
        while not self._update(is_held=True).is_idle:
            await self._workers.wait(_BUSY_S)

    async def _close(self, error: BaseException | None) -> None:
        status = self._update(is_held=True)
        if self._journal is not None:
            for job in list(self._workers.scheduler.window):
                if job.is_finished:
                    self._journal.note_finished_early(job.item.sequence)
        try:
            if self._host.closed_error() is None:
                await self._host.call(partial(self._feeder.close, status))
        except Exception:
            if error is None:
                raise
        if error is not None:
            raise error

    # --- the state, in any thread -------------------------------------------------------------------------------------

    def oldest(self) -> Item | None:
        """Return the oldest unfinished event."""
        try:
            return self._workers.scheduler.window[0].item
        except IndexError:
            return None

    def awaited(self) -> str:
        """Describe what a graceful stop waits for."""
        running = self._workers.scheduler.running
        return f"the running handlers ({running}) have finished" if running else ""

    @property
    def has_unacknowledged(self) -> bool:
        """See Window."""
        return not self._feeder.is_empty

    def metrics(self) -> dict[str, Any]:
        """See Window."""
        scheduler = self._workers.scheduler
        return {"running": scheduler.running, "window": len(scheduler.window), "blocked_by": self._feeder.blocked_by}

    # --- Recorder -----------------------------------------------------------------------------------------------------

    async def call[T](self, work: Callable[[], T]) -> T:
        """See Recorder."""
        return await self._workers.call(work)

    async def record(self, connection: Any, event: Item, worker: int) -> None:
        """See Recorder."""
        await self.record_batch(connection, (event,), worker)

    async def record_batch(self, connection: Any, events: Sequence[Item], worker: int) -> None:
        """Mark events in their handlers' transaction."""
        if hasattr(connection, "run_sync"):
            await connection.run_sync(self._mark, events, worker)
        else:
            self._mark(connection, events, worker)

    def record_blocking(self, connection: Any, event: Item, worker: int) -> None:
        """See Recorder. Safe in any thread."""
        self._mark(connection, (event,), worker)

    def _mark(self, connection: Any, events: Sequence[Item], worker: int) -> None:
        marks = self._host.source.marks
        assert marks is not None, "only a store records events"
        try:
            marks.write_all(connection, events, worker)
        except Fenced as error:
            self._host.guard.failure = error
            raise

    def note_parking(self, event: Event) -> None:
        """See Recorder."""
        self._feeder.note_parking(event)


def _worker_count(host: Host, concurrency: int) -> int:
    if host.store is not None:
        limit, why = host.store.max_transactions(is_async=host.is_async)
        if limit is not None and limit < concurrency:
            LOG.warning("concurrency = %d is reduced to %d: %s", concurrency, limit, why)
            return limit
    return concurrency

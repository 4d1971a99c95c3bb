"""The loop that implements `run` with `concurrency`. It passes events from the feeder to the workers."""

import inspect
import time
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

from totalorder.errors import Fenced, SettingsError
from totalorder.subscriber.api.failure_policy import FailurePolicy
from totalorder.subscriber.api.handler_loop import HandlerLoop
from totalorder.subscriber.event import Event, describe_error, event_label
from totalorder.subscriber.handlers.attempts import Attempts
from totalorder.subscriber.handlers.feeder import WINDOW_EVENTS, Feeder
from totalorder.subscriber.handlers.scheduler import Keys
from totalorder.subscriber.handlers.signals import ended_by_signals
from totalorder.subscriber.handlers.workers import Item, Status, Tasks, Threads, Workers
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.validation import check_count

KeysOf = Callable[[Any], Iterable[Hashable] | None]
_BUSY_S, _IDLE_S = 0.02, 0.1
"""The longest wait of the polling thread while handlers run, and while none does."""
_MIN_READY = 1_000
"""Events are taken only while fewer than this many, or twice the concurrency, are ready to start."""
_ONE_KEY = (str, bytes, bytearray, memoryview)


def loop_of(
    subscriber: Any,
    handler: Callable[..., object],
    plan: FailurePolicy,
    concurrency: int | None,
    keys: KeysOf | None,
    *,
    is_async: bool,
) -> "HandlerLoop | ConcurrentLoop":
    """Validate the arguments of `run`, and return its loop."""
    if concurrency is None:
        if keys is not None:
            raise SettingsError("keys= needs concurrency=", remedy="Pass the number of handlers that may run at once")
        return HandlerLoop(subscriber, handler, plan, is_async=is_async)
    check_count("concurrency", concurrency)
    if concurrency > WINDOW_EVENTS:
        raise SettingsError(f"concurrency = {concurrency} must be at most {WINDOW_EVENTS}, the size of the window")
    if keys is not None and (not callable(keys) or inspect.iscoroutinefunction(keys)):
        raise SettingsError(
            f"keys = {keys!r:.100} is not a plain function",
            remedy="Pass a function from an event to its keys, such as lambda event: [event.key]",
        )
    return ConcurrentLoop(subscriber, handler, plan, concurrency, keys, is_async=is_async)


class ConcurrentLoop(Attempts):
    """One call of `run`."""

    def __init__(
        self,
        subscriber: Any,
        handler: Callable[..., object],
        plan: FailurePolicy,
        concurrency: int,
        keys: KeysOf | None,
        *,
        is_async: bool,
    ) -> None:
        super().__init__(subscriber, handler, plan, is_async=is_async)
        self._keys, self._count = keys, concurrency
        if self._store is not None:
            limit, why = self._store._max_transactions(is_async=is_async)
            if limit is not None and limit < concurrency:
                LOG.warning("concurrency = %d is reduced to %d: %s", concurrency, limit, why)
                self._count = limit
        self._feeder = Feeder(self._owned, plan.retry)
        self._workers: Workers = (Tasks if is_async else Threads)(subscriber, self._owned, self._attempt, self._count)
        self._invalid: SettingsError | None = None
        """The error for the first event with invalid keys. It is raised when all earlier events are finished."""

    async def run(self, *, signals: bool) -> None:
        """Handle events until the subscriber stops. Ending with an unacknowledged event makes it unusable."""
        subscriber, workers, kept = self._subscriber, self._workers, list[Item]()
        await self._prepare()
        while self._is_async and (subscriber._kept or subscriber._slice) and (batch := await subscriber.poll_batch()):
            kept += batch  # a cancelled poll has left these
        ending = ended_by_signals(subscriber.stop, self._awaited, is_async=self._is_async) if signals else nullcontext()
        with self._only_caller(), ending:
            try:
                self._feeder.pending = kept[-1] if kept else None
                await self._poll(partial(self._feeder.open, self._count))
                await self._drive(kept)
                error = workers.error or self._owned._guard.failure
            except BaseException as interrupt:
                error = interrupt
            try:
                await workers.close()
            finally:
                await self._close(workers.update(is_held=True), error)

    @contextmanager
    def _only_caller(self) -> Iterator[None]:
        """Refuse calls from other threads, or polls from other tasks, and add the window to the metrics."""
        owned = self._owned
        with self._subscriber._polling() if self._is_async else owned._guard.owned():
            owned._window_metrics = self._metrics
            try:
                yield
            finally:
                owned._window_metrics = dict

    async def _close(self, status: Status, error: BaseException | None) -> None:
        try:
            if not self._subscriber._closed:
                await self._poll(partial(self._feeder.close, status))
        except Exception:
            if error is None:
                raise
        if error is not None:
            raise error

    async def _poll(self, work: Callable[[], Any]) -> Any:
        return await super()._do(work)

    async def _drive(self, events: list[Item]) -> None:
        workers, feeder, source = self._workers, self._feeder, self._owned._source
        # With one transaction at a time, the workers pause so that the position can be written.
        is_exclusive, step_at = self._store is not None and self._count == 1, 0.0
        while True:
            if events and self._invalid is None:
                workers.add(self._entries(events))
            is_held, events = is_exclusive and feeder.must_save, []
            status = workers.update(is_held=is_held)
            if self._subscriber._closed or self._owned._guard.failure is not None:
                if self._subscriber._closed and status.events:
                    workers.fail(self._owned._after_close(self._subscriber._kind))
                if status.is_idle:
                    return
                await workers.wait(_BUSY_S)
                continue
            if self._invalid is not None and not status.events:
                workers.fail(self._invalid)
            is_over = (workers.is_halted() and status.is_idle) or (feeder.is_exhausted and not status.events)
            room = feeder.room(status)
            if workers.is_halted() or self._invalid is not None or status.ready >= max(_MIN_READY, 2 * self._count):
                room = 0
            if is_over or is_held:
                timeout_s = 0.0
            elif status.is_idle:
                timeout_s = max(0.0, min(_IDLE_S, status.retry_at - source.clock()))
            else:
                timeout_s = _BUSY_S if room else 0.0
            if room or status.is_idle or status.finished or time.monotonic() >= step_at:
                may_save, step_at = not is_exclusive or (is_held and status.is_idle), time.monotonic() + _BUSY_S
                try:
                    events = await self._poll(partial(feeder.step, status, room, timeout_s, may_save=may_save))
                except Exception as error:
                    workers.fail(error)
            if is_over:
                return
            if not (events or timeout_s or status.is_idle):
                await workers.wait(_BUSY_S)

    def _entries(self, events: list[Item]) -> list[tuple[Item, Keys, int]]:
        """Return the events with their keys and sizes, up to the first one whose keys are invalid."""
        entries: list[tuple[Item, Keys, int]] = []
        for event in events:
            if not isinstance(event, Event):
                entries.append((event, None, 0))
                continue
            key, size = event.key, len(event.value or b"") + len(event.key or b"")
            for name, value in event.headers:
                size += len(name) + len(value or b"")
            if self._keys is None:
                entries.append((event, None if key is None else (key,), size))
            elif (keys := self._keys_of(self._keys, event)) is None and self._invalid is not None:
                self._feeder.pending = event
                break
            else:
                entries.append((event, keys, size))
        return entries

    def _keys_of(self, keys: KeysOf, event: Event) -> Keys:
        try:
            if (found := keys(event)) is None:
                return None
            is_collection = type(found) is list or (isinstance(found, Iterable) and not isinstance(found, _ONE_KEY))
            listed = tuple(found) if is_collection else ()
        except Exception as error:
            LOG.error("keys failed on %s: %s; the event runs alone", event_label(event), describe_error(error))
            return None
        try:
            hash(listed)
            if is_collection:
                return listed
            problem = "is not a collection of keys"
        except TypeError as error:
            problem = f"has a key that cannot be hashed ({error})"
        self._invalid = SettingsError(
            f"Invalid keys for {event_label(event)}: {found!r:.100} {problem}",
            remedy="Return a list of hashable keys, such as [account], or None to run the event alone. The event is "
            "not acknowledged, and the next Subscriber with this id starts with it",
        )
        return None

    def _awaited(self) -> str:
        running = self._workers.scheduler.running
        return f"the running handlers ({running}) have finished" if running else ""

    def _metrics(self) -> dict[str, Any]:
        scheduler = self._workers.scheduler
        return {"running": scheduler.running, "window": len(scheduler.window), "blocked_by": self._feeder.blocked_by}

    # --- Attempts, in a worker ----------------------------------------------------------------------------------------

    async def _do(self, work: Callable[[], Any]) -> Any:
        if isinstance(self._workers, Threads) and self._owned._guard.is_elsewhere:
            return self._workers.call(work)
        return await self._poll(work)

    async def _before_parking(self, event: Item) -> None:
        await self._do(partial(self._feeder.note_parking, event))

    async def _record(self, event: Item, connection: Any, worker: int) -> None:
        write = partial(
            self._owned._source.marks.write, event=event, worker=worker, may_exist=event.sequence in self._uncertain
        )
        try:
            await connection.run_sync(write) if hasattr(connection, "run_sync") else write(connection)
        except Fenced as error:
            self._owned._guard.failure = error
            raise

"""The loop that implements `run` without `concurrency`: one event at a time, in the polling thread or task."""

import asyncio
import inspect
import sys
from collections.abc import Callable
from types import CoroutineType
from typing import Any

from totalorder.subscriber.event import Event, event_label
from totalorder.subscriber.handlers.attempts import Attempts, RunPlan, _Failure
from totalorder.subscriber.handlers.host import Host, Item
from totalorder.subscriber.monitoring.tracing import TRACING_MODULE


class SequentialLoop:
    """One call of `run`."""

    def __init__(self, host: Host, plan: RunPlan) -> None:
        self._host = host
        self._attempts = Attempts(host, plan, self)
        self._handler = plan.handler
        self._advance = host.advancer()
        self._current: Item | None = None

    async def run(self) -> None:
        """Handle events until the subscriber stops. Ending with an unacknowledged event makes it unusable."""
        host = self._host
        try:
            while event := host.take_at_once() or (await host.next_event() if host.is_async else host.next_event()):
                self._current = event
                is_plain = host.store is None and TRACING_MODULE not in sys.modules
                if not await (self._handle_ready(event) if is_plain else self._finish(event)):
                    return
        finally:
            if self._current is not None:
                host.leave(self._current)

    async def _finish(self, event: Item, failed: _Failure | None = None) -> bool:
        """Attempt the event until it is handled or parked. Returns False if the subscriber stops before that."""
        host = self._host
        attempt = 1
        while (wait_s := await self._attempts.attempt(event, attempt, failed=failed)) is not None:
            if not await host.rest(wait_s):
                return False
            attempt += 1
            failed = None

        if host.store is None:
            if not host.acknowledge_at_once(event):
                await host.acknowledge(event)
        elif host.source.journal is not None:
            host.source.journal.handled = event.sequence
        self._current = None
        return True

    async def _handle_ready(self, event: Item | None) -> bool:
        """Likewise handle this event and those that are ready after it, if a first attempt is only the call."""
        host = self._host
        handler = self._handler
        is_async = self._host.is_async
        advance = self._advance
        while event is not None:
            try:
                given = handler(event)
                if is_awaited := is_async and (type(given) is CoroutineType or inspect.isawaitable(given)):
                    given = await given
            except (Exception, asyncio.CancelledError) as error:
                failed = self._attempts.failure_of(error)
                break

            if given is not None or is_awaited is not is_async:
                self._attempts.check_result(given, is_awaited=is_awaited)
            if (following := advance()) is None:
                if not host.acknowledge_at_once(event):
                    await host.acknowledge(event)
                self._current = None  # the next call may raise
                following = host.take_at_once()
            self._current = event = following
        return event is None or await self._finish(event, failed)

    def oldest(self) -> Item | None:
        """Return the unfinished event. Safe in any thread."""
        return self._current

    def awaited(self) -> str:
        """Describe what a graceful stop waits for."""
        return "" if self._current is None else f"{event_label(self._current)} is handled and acknowledged"

    # --- Recorder -----------------------------------------------------------------------------------------------------

    async def call[T](self, work: Callable[[], T]) -> T:
        """See Recorder."""
        return await self._host.call(work)

    async def record(self, connection: Any, event: Item, worker: int) -> None:  # noqa: ARG002
        """See Recorder."""
        acknowledging = self._host.acknowledge(event, connection)
        if self._host.is_async:
            await acknowledging

    def record_blocking(self, connection: Any, event: Item, worker: int) -> None:  # noqa: ARG002
        """See Recorder."""
        self._host.write_position(connection, event)

    def note_parking(self, event: Event) -> None:
        """See Recorder. A later process starts with this event, so it needs no note."""

"""The loop that implements `run` without `concurrency`: one event at a time, in the polling thread or task."""

from collections.abc import Callable
from typing import Any, TypeVar

from totalorder.subscriber.event import Event, event_label
from totalorder.subscriber.handlers.attempts import Attempts
from totalorder.subscriber.handlers.host import Host, Item
from totalorder.subscriber.handlers.policy import FailurePolicy

T = TypeVar("T")


class SequentialLoop:
    """One call of `run`."""

    def __init__(self, host: Host, handler: Callable[..., object], plan: FailurePolicy) -> None:
        self._host, self._attempts = host, Attempts(host, handler, plan, self)
        self._current: Item | None = None

    async def run(self) -> None:
        """Handle events until the subscriber stops. Ending with an unacknowledged event makes it unusable."""
        host = self._host
        try:
            while event := host.take_at_once() or (await host.next_event() if host.is_async else host.next_event()):
                self._current = event
                attempt = 1
                while (wait_s := await self._attempts.attempt(event, attempt)) is not None:
                    if not await host.rest(wait_s):
                        return
                    attempt += 1

                if host.store is None:
                    if not host.acknowledge_at_once(event):
                        await host.acknowledge(event)
                elif host.source.journal is not None:
                    host.source.journal.handled = event.sequence
                self._current = None
        finally:
            if self._current is not None:
                host.leave(self._current)

    def oldest(self) -> Item | None:
        """Return the unfinished event. Safe in any thread."""
        return self._current

    def awaited(self) -> str:
        """Describe what a graceful stop waits for."""
        return "" if self._current is None else f"{event_label(self._current)} is handled and acknowledged"

    # --- Recorder -----------------------------------------------------------------------------------------------------

    async def call(self, work: Callable[[], T]) -> T:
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

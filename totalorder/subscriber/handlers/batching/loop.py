"""The loop that implements `run` with `batch_size` and without `concurrency`.

It takes the events that are waiting, and commits them in order, in as few transactions as the limits allow. The
position is written once for each transaction.
"""

from collections.abc import Sequence
from typing import Any

from totalorder.subscriber.event import event_label
from totalorder.subscriber.handlers.attempts import RunPlan
from totalorder.subscriber.handlers.batching.attempts import MAX_S, BatchAttempts
from totalorder.subscriber.handlers.host import Host, Item
from totalorder.subscriber.handlers.sequential_loop import SequentialLoop

_PAUSED_S = 0.05
_BATCHES_AT_ONCE, _EVENTS_AT_ONCE = 5, 1_000
"""Taking events costs as much as several statements, so small batches that are already waiting are taken together."""


class BatchLoop(SequentialLoop):
    """One call of `run`."""

    def __init__(self, host: Host, plan: RunPlan, batch_size: int) -> None:
        self._host = host
        self._source = host.source
        self._journal = host.source.journal
        self._attempts = self._batches = BatchAttempts(host, plan, self)
        self._batch_size = batch_size
        self._current: Item | None = None
        """The oldest event that was taken and is not finished."""

    async def run(self) -> None:
        """Handle events until the subscriber stops. Ending with an unacknowledged event makes it unusable."""
        host = self._host
        size = self._batch_size
        at_once = size * max(1, min(_BATCHES_AT_ONCE, _EVENTS_AT_ONCE // size))
        try:
            while (events := await host.next_events(at_once)) is not None:
                if events and not await self._handle(events):
                    return
        finally:
            if self._current is not None:
                host.leave(self._current)
            elif self._journal is not None:
                self._journal.close_window()

    async def _handle(self, waiting: list[Item]) -> bool:
        """Handle events that were taken together. Returns False if the subscriber has stopped before the last."""
        host = self._host
        clock = self._source.clock
        self._current = waiting[0]
        rest_at = clock() + MAX_S
        if self._journal is not None:
            self._journal.open_window(waiting[0].sequence)

        while waiting:
            if host.is_stopped or host.closed_error() is not None:
                return False
            if self._source.is_paused or clock() >= rest_at:
                await host.keep_alive(_PAUSED_S if self._source.is_paused else 0.0)
                rest_at = clock() + MAX_S
                if self.is_interrupted():
                    continue

            if (count := await self._commit_some(waiting[: self._batch_size])) is None:
                return False
            if count:
                self._note_finished(waiting[:count])
                del waiting[:count]
                self._current = waiting[0] if waiting else None
        return True

    async def _commit_some(self, waiting: list[Item]) -> int | None:
        """Return how many of the first events were finished, or None if the subscriber stopped before a retry."""
        if len(waiting) > 1 and not any(map(self._batches.needs_own_transaction, waiting[:2])):
            return (await self._batches.attempt_batch(waiting)).events

        event = waiting[0]
        attempt = 1
        if self._journal is not None:
            self._journal.note_start(event.sequence)
        while (wait_s := await self._attempts.attempt(event, attempt)) is not None:
            if not await self._host.rest(wait_s):
                return None
            attempt += 1
        return 1

    def _note_finished(self, events: list[Item]) -> None:
        if self._journal is not None:
            self._journal.note_prefix(events)
        self._source.note_finished(events[-1].sequence)

    def oldest(self) -> Item | None:
        """See SequentialLoop. Within a batch, the earlier events only wait for the one whose handler runs."""
        return self._batches.holding_up(super().oldest())

    def awaited(self) -> str:
        """Describe what a graceful stop waits for."""
        return "" if self._current is None else f"the batch that starts with {event_label(self._current)} has ended"

    # --- BatchRecorder ------------------------------------------------------------------------------------------------

    async def record_batch(self, connection: Any, events: Sequence[Item], worker: int) -> None:
        """See BatchRecorder."""
        await self.record(connection, events[-1], worker)

    def is_interrupted(self) -> bool:
        """See BatchRecorder."""
        return self._host.is_stopped or self._source.is_paused

"""`AsyncReader`: a Reader for asyncio."""

from contextlib import suppress
from typing import Any, NamedTuple

from totalorder.errors import Error
from totalorder.subscriber.api.async_stream import AsyncStream, with_arguments_of
from totalorder.subscriber.api.reader import Reader
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Handed
from totalorder.subscriber.live_position import LivePosition, confirmed_of
from totalorder.subscriber.position import Position
from totalorder.subscriber.validation import check_count, check_timeout


class _Reached(NamedTuple):
    position: Position
    frontier: Position
    live_frontier: LivePosition | None


class AsyncReader(AsyncStream[Reader[Handed], Handed]):
    """A Reader for asyncio, with the same arguments, order and errors.

        async with AsyncReader(["orders", "payments"], domain="shop", until="now") as reader:
            async for event in reader:
                await handle(event)

    Like an AsyncSubscriber, it works in a dedicated thread, never blocks the event loop, and lets one task wait for
    events at a time. If a poll is cancelled, the next poll returns its events, and no position or frontier
    passes them before that.

    Args:
        *arguments: As for Reader.
        **settings: As for Reader. `start` validates them.
    """

    _kind = "AsyncReader"
    _returned: _Reached
    """What the application has reached. It applies while the Reader may be ahead of the application."""

    @with_arguments_of(Reader)
    def __init__(self, *arguments: Any, **settings: Any) -> None:
        super().__init__(Reader, arguments, settings)

    async def poll_batch(
        self, max_events: int = 1_000, timeout_s: float = 0.0, *, progress: bool = False
    ) -> EventBatch[Handed]:
        """Return the next events as soon as there is one. See `Reader.poll_batch`."""
        check_count("max_events", max_events)
        check_timeout(timeout_s)
        before = self._reached if progress else None
        return await self._take(max_events, timeout_s, (lambda: self._reached != before) if progress else None)

    def _before_slice(self) -> None:
        self._returned = self._reached

    def _note_split(self, returned: EventBatch[Handed]) -> None:
        with suppress(Error):  # without a position of their own, the events are repeated from the earlier one
            last = returned.position
            before = self._returned
            stamped = confirmed_of(last)
            live = last if isinstance(last, LivePosition) else before.live_frontier
            self._returned = _Reached(max(before.position, stamped), max(before.frontier, stamped), live)

    @property
    def _reached(self) -> _Reached:
        if self._kept or self._slice is not None:
            return self._returned
        reader = self._started
        return _Reached(reader.position, reader.frontier, reader.live_frontier)

    @property
    def position(self) -> Position:
        """The position after the last event that was returned. See `Reader.position`."""
        return self._reached.position

    @property
    def frontier(self) -> Position:
        """The position through which every event has been returned. See `Reader.frontier`."""
        return self._reached.frontier

    @property
    def live_frontier(self) -> LivePosition | None:
        """Like `frontier`, but it follows live delivery. See `Reader.live_frontier`."""
        return self._reached.live_frontier

    @property
    def compacted(self) -> int:
        """See `Reader.compacted`."""
        return self._started.compacted

    @property
    def silent_s(self) -> float:
        """See `Reader.silent_s`."""
        return self._started.silent_s

    def stop(self) -> None:
        """End `async for` after the current event. Safe to call from a signal handler or another thread."""
        self._stopped = True

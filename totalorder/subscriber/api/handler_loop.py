"""The loop that implements `run` without `concurrency`: one event at a time, in the polling thread or task."""

from contextlib import nullcontext
from typing import Any

from totalorder.subscriber.event import Event, Lost, event_label
from totalorder.subscriber.handlers.attempts import Attempts
from totalorder.subscriber.handlers.signals import ended_by_signals


class HandlerLoop(Attempts):
    """One call of `run`."""

    async def run(self, *, signals: bool) -> None:
        """Handle events until the subscriber stops. Ending with an unacknowledged event makes it unusable."""
        subscriber, current = self._subscriber, list[Event | Lost]()
        await self._prepare()

        def awaited() -> str:
            return "".join(f"{event_label(event)} is handled and acknowledged" for event in current)

        with ended_by_signals(subscriber.stop, awaited, is_async=self._is_async) if signals else nullcontext():
            try:
                while event := await anext(subscriber, None) if self._is_async else next(subscriber, None):
                    current.append(event)
                    attempt = 1
                    while (wait_s := await self._attempt(event, attempt)) is not None:
                        await self._result(subscriber._rest(wait_s))
                        if subscriber.stopped:
                            return
                        attempt += 1
                    if self._store is None:
                        await self._result(subscriber.ack(event))
                    current.clear()
            finally:
                for event in current:
                    self._owned._leave(event)

    async def _record(self, event: Event | Lost, connection: Any, worker: int) -> None:  # noqa: ARG002
        await self._result(self._subscriber.ack(event, within=connection))

"""Runs a handler on some events under one schedule, with a new database and a new MemoryDomain."""

import inspect
import tempfile
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from totalorder.errors import SettingsError
from totalorder.subscriber import AsyncSubscriber, Subscriber
from totalorder.subscriber.event import Event
from totalorder.subscriber.handlers.host import Item
from totalorder.subscriber.handlers.keys import KeyReader, KeysOf
from totalorder.subscriber.handlers.policy import Retry
from totalorder.subscriber.handlers.run import check_handler_kind
from totalorder.subscriber.positions.sqlite import SqlitePositions
from totalorder.subscriber.positions.store import PositionStore
from totalorder.subscriber.unstarted import is_async_def
from totalorder.testing.clock import shiftable, shifted
from totalorder.testing.databases import reversing_results, skip_an_id
from totalorder.testing.domain import MemoryDomain
from totalorder.testing.schedules import Schedule

_DEAD_LETTERS = "check.parked"
ONE_AT_A_TIME = threading.RLock()
"""Held during a run, because it replaces functions of the whole process."""


class Outcome(NamedTuple):
    """What a replica ends with. `parked` and `order` have the indexes of events."""

    state: object
    parked: list[int]
    order: list[int]
    first_error: str | None
    """The error of the first parked event. For a Service, a reason if it has rejected every event."""
    is_in_file: bool
    """Whether the store has used the path that it was given."""

    def agrees_with(self, other: "Outcome") -> bool:
        """Return whether two replicas have the same state and parked events."""
        return (self.state, self.parked) == (other.state, other.parked)


@dataclass(frozen=True, kw_only=True)
class Handling:
    """The arguments of `check_handler` for a handler of `run`."""

    handler: Callable[[Any, Any], Any]
    events: Sequence[Event]
    store: Callable[[Path], PositionStore]
    state: Callable[[Path], object]
    keys: KeysOf | None
    deserializer: Callable[[Event], Any] | None
    retry: Retry | None
    parks: bool

    def run(self, indexes: Sequence[int], schedule: Schedule) -> Outcome:
        """Handle the events with these indexes. Raises what `run` raises."""
        with tempfile.TemporaryDirectory(prefix="totalorder-check-") as folder, MemoryDomain() as domain:
            path = Path(folder, "service.db")
            with ONE_AT_A_TIME, ExitStack() as patches:
                if schedule.clock is not None:
                    patches.enter_context(shiftable())
                if schedule.reverses_results:
                    patches.enter_context(reversing_results(path))
                store = self.store(path)
                # SqlitePositions stands in for no other database, and SQLite reuses the id of a rolled-back row.
                if schedule.skips_ids and path.exists() and not isinstance(store, SqlitePositions):
                    skip_an_id(path)
                replica = _Replica(self, domain, store, indexes, schedule)
                replica.serve()

            first_error = next((one.about.error for one in domain.parked(_DEAD_LETTERS)), None)
            is_in_file = path.exists()
            return Outcome(self.state(path), replica.parked(), replica.order, first_error, is_in_file)


class _Replica:
    """It gets the events in order, and gives the handler the one that the schedule commits in each one's place."""

    def __init__(
        self, service: Handling, domain: MemoryDomain, store: PositionStore, indexes: Sequence[int], schedule: Schedule
    ) -> None:
        self._service, self._domain, self._store = service, domain, store
        self._batch_size, self._crashes = schedule.batch_size, set(schedule.crashes)
        self._clock = schedule.clock
        self._has_crashed = False
        self._topics = sorted({event.topic for event in service.events})
        self._indexes: dict[tuple[str, int], int] = {}
        """The index of the event at each topic and offset."""

        domain.create_dead_letter_topic(_DEAD_LETTERS)
        for index in indexes:
            event = service.events[index]
            fields: dict[str, Any] = {"key": event.key, "headers": event.headers, "timestamp_ms": event.timestamp_ms}
            self._indexes[event.topic, domain.publish(event.topic, event.value, **fields)] = index

        self._events: dict[int, Item] = {}
        self.order = list(indexes) if schedule.ranks is None else self._reordered(indexes, schedule)
        self._substitutes = dict(zip(indexes, self.order, strict=True))

    def _settings(self, name: str) -> dict[str, Any]:
        where = {"domain": self._domain.domain, "bootstrap_servers": self._domain.bootstrap_servers}
        return where | {"id": name, "live": True, "initial": "earliest", "deserializer": self._service.deserializer}

    def _reordered(self, indexes: Sequence[int], schedule: Schedule) -> list[int]:
        with Subscriber(self._topics, **self._settings("keys")) as subscriber:
            self._events = dict(zip(indexes, subscriber, strict=False))

        reader = KeyReader(self._service.keys)
        entries = reader.entries(list(self._events.values()))
        if reader.invalid is not None:
            raise reader.invalid
        return schedule.order(indexes, [keys for _, keys, _ in entries])

    def serve(self) -> None:
        """Start the service again after each crash, until it has handled every event."""
        is_async = is_async_def(self._service.handler)
        check_handler_kind(self._service.handler, is_async=is_async)
        while True:
            self._has_crashed = False
            self._domain.run_until_idle(self._main_async if is_async else self._main)
            if not self._has_crashed:
                return

    def parked(self) -> list[int]:
        """Return the indexes of the parked events."""
        places = ((one.about.topic, one.about.offset) for one in self._domain.parked(_DEAD_LETTERS))
        return sorted(self._substitutes[self._indexes[place]] for place in places)

    def _run_options(self) -> dict[str, Any]:
        park = _DEAD_LETTERS if self._service.parks else None
        return {"retry": self._service.retry, "park": park, "batch_size": self._batch_size, "signals": False}

    def _main(self) -> None:
        def handle(event: Event, connection: Any) -> object:
            index, chosen = self._substitute(event)
            with shifted(self._clock, self._service.events[index].timestamp_ms):
                result = self._service.handler(chosen, connection)
            self._crash_after(index)
            return result

        with Subscriber(self._topics, positions=self._store, **self._settings("check")) as subscriber:
            subscriber.run(handle, **self._run_options())

    async def _main_async(self) -> None:
        async def handle(event: Event, connection: Any) -> object:
            index, chosen = self._substitute(event)
            with shifted(self._clock, self._service.events[index].timestamp_ms):
                result = self._service.handler(chosen, connection)
                if not inspect.isawaitable(result):
                    raise SettingsError(
                        "the handler did not return an awaitable", remedy="Make its decorators return their result"
                    )
                result = await result
            self._crash_after(index)
            return result

        async with AsyncSubscriber(self._topics, positions=self._store, **self._settings("check")) as subscriber:
            await subscriber.run(handle, **self._run_options())

    def _substitute(self, event: Event) -> tuple[int, Item]:
        own = self._indexes[event.topic, event.offset]
        index = self._substitutes[own]
        return index, event if index == own else self._events[index]

    def _crash_after(self, index: int) -> None:
        if index in self._crashes:
            self._crashes.remove(index)
            self._has_crashed = True
            self._domain.crash()

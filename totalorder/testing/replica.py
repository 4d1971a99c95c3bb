"""Runs a handler on some events under one schedule, with a new database and a new MemoryDomain."""

import inspect
import sqlite3
import tempfile
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from totalorder.subscriber import AsyncSubscriber, Subscriber
from totalorder.subscriber.event import Event
from totalorder.subscriber.handlers.host import Item
from totalorder.subscriber.handlers.keys import KeyReader, KeysOf
from totalorder.subscriber.handlers.policy import Retry
from totalorder.subscriber.positions.store import PositionStore
from totalorder.testing.domain import MemoryDomain
from totalorder.testing.schedules import Schedule

_DEAD_LETTERS = "check.parked"
_TABLES = """
SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT GLOB 'totalorder_*' AND name NOT GLOB 'sqlite_*'
"""


def sqlite_rows(path: Path) -> list[tuple[Any, ...]]:
    """Return the rows of the application's tables, each with the name of its table first."""
    with closing(sqlite3.connect(path)) as connection:
        rows = [
            (table, *row)
            for (table,) in connection.execute(_TABLES).fetchall()
            for row in connection.execute('SELECT * FROM "{}"'.format(table.replace('"', '""')))  # noqa: S608
        ]
    return sorted(rows, key=repr)


class Outcome(NamedTuple):
    """What a replica ends with. `parked` and `order` have the indexes of events."""

    state: object
    parked: list[int]
    order: list[int]


@dataclass(frozen=True, kw_only=True)
class Service:
    """The arguments of `check_handler`."""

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
            replica = _Replica(self, domain, self.store(path), indexes, schedule)
            replica.serve()
            return Outcome(self.state(path), replica.parked(), replica.order)


class _Replica:
    """It gets the events in order, and gives the handler the one that the schedule commits in each one's place."""

    def __init__(
        self, service: Service, domain: MemoryDomain, store: PositionStore, indexes: Sequence[int], schedule: Schedule
    ) -> None:
        self._service, self._domain, self._store = service, domain, store
        self._batch_size, self._crashes = schedule.batch_size, set(schedule.crashes)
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
        is_async = inspect.iscoroutinefunction(self._service.handler)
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
            result = self._service.handler(chosen, connection)
            self._crash_after(index)
            return result

        with Subscriber(self._topics, positions=self._store, **self._settings("check")) as subscriber:
            subscriber.run(handle, **self._run_options())

    async def _main_async(self) -> None:
        async def handle(event: Event, connection: Any) -> None:
            index, chosen = self._substitute(event)
            await self._service.handler(chosen, connection)
            self._crash_after(index)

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

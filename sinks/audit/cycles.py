"""Finds cycles in subscribers' delivery orders. This is the part of common-order.sql that SQL cannot express."""

import sqlite3
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from itertools import pairwise
from typing import Any, NamedTuple

IN_MEMORY = 100_000
"""The most deliveries that a search keeps in memory. Beyond that it keeps them in a temporary file."""


class CycleLink(NamedTuple):
    """One link of a cycle: `subscriber` received `earlier` before `later`."""

    subscriber: str
    earlier: str
    later: str


def find_circle(received: Mapping[str, Sequence[str]]) -> list[CycleLink]:
    """Returns a cycle in the subscribers' delivery orders, or an empty list if one order fits them all.

    `received` holds each subscriber's events without duplicates. The running time is linear in their number.
    """
    start = _on_a_cycle(received)
    return [] if start is None else _shortest(received, start)


def _on_a_cycle(received: Mapping[str, Sequence[str]]) -> str | None:
    """Returns an event on a cycle. It removes events without predecessors, then walks backwards through the rest."""
    followers: dict[str, list[str]] = {}
    waits_for: Counter[str] = Counter()
    for events in received.values():
        for earlier, later in pairwise(events):
            followers.setdefault(earlier, []).append(later)
            waits_for[later] += 1
    free = [event for event in followers if not waits_for[event]]
    while free:
        for later in followers.get(free.pop(), ()):
            waits_for[later] -= 1
            if not waits_for[later]:
                free.append(later)
    left = +waits_for
    before = {later: earlier for earlier in left for later in followers.get(earlier, ()) if later in left}
    event = next(iter(left), None)
    seen: set[str] = set()
    while event is not None and event not in seen:
        seen.add(event)
        event = before[event]
    return event


def _shortest(received: Mapping[str, Sequence[str]], start: str) -> list[CycleLink]:
    """Returns the cycle through `start` with the fewest links. A link joins any two events of one subscriber."""
    indexes: dict[str, list[tuple[str, int]]] = {}
    for subscriber, events in received.items():
        for index, event in enumerate(events):
            indexes.setdefault(event, []).append((subscriber, index))
    reached_from = {subscriber: len(events) for subscriber, events in received.items()}
    links: dict[str, CycleLink] = {}
    queue = deque([start])
    while start not in links:
        earlier = queue.popleft()
        for subscriber, index in indexes[earlier]:
            for later in received[subscriber][index + 1 : reached_from[subscriber]]:
                if later not in links:
                    links[later] = CycleLink(subscriber, earlier, later)
                    queue.append(later)
            reached_from[subscriber] = min(reached_from[subscriber], index + 1)
    circle = [links[start]]
    while circle[0].earlier != start:
        circle.insert(0, links[circle[0].earlier])
    if circle[0].subscriber == circle[-1].subscriber:  # `start` lies inside a single link, so join its two halves
        last = circle.pop()
        circle[0] = CycleLink(last.subscriber, last.earlier, circle[0].later)
    return circle


def _stuck_at(store: sqlite3.Connection) -> list[CycleLink]:
    """Finds a cycle among the deliveries in `store`, with one delivery of each subscriber in memory.

    It merges the subscribers' orders: an event is removed once it is the next one for all its recipients. If deliveries
    remain, each subscriber's next event has a recipient that is still at an earlier one, and these waits form a cycle.
    """
    store.execute("CREATE INDEX by_event ON received (event, subscriber, place)")
    store.execute("CREATE INDEX in_order ON received (subscriber, place, event)")
    own = """SELECT place, event, (SELECT count(*) FROM received AS other WHERE other.event = received.event)
        FROM received WHERE subscriber = ? ORDER BY place"""
    names = [name for (name,) in store.execute("SELECT DISTINCT subscriber FROM received")]
    orders = {name: store.execute(own, (name,)) for name in names}
    heads: dict[str, tuple[int, str]] = {}
    waiting: dict[str, list[str]] = {}
    while names:
        name = names.pop()
        heads.pop(name, None)
        if (row := orders[name].fetchone()) is not None:
            index, event, recipients = row
            heads[name] = index, event
            waiting.setdefault(event, []).append(name)
            if len(waiting[event]) == recipients:
                names += waiting.pop(event)
    links: list[CycleLink] = []
    seen: dict[str, int] = {}
    event = next(iter(waiting), None)
    while event is not None and event not in seen:
        seen[event] = len(links)
        indexes = store.execute("SELECT subscriber, place FROM received WHERE event = ?", (event,))
        name = next(name for name, index in indexes if index > heads[name][0])
        links.append(CycleLink(name, heads[name][1], event))
        event = heads[name][1]
    return [] if event is None else links[seen[event] :][::-1]


class CycleFinder:
    """`find_circle` as a Spark table function. It takes rows (subscriber, …, event) in delivery order.

    Its memory does not grow beyond IN_MEMORY deliveries. A cycle among more of them may not be the shortest.
    """

    RETURNS = "subscriber STRING, received STRING, before STRING"

    def __init__(self) -> None:
        self._rows: list[tuple[str, str]] = []
        self._store: sqlite3.Connection | None = None

    def eval(self, row: Any) -> None:
        """Adds one delivery."""
        self._rows.append((row["subscriber"], row["event"]))
        if len(self._rows) > IN_MEMORY:
            self._spill()

    def _spill(self) -> sqlite3.Connection:
        if self._store is None:
            self._store = sqlite3.connect("")  # a temporary file, which SQLite deletes
            self._store.execute("CREATE TABLE received (place INTEGER PRIMARY KEY, subscriber TEXT, event TEXT)")
        self._store.executemany("INSERT INTO received (subscriber, event) VALUES (?, ?)", self._rows)
        self._rows.clear()
        return self._store

    def terminate(self) -> Iterator[CycleLink]:
        """Yields the cycle's links after all deliveries have been added."""
        if self._store is not None:
            with closing(self._spill()) as store:
                yield from _stuck_at(store)
            return
        received: dict[str, list[str]] = {}
        for subscriber, event in self._rows:
            received.setdefault(subscriber, []).append(event)
        yield from find_circle(received)

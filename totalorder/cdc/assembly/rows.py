"""Holds copies of rows, in memory or on disk, and turns them into distinct changes in their source's order."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import chain
from operator import itemgetter
from typing import Any

from totalorder.cdc.assembly.spill import Spill
from totalorder.cdc.changes import Change

Row = tuple[Any, ...]
"""One copy of a row. It is a plain tuple, which is the fastest to create and to write to disk. Its fields follow."""
TABLE, OP, KEY, BEFORE, AFTER, SCHEMA, ORDER, NUMBER, SENT_MS, RUN, FLAGS, RECORDS = range(12)
"""SCHEMA is an index into the decoders' schemas. ORDER is the LSN, or in a snapshot the row's `identity`. NUMBER is
`total_order`, which a restart may reset. RUN is the connector's run id. RECORDS are the raw events, if they are kept.
"""
MOVES, PARTIAL = 1, 2
"""Flags: the row is half of a key change, or a large value is missing from it."""
order_of = itemgetter(ORDER)


class Rows:
    """Copies of rows. Iteration yields them by ORDER, and equal ones in the order of their arrival.

    Attributes:
        recent: The copies in memory. Callers append to it, and add to `size`.
        size: The estimated bytes of `recent`.
        runs: The copies on disk, as sorted runs.
    """

    __slots__ = ("_spilled", "recent", "runs", "size")

    def __init__(self) -> None:
        self.recent: list[Row] = []
        self.runs: tuple[tuple[Any, Any, Iterable[Row]], ...] = ()
        self.size = self._spilled = 0

    def __len__(self) -> int:
        return len(self.recent) + self._spilled

    def spill(self, disk: Spill) -> None:
        """Move the copies in memory to disk."""
        if rows := self.recent:
            rows.sort(key=order_of)
            self.runs += ((rows[0][ORDER], rows[-1][ORDER], disk.write(rows, self.size)),)
            self.recent, self.size, self._spilled = [], 0, self._spilled + len(rows)

    def __iter__(self) -> Iterator[Row]:
        rows = self.recent
        rows.sort(key=order_of)
        if not self.runs:
            return iter(rows)
        # A transaction's rows arrive nearly in order, so runs seldom overlap and a few chains hold them all.
        chains: list[list[Iterable[Row]]] = []
        ends: list[Any] = []
        for first, last, run in (*self.runs, *([(rows[0][ORDER], rows[-1][ORDER], rows)] if rows else ())):
            at = next((at for at, end in enumerate(ends) if end < first), len(ends))
            if at == len(ends):
                chains.append([])
                ends.append(last)
            chains[at].append(run)
            ends[at] = last
        return merge(*map(chain.from_iterable, chains), key=order_of)


def identity(row: dict[str, Any] | None) -> str:
    """Return a text that is equal for equal keys, or for equal rows of a table without a key."""
    return repr(row)


def unique(key: dict[str, Any] | None) -> dict[str, Any] | None:
    """Return a key if it identifies a row. Without a primary key Debezium takes a unique index, which allows nulls."""
    return None if key is None or None in key.values() else key


def groups(rows: Iterable[Row]) -> Iterator[list[Row]]:
    """Yield the consecutive rows that have the same ORDER."""
    group: list[Row] = []
    order = None
    for row in rows:
        if row[ORDER] != order:
            if group:
                yield group
            group, order = [row], row[ORDER]
        else:
            group.append(row)
    if group:
        yield group


def distinct(copies: list[Row], numbered_until_ms: int) -> list[Row]:
    """Return the distinct rows among the copies with one LSN. Of each, it is the copy that was sent last.

    A key change, a truncate and a COPY give several rows one LSN. Identical keyless rows differ only by their numbers.
    Those are comparable within one run of the connector, and among all copies sent up to `numbered_until_ms`. The
    largest such set is a lower bound on the true number, so a transaction never seems whole too early.
    """
    same: dict[tuple[str, str, str], list[Row]] = {}
    for row in copies:
        same.setdefault((row[TABLE], row[OP], _content(row)), []).append(row)
    found: list[Row] = []
    for rows in same.values():
        rows.sort(key=itemgetter(SENT_MS), reverse=True)
        sets: dict[object, dict[int, Row]] = {}
        if len(rows) > 1 and unique(rows[0][KEY]) is None:
            for row in rows:
                if row[RUN] is not None:
                    sets.setdefault(row[RUN], {}).setdefault(row[NUMBER], row)
                if row[SENT_MS] <= numbered_until_ms:
                    sets.setdefault(None, {}).setdefault(row[NUMBER], row)
        # A crash can lose the BEGIN of a run that restarted the numbers, so only one run can prove identical rows.
        has_twins = any(len(numbers) > 1 for run, numbers in sets.items() if run is not None)
        found += max(sets.values(), key=len).values() if has_twins else rows[:1]
    return found


def max_distinct(copies: list[Row]) -> Iterable[str]:
    """Return a table name for each row that the copies with one LSN may stand for. It is an upper bound."""
    rows = {(row[TABLE], row[OP], _content(row), row[NUMBER] if unique(row[KEY]) is None else 0) for row in copies}
    return (row[0] for row in rows)


def _content(row: Row) -> str:
    return identity(row[KEY]) if unique(row[KEY]) is not None else identity(row[BEFORE]) + identity(row[AFTER])


def in_order(copies: list[Row], found: list[Row]) -> list[Row]:
    """Sort the distinct rows of one LSN as they were written. A restart renumbers them, so one run should have all."""
    runs: dict[object, dict[int, Row]] = {}
    for row in copies:
        runs.setdefault(row[RUN], {})[row[NUMBER]] = row
    whole = (list(rows.values()) for rows in runs.values() if len(rows) == len(found) == len(_once(rows)))
    return sorted(next(whole, found) if len(runs) > 1 else found, key=lambda row: (row[OP] != "delete", row[NUMBER]))


def _once(rows: dict[int, Row]) -> list[Row]:
    return distinct(list(rows.values()), -1)


def with_key_change(rows: list[Row]) -> list[Row]:
    """Replace the delete and the insert that stand for a new primary key by one update, which does not cascade."""
    if len(rows) == 2 and rows[0][FLAGS] & rows[1][FLAGS] & MOVES:
        old, new = rows
        records = old[RECORDS] and old[RECORDS] + new[RECORDS]
        return [(new[TABLE], "update", old[KEY], old[BEFORE], *new[AFTER:RECORDS], records)]
    return rows


class Changes:
    """The changes of a transaction, made from its rows on each iteration."""

    __slots__ = ("_schemas", "rows")

    def __init__(self, rows: Callable[[], Iterable[Row]], schemas: Sequence[Any]) -> None:
        self.rows, self._schemas = rows, schemas

    def __iter__(self) -> Iterator[Change]:
        new, schemas = tuple.__new__, self._schemas
        return (new(Change, (row[0], row[1], row[2], row[3], row[4], schemas[row[5]])) for row in self.rows())

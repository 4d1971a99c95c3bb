"""A snapshot, and how the transactions that overlap it are merged into it.

A snapshot on an existing replication slot reads each table at another time, so its rows may contradict each other.
Replaying by key every transaction that committed before it ended gives the source's state after the last of them. The
records do not show whether the slot existed, so every snapshot is merged.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from heapq import merge
from operator import itemgetter
from typing import Any

from totalorder.cdc.assembly.pending import Held
from totalorder.cdc.assembly.rows import (
    AFTER,
    BEFORE,
    FLAGS,
    KEY,
    NUMBER,
    OP,
    ORDER,
    PARTIAL,
    RUN,
    SCHEMA,
    SENT_MS,
    TABLE,
    Row,
    Rows,
    groups,
    identity,
    order_of,
    unique,
)
from totalorder.cdc.assembly.spill import Spill
from totalorder.subscriber.event import Event

CLOCK_SKEW_MS = 1_000
"""How far the database's clock may be ahead of the connector's."""


class Scan(Held):
    """The rows of one attempt at a snapshot, by table. Attempts differ in their LSN or run id."""

    __slots__ = ("last_ms", "prefix", "run", "tables")

    def __init__(self, prefix: str, after: Event | None, first_ms: int, run: bytes | None) -> None:
        super().__init__(after, first_ms)
        self.prefix, self.last_ms, self.run = prefix, first_ms, run
        self.tables: dict[str, Rows] = {}

    def __len__(self) -> int:
        return sum(map(len, self.tables.values()))

    def spill(self, disk: Spill) -> None:
        """See Rows."""
        for rows in self.tables.values():
            rows.spill(disk)
        self.size = 0

    def count(self) -> Mapping[str, int]:
        """Return the number of distinct rows per table. It reads all rows."""
        return {
            table: sum(len(group) if group[0][KEY] is None else 1 for group in groups(rows))
            for table, rows in self.tables.items()
        }

    def shared_key(self, table: str) -> dict[str, Any] | None:
        """Return a key that different rows of a table have, which `count` takes for repeats."""
        clashes = (
            group for group in groups(self.tables.get(table, ())) if len({identity(r[AFTER]) for r in group}) > 1
        )
        return next((group[0][KEY] for group in clashes), None)


class _Overlap(Rows):
    """The merged changes of one table, by key. NUMBER gives their order, and is positive. RUN is their commit."""

    __slots__ = ("linked", "truncated_at")

    def __init__(self) -> None:
        super().__init__()
        self.truncated_at = 0
        self.linked: set[str] = set()
        """The old and new keys of key changes that lack a large value, which must come from the old row."""


class Snapshot(Held):
    """The notifications of one attempt at a snapshot, and the transactions merged into it.

    Attributes:
        since_ms: The time of STARTED. It is None if an END and a row overtook that notification.
        scanned: The number of rows in each table that was scanned.
        expected: The same for the tables that it replaces.
        streamed: The tables that the merged transactions change. It is None until the snapshot is first in the queue.
        failure: Why it must not be delivered even if it completes.
        completed_ms: The timestamp of COMPLETED, once it has arrived.
        until_ms: Transactions that committed up to this time are merged.
        scan: The rows, once they are known to be whole.
        is_placed: Whether it is in the queue.
        is_closed: Whether no more transactions will be merged.
        is_abandoned: Whether the connector has started another attempt.
        placed_ms: The timestamp of the record that gave it its place.
        preceding_ms: The timestamp of the last END before its place.
        kept: The merged transactions that hold the cursor back further than the snapshot does.
    """

    def __init__(self, prefix: str, after: Event | None, first_ms: int) -> None:
        super().__init__(after, first_ms)
        self.prefix, self.id = prefix, f"{prefix}:snapshot"
        self.since_ms: int | None = None
        self.completed_ms: int | None = None
        self.scanned: dict[str, int] = {}
        self.expected: dict[str, int] = {}
        self.streamed: set[str] | None = None
        self.failure = ""
        self.scan: Scan | None = None
        self.is_placed = self.is_closed = self.is_abandoned = False
        self.until_ms = self.placed_ms = self.preceding_ms = self._changes = 0
        self.kept: list[Held] = []
        self._overlaps: dict[str, _Overlap] = {}
        self._others = Rows()
        """The merged changes of tables that were not scanned."""

    def spill(self, disk: Spill) -> None:
        """See Rows."""
        for rows in (*self._overlaps.values(), self._others):
            rows.spill(disk)
        self.size = 0

    def add(self, row: Row, size: int, commit: int, *, by_key: bool) -> None:
        """Merge the next change of an overlapping transaction. Without `by_key`, it just follows the snapshot."""
        self._changes += 1
        self.size += size
        table, op, key, before, after = row[:SCHEMA]
        rest = (self._changes, row[SENT_MS], commit, *row[FLAGS:])
        if table not in self.expected or not by_key:
            self._others.recent.append((*row[:ORDER], self._changes, *rest))
            self._others.size += size
            return
        if (overlap := self._overlaps.get(table)) is None:
            overlap = self._overlaps[table] = _Overlap()
        overlap.size += size
        if op == "truncate":
            overlap.truncated_at = self._changes
            return
        new_key = key and after and {name: after.get(name, value) for name, value in key.items()}
        key, new_key = unique(key), unique(new_key)
        old, new = identity(key or before), identity(new_key or after)
        if op == "update" and row[FLAGS] & PARTIAL and key and old != new:
            overlap.linked |= {old, new}
            overlap.recent.append((table, "move", new_key, old, after, row[SCHEMA], new, *rest))
            return
        if op == "delete" or (op == "update" and (key is None or old != new)):
            overlap.recent.append((table, "delete", key, before, None, 0, old, *rest))
        if op != "delete":
            op = op if key and old == new else "insert"
            overlap.recent.append((table, op, new_key, before, after, row[SCHEMA], new, *rest))

    def rows(self, tables: Sequence[str]) -> Iterator[Row]:
        """Yield a truncate for each scanned table, last table first, and then the rows of each."""
        scanned = [table for table in tables if table in self.expected]
        for table in reversed(scanned):
            yield (table, "truncate", None, None, None, 0, 0, 0, 0, None, 0, None)
        for table in scanned:
            base: Iterable[Row] = self.scan.tables.get(table, ()) if self.scan is not None else ()
            yield from _merged(base, self._overlaps.get(table, _Overlap()))
        yield from self._others


def _merged(base: Iterable[Row], overlap: _Overlap) -> Iterator[Row]:
    """Yield the rows of one table after the overlapping changes. Scanned rows have the NUMBER 0."""
    changes = (row for row in overlap if row[NUMBER] > overlap.truncated_at)
    linked: list[Row] = []
    for group in groups(merge(() if overlap.truncated_at else base, changes, key=order_of)):
        if group[0][ORDER] in overlap.linked:
            linked += group
        elif len(group) == 1 and not group[0][NUMBER]:
            yield group[0]
        else:
            yield from _replayed(group)
    yield from _replayed(_unseen(linked))


def _unseen(rows: list[Row]) -> list[Row]:
    """Remove the changes that the scanned rows already include. Replaying those could give a row another's large value.

    A table is scanned at one time. It is taken to be the last at which the changes agree with the scanned rows.
    """
    scanned = {row[ORDER]: row for row in rows if not row[NUMBER]}
    changes = sorted((row for row in rows if row[NUMBER]), key=itemgetter(NUMBER))
    known: dict[str, dict[str, Any] | None] = {}
    """The known columns of each key, or None while it has no row."""
    for row in reversed(changes):
        known[row[ORDER]] = None if row[OP] in ("insert", "move") else {}
        if row[OP] == "move":
            known[row[BEFORE]] = {}

    def differs(key: str) -> bool:
        if (columns := known[key]) is None or key not in scanned:
            return (columns is None) == (key in scanned)
        return any(scanned[key][AFTER].get(name) != value for name, value in columns.items())

    different, seen = set(filter(differs, known)), 0
    for count, row in enumerate(changes, 1):
        old, new = row[BEFORE] if row[OP] == "move" else row[ORDER], row[ORDER]
        columns, known[old] = known[old] or {}, None
        known[new] = None if row[OP] == "delete" else columns | row[AFTER]
        different -= {old, new}
        different.update(filter(differs, (old, new)))
        seen = seen if different else count
    return [*scanned.values(), *changes[seen:]]


def _replayed(rows: list[Row]) -> Iterator[Row]:
    """Yield the rows that remain after the changes.

    Inside a transaction, a deferrable key may have several rows. If one has several after it, the scan had already
    seen the transaction, and the newest row is right.
    """
    state: dict[str, list[Row]] = {}
    commits: dict[str, object] = {}
    for row in sorted(rows, key=itemgetter(NUMBER)):
        present, op = state.setdefault(row[ORDER], []), row[OP]
        if row[KEY] is not None and commits.get(row[ORDER]) != row[RUN]:
            commits[row[ORDER]] = row[RUN]
            del present[:-1]
        old = state.pop(row[BEFORE], []) or present if op == "move" else []
        if present and op in ("update", "delete"):
            same = (at for at, each in enumerate(present) if each[AFTER] == row[BEFORE])
            old = [present.pop(next(same, 0 if op == "delete" else -1))]
        if op != "delete":
            after = old[-1][AFTER] | row[AFTER] if old and row[FLAGS] & PARTIAL else row[AFTER]
            present.append((row[TABLE], "insert", row[KEY], None, after, *row[SCHEMA:]))
    for present in state.values():
        yield from present[-1:] if present and present[-1][KEY] is not None else present

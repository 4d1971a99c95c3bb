"""The rows of one transaction: those that were loaded, and the changes that are not written yet.

Changes are normally *merged*: a row is written once, however many events have changed it. That would hide a step from
a constraint or a trigger, so a change that the database checks is a `_Step`, and steps are written one by one, in
order. The steps go first. A merged write has the row's newest values, so it never undoes one.

Nothing is kept between transactions.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import lru_cache
from itertools import filterfalse, groupby
from operator import itemgetter
from typing import Any, NamedTuple

from sqlalchemy import Connection, NestedTransaction

from totalorder.service.rows import statements
from totalorder.service.rows.catalog import Constraints
from totalorder.service.rows.tables import Stored, Table

MAX_BYTES = 16 << 20
"""Of the large values in the loaded rows. A character counts as a byte."""
_SMALL_CHARS = 1_000
_FIRST_STEP = 32
_GROWTH = 8
_MIN_EARLY_ROWS = 500
_MAX_SAVEPOINTS = 48
"""PostgreSQL slows down when a transaction has more than 64."""


class Rows:
    """The part of a workspace for one table."""

    __slots__ = ("constraints", "known", "merged", "table")

    def __init__(self, table: Table, constraints: Constraints) -> None:
        self.table = table
        self.constraints = constraints
        self.known: dict[Any, Stored | None] = {}
        """The current row of each key that was loaded or changed, or None if there is none."""
        self.merged: dict[Any, Stored | None] = {}
        """For each key with a merged change, a row if the database has one, and otherwise None."""


Change = tuple[Rows, Any, Stored | None, Stored | None]
"""A key, and its row before and after an event."""


class _Step(NamedTuple):
    table: Table
    action: str
    names: tuple[str, ...]
    row: Stored


class Workspace:
    """Any method that uses the connection may raise the database's error. The transaction must then roll back."""

    def __init__(self, connection: Connection, models: Mapping[Table, Constraints], own: Iterable[Table]) -> None:
        """`own` are the service's tables. Their changes are kept out of the savepoints of handlers."""
        self._connection = connection
        self._early: Future[None] | None = None
        """A write in another thread, which has the connection until it ends."""
        self._writer: ThreadPoolExecutor | None = None
        self.by_table = {table: Rows(table, Constraints()) for table in own}
        self._own = list(self.by_table.values())
        self.by_name: dict[str, Rows] = {}
        """The application's tables."""
        self.by_class = {rows.table.model: rows for rows in self._own if rows.table.row_class is not None}
        """The tables that have plain rows, by their model and by the class of those rows."""
        self.has_constraints = False
        self.is_deferred = False
        for table, constraints in models.items():
            self.include(table, constraints)

        self.must_commit = False
        """Whether the transaction must end after the current event."""
        self.is_full = False
        """Whether a handler has needed a row beyond MAX_BYTES."""
        self._bytes = 0
        self._steps: list[_Step] = []
        self._stepped: set[str] = set()
        """The names of the tables that have steps."""
        self._savepoints = 0

    def include(self, table: Table, constraints: Constraints) -> None:
        """Add one of the application's tables."""
        self.by_table[table] = self.by_name[table.name] = rows = Rows(table, constraints)
        if table.row_class is not None:
            self.by_class[table.model] = self.by_class[table.row_class] = rows
        self.has_constraints |= constraints.is_checked
        self.is_deferred |= constraints.is_deferred

    @property
    def connection(self) -> Connection:
        """The transaction's connection, once an early write has ended."""
        self._await_early()
        return self._connection

    def _await_early(self) -> None:
        if self._early is not None:
            self._early.result()
            self._early = None

    def close(self) -> None:
        """Wait until no other thread uses the connection, and drop the rows."""
        if self._writer is not None:
            self._writer.shutdown()
        for rows in self.by_table.values():
            rows.known.clear()

    # --- reading ------------------------------------------------------------------------------------------------------

    def load(self, rows: Rows, keys: Iterable[Any]) -> None:
        """Make the keys known."""
        self._load(rows, keys)
        self._check_room()

    def preload(self, rows: Rows, keys: Iterable[Any]) -> None:
        """Make the first keys known, with up to half of MAX_BYTES. The rest is for the rows that handlers miss.

        Rows that may be large are loaded in growing steps, each of which gives an estimate for the next.
        """
        if not _large_names(rows.table):
            self._load(rows, keys)
            return

        missing = list(dict.fromkeys(filterfalse(rows.known.__contains__, keys)))
        limit = min(self._bytes + MAX_BYTES // 2, MAX_BYTES)
        step = _FIRST_STEP
        while missing and (before := self._bytes) < limit:
            self._load(rows, missing[:step])
            del missing[:step]
            fitting = step * (limit - self._bytes) // max(self._bytes - before, 1)
            step = min(step * _GROWTH, fitting + 1)

    def _check_room(self) -> None:
        if self._bytes >= MAX_BYTES:
            self.is_full = True
            self.must_commit = True

    def _load(self, rows: Rows, keys: Iterable[Any]) -> None:
        table, known = rows.table, rows.known
        missing = dict.fromkeys(filterfalse(known.__contains__, keys))
        known.update(missing)
        try:
            if possible := _possible(table, list(missing)):
                self._remember(rows, statements.load(self.connection, table, possible))
        except BaseException:
            for key in missing:
                del known[key]
            raise

    def _remember(self, rows: Rows, found: Sequence[Stored]) -> list[Any]:
        keys = list(map(rows.table.key_of, found))
        rows.known.update(zip(keys, found, strict=True))
        for name in _large_names(rows.table):
            self._bytes += sum(map(len, filter(None, map(itemgetter(name), found))))
        return keys

    def remember(self, rows: Rows, records: Iterable[Sequence[Any]]) -> list[Any]:
        """Make the whole rows of a query known, and return their keys."""
        keys = self._remember(rows, rows.table.loaded(records))
        self._check_room()
        return keys

    # --- changing -----------------------------------------------------------------------------------------------------

    def apply(self, changes: Sequence[Change]) -> None:
        """Take over the changes of one event, each of which has a different key."""
        if self.has_constraints:
            self._apply_checked(changes)
            return
        for rows, key, before, after in changes:
            rows.known[key] = after
            rows.merged.setdefault(key, before)

    def _apply_checked(self, changes: Sequence[Change]) -> None:
        has_effects = any(rows.constraints.has_effects for rows, *_ in changes)
        if has_effects:
            self.flush_models()

        for rows, key, before, after in sorted(changes, key=_write_order):
            rows.known[key] = after
            step = _step(rows.table, before, after)
            own = rows.constraints
            is_checked = not own.checked_names.isdisjoint(step.names) if before and after else own.is_checked
            if is_checked or (has_effects and rows not in self._own):
                self._steps.append(step)
                self._stepped.add(rows.table.name)
                self.must_commit |= own.is_deferred
                if after is None:
                    rows.merged.pop(key, None)
            else:
                rows.merged.setdefault(key, before)

        if has_effects:
            self.flush_models()
            self.forget_models()

    def insert_unseen(self, rows: Rows, key: Any, row: Stored) -> None:
        """Take over a new row whose key is not known, so that the database must check it."""
        rows.known[key] = row
        self._steps.append(_Step(rows.table, "insert", (), row))
        self._stepped.add(rows.table.name)
        self.must_commit |= rows.constraints.is_deferred

    def put(self, rows: Rows, key: Any, row: Stored | None) -> None:
        """Change a known key of a table without constraints."""
        rows.merged.setdefault(key, rows.known[key])
        rows.known[key] = row

    def forget_models(self) -> None:
        """Drop the application's loaded rows, to make room or because the database has changed them. Flush first."""
        self._bytes = 0
        self.is_full = False
        for rows in self.by_name.values():
            rows.known.clear()

    # --- writing ------------------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Write all changes."""
        self.flush_models()
        for rows in self._own:
            self._write_merged(rows)

    def flush_models(self) -> None:
        """Write the changes of the application's tables."""
        self.flush_tables(self.by_name)

    def flush_tables(self, names: Collection[str]) -> None:
        """Write what a query of these tables must see."""
        merged = [rows for rows in map(self.by_name.__getitem__, names) if rows.merged]
        if merged or not self._stepped.isdisjoint(names):
            steps, self._steps = self._steps, []
            self._stepped.clear()
            for (table, action, own), run in groupby(steps, lambda step: (step.table, step.action, step.names)):
                statements.write(self.connection, table, action, own, [step.row for step in run], in_order=True)

        for rows in merged:
            self._write_merged(rows)
        self._await_early()

    def write_early(self) -> None:
        """Start to insert the merged new rows, so that PostgreSQL works while the next handlers run."""
        if self._connection.dialect.name != "postgresql" or (self._early is not None and not self._early.done()):
            return
        rows = max(self.by_table.values(), key=lambda rows: len(rows.merged))
        new = {key: row for key, before in rows.merged.items() if before is None and (row := rows.known[key])}
        if len(new) < _MIN_EARLY_ROWS:
            return

        connection = self.connection
        for key in new:
            del rows.merged[key]
        self._writer = self._writer or ThreadPoolExecutor(1, "totalorder-writer")
        self._early = self._writer.submit(
            statements.write, connection, rows.table, "insert", (), [*new.values()], in_order=False
        )

    def _write_merged(self, rows: Rows) -> None:
        inserted, updated, deleted = [], [], []
        for key, before in rows.merged.items():
            if (after := rows.known[key]) is None:
                if before is not None:
                    deleted.append(before)
            elif before is None:
                inserted.append(after)
            elif rows.table.value_names:
                updated.append(after)
        rows.merged.clear()

        table = rows.table
        for action, changed in (("delete", deleted), ("update", updated), ("insert", inserted)):
            if changed:
                names = table.value_names if action == "update" else ()
                statements.write(self.connection, table, action, names, changed, in_order=False)

    def name_savepoint(self) -> str:
        """Count a savepoint, and return a name for it."""
        self._savepoints += 1
        self.must_commit |= self._savepoints >= _MAX_SAVEPOINTS
        return f"totalorder_{self._savepoints}"

    def savepoint(self) -> NestedTransaction:
        """Write the application's changes, and return a point to which `undo` can return."""
        self.flush_models()
        self.name_savepoint()
        return self.connection.begin_nested()

    def undo(self, savepoint: NestedTransaction, *, with_own: bool = False) -> None:
        """Drop the changes since a savepoint. `with_own` covers the service's tables, and needs an earlier `flush`."""
        savepoint.rollback()
        self._steps.clear()
        for rows in (self.by_table if with_own else self.by_name).values():
            rows.merged.clear()
            rows.known.clear()
        self.forget_models()


@lru_cache(1_024)
def _large_names(table: Table) -> list[str]:
    """Return the attributes whose stored values may be large. Each is a text or bytes."""
    sized = [field for field in table.fields if field.codec.kind in ("text", "binary", "json")]
    lengths = {field.name: getattr(field.type, "length", None) for field in sized}
    return [name for name, length in lengths.items() if length is None or length > _SMALL_CHARS]


def _possible(table: Table, keys: list[Any]) -> list[Any]:
    """Return the keys that the table can hold. The database might fail on the others, or match another row."""
    if table.key_type is None:
        return keys  # they are the results of `key_from`
    if not keys:
        return keys

    if table.key_type is int:
        extremes = [min(keys), max(keys)]
    else:
        joined = "".join(keys)
        extremes = [max(keys, key=len)] if joined.isascii() and "\0" not in joined else keys
    if all(table.key_from(key) is not None for key in extremes):
        return keys
    return [key for key in keys if table.key_from(key) is not None]


def _write_order(change: Change) -> tuple[Any, ...]:
    """Order one event's writes as a flush of SQLAlchemy's ORM does: parents first, but their deletions last."""
    rows, key, before, after = change
    if after is None:
        return 1, -rows.table.order, rows.table.name, False, key
    return 0, rows.table.order, rows.table.name, before is None, 0 if before is None else key


def _step(table: Table, before: Stored | None, after: Stored | None) -> _Step:
    if after is None:
        assert before is not None, "a change has a row"
        return _Step(table, "delete", (), before)
    if before is None:
        return _Step(table, "insert", (), after)
    # SQLAlchemy would call the model's own `onupdate` for a column that the statement omits.
    names = tuple(name for name in table.value_names if after[name] != before[name] or name in table.updates)
    return _Step(table, "update", names, after)

"""Writes whole source transactions to the target, inside one of its transactions."""

import logging
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import groupby
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.exc import DataError, DBAPIError, IntegrityError

from totalorder.cdc.changes import Change, Op, Transaction
from totalorder.cdc.replica.encoding import Encoder, Mismatch, MissingColumn, Schema
from totalorder.cdc.replica.merging import (
    Alone,
    Entry,
    Merged,
    Row,
    changes_key,
    halves,
    identity,
    new_key,
    steps_of,
)
from totalorder.cdc.replica.tables import Dependencies, Table
from totalorder.cdc.replica.target import Target, message_of
from totalorder.errors import Error, StoreUnavailable

_LOG = logging.getLogger("totalorder.cdc")
_MAX_ENCODERS = 10_000
_REBUILD = (
    "If the target's rows were changed, or it lacks the source's initial rows, correct them or take a new snapshot"
)
_CONSTRAINT = f"Check that the source has this constraint too. {_REBUILD}"


class CannotApply(Error):
    """A source transaction does not fit the target. Nothing of it is committed."""


class _NotFound(Exception):
    """A merged update found fewer rows than it had."""


class Writer:
    """Applies transactions to `tables`.

    Attributes:
        changes: The number of changes so far.
    """

    def __init__(self, target: Target, tables: Mapping[str, Table]) -> None:
        self._target, self._tables = target, dict(tables)
        self._dependencies = Dependencies(tables)
        self._encoders: dict[Hashable, Encoder] = {}
        self._unfound: dict[tuple[str, Hashable], Entry] = {}
        """Updates that found no row. That is right only if a cascade deleted it and the source's delete follows."""
        self._warned: set[str] = set()
        self.changes = 0

    def commit(self, transactions: Sequence[Transaction], acknowledge: Callable[[Connection], object]) -> None:
        """Commits the changes together with what `acknowledge` writes, or nothing.

        Raises CannotApply, or StoreUnavailable if the database fails.
        """
        try:
            self._target.begin()
            self._write_all(transactions)
            acknowledge(self._target.connection)
            violation = self._target.commit()
        finally:
            self._unfound.clear()
            self._target.connection.rollback()
        if violation is not None:
            first, last = transactions[0].id, transactions[-1].id
            named = f"transaction {first}" if first == last else f"the transactions from {first} to {last}"
            raise CannotApply(f"Cannot apply {named}: {violation}", remedy=_CONSTRAINT)

    def _write_all(self, transactions: Iterable[Transaction]) -> None:
        for is_snapshot, group in groupby(transactions, lambda transaction: transaction.is_snapshot):
            if is_snapshot:
                for snapshot in group:
                    self._load(snapshot)
            else:
                self._write((transaction.id, change) for transaction in group for change in transaction.changes)
            for entry in self._unfound.values():
                raise _cannot_apply(entry, f"the target has no row with the key {entry[1].key!r:.200}", _REBUILD)

    def _write(self, entries: Iterable[Entry]) -> None:
        for step in steps_of(entries, self._dependencies):
            if isinstance(step, Merged) and len(step.entries) > 1:
                self._write_merged(step)
            elif isinstance(step, Alone | Merged):
                self._write_one(step.entries[0])
            else:
                self._truncate(step.entries)

    def _write_merged(self, step: Merged) -> None:
        """Writes merged changes. If their order matters after all, or one is wrong, it narrows them down by halves."""
        self._target.run("SAVEPOINT merged")
        try:
            for name, op, rows in step.statements():
                if self._write_rows(self._tables[name], op, rows.values()) < len(rows) and op == "update":
                    raise _NotFound
        except (IntegrityError, DataError, Mismatch, _NotFound):
            self._target.run("ROLLBACK TO SAVEPOINT merged")
            self._target.run("RELEASE SAVEPOINT merged")
        except DBAPIError as error:
            raise _failure(next(entry for entry in step.entries if entry[1].table == name), error) from None
        else:
            self._target.run("RELEASE SAVEPOINT merged")
            self.changes += len(step.entries)
            for _, change in step.entries if self._unfound else ():
                self._note_written(change)
            return
        for half in halves(step.entries):
            self._write(half)

    def _write_one(self, entry: Entry) -> None:
        change = entry[1]
        table = self._tables[change.table]
        try:
            if change.op != "insert" and not change.key:
                self._write_keyless(table, change)
            elif change.op == "update" and changes_key(change):
                self._unfound.pop((table.name, identity(change.key or {})), None)
                if not self._move(table, change):
                    self._unfound[table.name, identity(new_key(change))] = entry
            elif not self._write_rows(table, change.op, [(change, change.after or change.key or {})]):
                self._unfound[table.name, identity(change.key or {})] = entry
        except (DBAPIError, Mismatch) as error:
            raise _failure(entry, error) from None
        self._note_written(change)
        self.changes += 1

    def _note_written(self, change: Change) -> None:
        if change.op == "delete":
            self._unfound.pop((change.table, identity(change.key or {})), None)

    def _truncate(self, entries: Sequence[Entry]) -> None:
        names = sorted({change.table for _, change in entries}, key=self._dependencies.rank.__getitem__)
        try:
            # TRUNCATE would block readers until the commit, which a first snapshot does not need.
            if not all(self._target.is_empty(self._tables[name]) for name in names):
                self._target.truncate([self._tables[name] for name in names])
        except DBAPIError as error:
            raise _failure(entries[0], error) from None
        self.changes += len(entries)

    # --- statements ---------------------------------------------------------------------------------------------------

    def _write_rows(self, table: Table, op: Op, rows: Iterable[Row], into: "_Stages | None" = None) -> int:
        """Writes rows with one statement for each set of columns, and returns how many were inserted or found."""
        shapes: dict[Hashable, list[Row]] = defaultdict(list)
        for row in rows:
            shapes[id(row[0].schema), *row[1]].append(row)
        count = 0
        for group in shapes.values():
            change, names = group[0][0], list(group[0][1])
            key, values = list(change.key or ()), [values for _, values in group]
            if key and table.key and table.key != set(key):
                raise Mismatch(
                    f"the source's key is {sorted(key)}, but the target's is {sorted(table.key)}",
                    remedy="Give the target's table the source's primary key, and do not set message.key.columns",
                )
            if op == "insert":
                self._insert(table, names, change.schema, values, into)
                found = len(group)
            elif op == "delete":
                encoder = self._encoder(table, key, change.schema)
                found = self._target.delete(table, encoder.columns, encoder.encode(values))
            else:
                if not set(key) <= set(names):  # A large key is omitted like any other unchanged value.
                    values = [{**(last.key or {}), **row} for last, row in group]
                found = self._update(table, names, key, change.schema, values)
            if found > len(group):
                raise Mismatch(f"several rows have one value of the key {key}", remedy=_REBUILD)
            count += found
        return count

    def _insert(
        self, table: Table, names: list[str], schema: Schema, rows: list[Mapping[str, Any]], into: "_Stages | None"
    ) -> None:
        encoder = self._encoder(table, self._writable(table, names, schema), schema)
        if table.name not in self._warned:
            self._warned.add(table.name)
            if absent := [name for name, column in table.columns.items() if not (name in names or column.is_computed)]:
                _LOG.warning("The source does not send %s of %s, so new rows get the default", absent, table.name)
        self._target.insert(into.of(table, encoder) if into else table, encoder.columns, encoder.encode(rows))

    def _update(
        self, table: Table, names: list[str], key: list[str], schema: Schema, rows: list[Mapping[str, Any]]
    ) -> int:
        others = [name for name in self._writable(table, names, schema) if name not in key]
        # A value that cannot be updated must match, so that a different one is not lost.
        fixed = [name for name in others if self._tables[table.name].columns[name].is_fixed]
        assigned = [name for name in others if name not in fixed]
        if not assigned:
            return len(rows)
        encoder = self._encoder(table, [*assigned, *key, *fixed], schema)
        columns, count = encoder.columns, len(assigned)
        return self._target.update(table, columns[:count], columns[count:], encoder.encode(rows))

    def _move(self, table: Table, change: Change) -> bool:
        """Gives a row its new primary key, in one update because a delete would cascade. Returns whether it exists."""
        after, key = {**(change.key or {}), **(change.after or {})}, change.key or {}
        assigned = self._encoder(table, self._writable(table, list(after), change.schema), change.schema)
        matched = self._encoder(table, list(key), change.schema)
        # If the new key is in use, the target's own cascade has already moved the row.
        for old in (new_key(change), key) if any(link.follows for link in table.foreign_keys) else (key,):
            values = [*assigned.encode([after])[0], *matched.encode([old])[0]]
            if self._target.update(table, assigned.columns, matched.columns, [values]):
                return True
        return False

    def _write_keyless(self, table: Table, change: Change) -> None:
        if not change.before:
            raise Mismatch(
                f"the {change.op} has neither a key nor the old row",
                remedy="Give the source's table a primary key, or REPLICA IDENTITY FULL",
            )
        matched = self._encoder(table, self._writable(table, list(change.before), change.schema), change.schema)
        (old,) = matched.encode([change.before])
        if change.after is None:
            self._target.delete(table, matched.columns, [old], keyless=True)
            return
        names = self._writable(table, list(change.after), change.schema)
        columns = self._tables[table.name].columns
        names = [name for name in names if not columns[name].is_fixed or change.after[name] != change.before.get(name)]
        assigned = self._encoder(table, names, change.schema)
        values = [*assigned.encode([change.after])[0], *old]
        found = self._target.update(table, assigned.columns, matched.columns, [values], keyless=True)
        if not found and not table.foreign_keys:  # A cascade may have changed the row already.
            raise Mismatch(f"the target has no row with the values {change.before!r:.200}", remedy=_REBUILD)

    def _writable(self, table: Table, names: list[str], schema: Schema) -> list[str]:
        return [column.name for column in self._encoder(table, names, schema).columns if not column.is_computed]

    def _encoder(self, table: Table, names: Sequence[str], schema: Schema) -> Encoder:
        key = (table.name, id(schema), *names)
        if key not in self._encoders:
            if len(self._encoders) >= _MAX_ENCODERS:
                self._encoders.clear()
            try:
                encoder = Encoder(self._tables[table.name], names, schema, as_text=self._target.takes_text)
            except MissingColumn:  # It may have been added since the start.
                self._tables |= {each.name: each for each in self._target.read_tables() if each.name == table.name}
                encoder = Encoder(self._tables[table.name], names, schema, as_text=self._target.takes_text)
            self._encoders[key] = encoder
        return self._encoders[key]

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def _load(self, snapshot: Transaction) -> None:
        """Loads a snapshot, whose tables come parents first.

        Rows that may refer to later rows go to temporary tables first, and from there to their tables all at once.
        """
        dependencies, stages = self._dependencies, _Stages(self._target)
        staged = dependencies.cyclic | dependencies.recursive if self._target.foreign_keys else set()
        for (op, name), changes in groupby(snapshot.changes, _part_of_snapshot):
            entries = ((snapshot.id, change) for change in changes)
            if op != "insert" or name not in staged:
                stages.move()
                self._write(entries)
                continue
            for step in steps_of(entries, dependencies):
                stages.last = step.entries[0]
                rows = [(change, change.after or {}) for _, change in step.entries]
                try:
                    self.changes += self._write_rows(self._tables[name], op, rows, stages)
                except (DBAPIError, Mismatch) as error:
                    raise _failure(stages.last, error) from None
        stages.move()


class _Stages:
    """The temporary tables of a snapshot, one for each table and set of columns."""

    last: Entry
    """A row that was staged last, which an error names."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._stages: dict[Hashable, tuple[Table, Table]] = {}

    def of(self, table: Table, encoder: Encoder) -> Table:
        key = (table.name, *encoder.columns)
        if key not in self._stages:
            self._stages[key] = self._target.stage(table, encoder.columns, len(self._stages)), table
        return self._stages[key][0]

    def move(self) -> None:
        if self._stages:
            try:
                self._target.unstage(list(self._stages.values()))
            except DBAPIError as error:
                raise _failure(self.last, error) from None
            self._stages.clear()


def _part_of_snapshot(change: Change) -> tuple[Op, str]:
    return change.op, "" if change.op == "truncate" else change.table


def _cannot_apply(entry: Entry, cause: str, remedy: str) -> CannotApply:
    return CannotApply(f"Cannot apply transaction {entry[0]} to {entry[1].table}: {cause}", remedy=remedy)


def _failure(entry: Entry, error: DBAPIError | Mismatch) -> Error:
    if isinstance(error, Mismatch):
        return _cannot_apply(entry, error.what, error.remedy)
    if isinstance(error, IntegrityError):
        remedy = f"If it is a foreign key, make it DEFERRABLE or give --no-foreign-keys. {_CONSTRAINT}"
    elif isinstance(error, DataError):
        remedy = "Give the target's columns the source's types, and start again"
    else:
        return StoreUnavailable(
            f"The target failed during transaction {entry[0]} on {entry[1].table}: {message_of(error)}",
            remedy="Correct the cause, and start again. Nothing is lost",
        )
    return _cannot_apply(entry, message_of(error), remedy)

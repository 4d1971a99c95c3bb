"""Writes whole source transactions to the target, inside one of its transactions."""

from bisect import bisect_left
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from itertools import chain, groupby

from sqlalchemy import Connection
from sqlalchemy.exc import DataError, DBAPIError, IntegrityError

from totalorder.cdc.assembly.rows import unique
from totalorder.cdc.changes import Change, Transaction
from totalorder.cdc.errors import RESYNC
from totalorder.cdc.replica.column_types import ColumnTypes
from totalorder.cdc.replica.encoding import Mismatch, Schema
from totalorder.cdc.replica.exactness import SAME_IDENTITY, own_rows_only
from totalorder.cdc.replica.keys import Image, Seen, SnapshotKeys, Values, doubtful_nulls, key_of, undeclared_key
from totalorder.cdc.replica.merging import (
    CASCADED,
    MOVED,
    REKEYED,
    SHARED,
    Entry,
    Merged,
    changes_key,
    halves,
    identity,
    new_key,
    steps_of,
)
from totalorder.cdc.replica.moves import StillReferred, WaitingDeletes, with_moves_flagged
from totalorder.cdc.replica.statements import REBUILD, TableWriter
from totalorder.cdc.replica.tables import Dependencies, Referrer, Table, excluded_columns, with_partitions
from totalorder.cdc.replica.target import Columns, Target, message_of
from totalorder.errors import Error, StoreUnavailable

_CONSTRAINT = f"Check that the source has this constraint too. {REBUILD}"


class CannotApply(Error):
    """A source transaction does not fit the target. Nothing of it is committed."""


class _NotFound(Exception):
    """A merged statement found fewer rows than it had."""


class Writer:
    """Applies transactions to `tables`, without the columns that `exclude_columns` names as SCHEMA.TABLE.COLUMN.

    Writers that replace each other during a snapshot must share `seen`. `skip` has the values of --skip.

    Attributes:
        changes: The number of committed changes so far.
    """

    def __init__(
        self,
        target: Target,
        tables: Mapping[str, Table],
        *,
        exclude_columns: Iterable[str] = (),
        seen: dict[str, Seen] | None = None,
        skip: Collection[str] = (),
    ) -> None:
        self._target, self._excluded = target, excluded_columns(exclude_columns, tables)
        self._unfound: dict[tuple[str, Hashable], Entry] = {}
        """Updates that found no row. That is right only if a cascade deleted it and the source's delete follows."""
        self._touched: set[str] = set()
        self._seen = {} if seen is None else seen
        self._skip = skip
        self.changes = self._written = 0
        self._describe(tables)

    @cached_property
    def _types(self) -> ColumnTypes:
        """They are read at the first commit, because a standby or a refused command must not create their table."""
        return ColumnTypes(self._target.connection, self._skip)

    def _describe(self, tables: Mapping[str, Table]) -> None:
        self._tables, self._dependencies = tables, Dependencies(tables)
        self._writers = {name: TableWriter(self._target, table, self._excluded[name]) for name, table in tables.items()}
        self._keys = {
            name: SnapshotKeys(table, self._excluded[name], self._seen.setdefault(name, Seen()))
            for name, table in tables.items()
        }

    def _refresh(self) -> bool:
        """Reads the tables again, between transactions. Returns whether their columns have changed."""
        current = {each.name: each for each in self._target.read_tables() if each.name in self._tables}
        self._target.connection.rollback()
        has_changed = any(each.version != self._tables[name].version for name, each in current.items())
        self._describe({**self._tables, **current})
        return has_changed

    def rekey(self, table: str, op: str, key: Values | None, before: Values | None, after: Values | None) -> Image:
        """Prepares a row of a snapshot, or a change that overlaps it, for the assembler. Raises CannotApply."""
        try:
            return self._keys[table](op, key, before, after)
        except Mismatch as error:
            raise CannotApply(f"Cannot apply the snapshot to {table}: {error.what}", remedy=error.remedy) from None

    def commit(self, transactions: Sequence[Transaction], acknowledge: Callable[[Connection], object]) -> None:
        """Commits the changes together with what `acknowledge` writes, or nothing.

        Raises CannotApply, or StoreUnavailable if the database fails.
        """
        if any(transaction.is_snapshot for transaction in transactions):
            self._refresh()
        while True:  # It repeats only after an ALTER TABLE in the target.
            try:
                with self._uncommitted(transactions):
                    # The changes have locked these tables, so their columns stay as they are until the commit.
                    touched = [self._tables[name] for name in self._touched]
                    if self._target.versions(touched) == [table.version for table in touched]:
                        self._types.save()
                        acknowledge(self._target.connection)
                        violation = self._target.commit()
                        break
            except CannotApply:
                if not self._refresh():
                    raise
            else:
                if not self._refresh():
                    raise CannotApply("A replicated table was replaced in the target", remedy="Start again")
        if violation is not None:
            raise self._deferred_failure(transactions, violation)
        self._types.committed()
        self.changes += self._written

    @contextmanager
    def _uncommitted(self, transactions: Iterable[Transaction]) -> Iterator[None]:
        """Writes the changes, and rolls them back unless the block commits."""
        self._unfound, self._touched, self._written = {}, set(), 0
        self._waiting = WaitingDeletes(self._dependencies)
        self._schemas: dict[str, Schema] = {}
        """The schema of each table whose types were checked last."""
        self._types.begin()
        try:
            self._target.begin()
            for is_snapshot, group in groupby(transactions, lambda transaction: transaction.is_snapshot):
                if is_snapshot:
                    for snapshot in group:
                        self._load(snapshot)
                else:
                    self._write(self._streamed(group))
                    self._write_waiting()
                for entry in self._unfound.values():
                    raise self._no_row(entry)
            yield
        finally:
            self._target.connection.rollback()

    def _deferred_failure(self, transactions: Sequence[Transaction], violation: str) -> CannotApply:
        """Finds the transaction that violates a deferred constraint, by writing shorter prefixes."""
        last = len(transactions) - 1
        found: dict[int, str | None] = {last: violation}

        def is_violated(at: int) -> bool:
            with self._uncommitted(transactions[: at + 1]):
                found[at] = self._target.violation()
            return found[at] is not None

        at = bisect_left(range(last), 1, key=is_violated)
        return CannotApply(f"Cannot apply transaction {transactions[at].id}: {found[at]}", remedy=_CONSTRAINT)

    def _streamed(self, transactions: Iterable[Transaction]) -> Iterator[Entry]:
        if not (self._target.foreign_keys and self._dependencies.harmed_by_move):
            return self._entries((each.id, each.changes) for each in transactions)
        return chain.from_iterable(
            with_moves_flagged(self._entries([(each.id, each.changes)]), each.changes, self._dependencies)
            for each in transactions
        )

    def _entries(self, transactions: Iterable[tuple[str, Iterable[Change]]]) -> Iterator[Entry]:
        """Gives each change the key that identifies its row in the target, and its flags."""
        cascades = self._dependencies.cascades if self._target.foreign_keys else {}
        tables, writers = self._tables, self._writers
        schemas = self._schemas
        for id, changes in transactions:  # noqa: A001
            cascaded: set[tuple[str, str]] = set()
            for change in changes:
                name, op, key, before, after, schema = change
                table, flags = tables[name], 0
                if op == "truncate" or schemas.get(name, False) is not schema:
                    self._check_types(id, change)
                doubtful: Sequence[str] = ()
                if table.identity_key or not table.key:
                    key = unique(key_of(table, key, before, after))
                if key and before:
                    if other := undeclared_key(table, key, before, schema):
                        key, flags = other, REKEYED
                    elif key.keys() not in table.unique:
                        flags = SHARED
                if key and op == "update" and (fragile := writers[name].fragile(schema)):
                    doubtful = doubtful_nulls(fragile, before, after or {})
                keyed = change if key is change.key else change._replace(key=key)
                if cascades:
                    if (name, op) in cascaded or (not key and op == "update" and (name, "delete") in cascaded):
                        flags |= CASCADED
                    if op != "update" or name in self._dependencies.leading or not key or changes_key(keyed):
                        cascaded.update(cascades.get((name, op), ()))
                yield id, keyed, flags, doubtful

    def _check_types(self, transaction: str, change: Change) -> None:
        name = change.table
        root = self._dependencies.root[name]
        if change.op == "truncate":
            if name == root or transaction.endswith(":snapshot"):
                self._types.forget(root)
                self._schemas.clear()
            return

        try:
            self._types.check(transaction, root, self._tables[name], change.schema, self._excluded.get(root, ()))
        except Mismatch as error:
            raise _failure((transaction, change, 0, ()), error) from None
        self._schemas[name] = change.schema

    def _writer(self, name: str) -> TableWriter:
        self._touched.add(name)
        return self._writers[name]

    def _write(self, entries: Iterable[Entry]) -> None:
        for step in steps_of(entries, self._dependencies):
            if (at := self._waiting.first_blocked(step.entries)) is not None:
                self._write(step.entries[:at])
                self._write_waiting()
                self._write(step.entries[at:])
            elif isinstance(step, Merged) and len(step.entries) > 1:
                self._write_merged(step)
            elif step.entries[0][1].op == "truncate":
                self._truncate(step.entries)
            else:
                self._write_one(step.entries[0])

    def _write_waiting(self) -> None:
        """Writes the deletes that have waited. Each round frees the rows that its own rows referred to."""
        waiting = self._waiting
        while entries := waiting.take():
            self._write(entries)
            if len(waiting.entries) == len(entries):
                self._write_cycles(waiting.take())

    def _write_cycles(self, entries: Sequence[Entry]) -> None:
        """Writes deletes that all wait. That is right if only their own rows refer to their rows."""
        deleted = {address for entry in entries for address in self._addresses(entry)}
        for entry in entries:
            for referrer in self._dependencies.harmed_by_move[entry[1].table]:
                children = self._addresses(entry, referrer)
                if not deleted.issuperset(children) or (children and referrer.hides_rows):
                    raise _failure(entry, StillReferred(referrer.table.name))
        self._write(
            (transaction, change, flags & ~MOVED | CASCADED, doubtful)
            for transaction, change, flags, doubtful in entries
        )

    def _addresses(self, entry: Entry, referrer: Referrer | None = None) -> list[tuple[str, Hashable]]:
        """Returns the root table and the address of a delete's row, or of each row of `referrer` that refers to it."""
        change = entry[1]
        root = self._dependencies.root[referrer.table.name if referrer else change.table]
        try:
            return [(root, address) for address in self._writer(change.table).addresses(change, referrer)]
        except DBAPIError as error:
            raise _failure(entry, error) from None

    def _write_merged(self, step: Merged) -> None:
        """Writes merged changes. If their order matters after all, or one is wrong, it narrows them down by halves."""
        self._target.run("SAVEPOINT merged")
        try:
            for (name, column, _), changes in step.doubtful.items():
                self._writer(name).check_nulls(column, [change.key or {} for change in changes], changes[0].schema)
            for name, op, rows in step.statements():
                if op == "delete" and name in step.moved:
                    self._writer(name).check_moves(step.moved[name], self._dependencies.harmed_by_move[name])
                if self._writer(name).write(op, rows.values()) < len(rows):
                    flags = (entry[2] for entry in step.entries if entry[1][:2] == (name, op))
                    if op == "update" or not all(each & CASCADED for each in flags):
                        raise _NotFound
        except (IntegrityError, DataError, Mismatch, _NotFound) as error:
            self._target.run("ROLLBACK TO SAVEPOINT merged")
            self._target.run("RELEASE SAVEPOINT merged")
            if isinstance(error, StillReferred) and self._waiting.can_take_all(step.entries):
                self._waiting.add(step.entries)
                return
        except DBAPIError as error:
            raise _failure(next(entry for entry in step.entries if entry[1].table == name), error) from None
        else:
            self._target.run("RELEASE SAVEPOINT merged")
            self._written += len(step.entries)
            for entry in step.entries if self._unfound else ():
                self._note_written(entry[1])
            return
        for half in halves(step.entries):
            self._write(half)

    def _write_one(self, entry: Entry) -> None:
        _, change, flags, _ = entry
        writer = self._writer(change.table)
        try:
            if not flags & REKEYED:
                writer.check_key(change.key or ())
            if flags & MOVED:
                writer.check_moves([change], self._dependencies.harmed_by_move[change.table])
            if change.op == "insert":
                is_found = bool(writer.write("insert", [(change, change.after or {})]))
            else:
                is_found = writer.write_one(change, may_be_cascaded=bool(flags & CASCADED))
        except StillReferred:
            self._waiting.add([entry])
            return
        except (DBAPIError, Mismatch) as error:
            raise _failure(entry, error) from None
        if not is_found and change.key and change.op == "update":
            first = self._unfound.pop((change.table, identity(change.key)), entry)
            self._unfound[change.table, identity(new_key(change))] = first
        elif not is_found and not flags & CASCADED:
            raise self._no_row(self._unfound.get((change.table, identity(change.key or {})), entry))
        self._note_written(change)
        self._written += 1

    def _no_row(self, entry: Entry) -> CannotApply:
        change, remedy = entry[1], REBUILD
        table = self._tables[change.table]
        if len(table.unique) > 1:
            remedy = f"If the source's identity is an index, {SAME_IDENTITY}. {remedy}"
        if self._target.foreign_keys and any(link.on_delete or link.follows for link in table.foreign_keys):
            remedy = f"If a cascade in the target has changed the row, give --no-foreign-keys. {remedy}"
        named = f"key {change.key!r:.200}" if change.key else "old values"
        return _cannot_apply(entry, f"the target has no row with the {named}", remedy)

    def _note_written(self, change: Change) -> None:
        if change.op == "delete":
            self._unfound.pop((change.table, identity(change.key or {})), None)

    def _truncate(self, entries: Sequence[Entry]) -> None:
        target = self._target
        names = sorted({entry[1].table for entry in entries}, key=self._dependencies.rank.__getitem__)
        try:
            if filled := [self._tables[name] for name in names if not target.is_empty(self._tables[name])]:
                if target.foreign_keys:
                    self._check_children(entries, [table.name for table in filled])
                target.clear(filled)
        except DBAPIError as error:
            raise _failure(entries[0], error) from None
        self._written += len(entries)

    def _check_children(self, entries: Sequence[Entry], names: Sequence[str]) -> None:
        """Refuses to empty a table while another, which is not emptied, may refer to its rows."""
        tables = {each.name: each for each in self._target.read_tables()}
        emptied = with_partitions(names, tables)
        for child in (table for name, table in tables.items() if name not in emptied and not table.is_partitioned):
            parents = emptied & {link.parent for link in child.foreign_keys}
            if parents and not self._target.is_empty(child):
                entry = next((entry for entry in entries if entry[1].table in parents), entries[0])
                remedy = "Drop that foreign key in the target, or give --no-foreign-keys"
                raise _cannot_apply(entry, f"the table must be emptied, but {child.name} refers to it", remedy)

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def _load(self, snapshot: Transaction) -> None:
        """Loads a snapshot, whose tables come parents first.

        Rows that may refer to later rows go to temporary tables first, and from there to their tables all at once.
        """
        dependencies, stages = self._dependencies, _Stages(self._target)
        staged = dependencies.cyclic | dependencies.recursive if self._target.foreign_keys else set()
        for name, changes in groupby(snapshot.changes, lambda change: change.table if change.op == "insert" else ""):
            entries = self._entries([(snapshot.id, changes)])
            if name and (table := self._tables[name]).heirs:
                cause = "its snapshot may include the rows of the tables that inherit from it"
                raise _cannot_apply(next(entries), cause, f"{own_rows_only(table)}. {RESYNC}")
            if name not in staged:
                stages.move()
                self._write(entries)
                continue
            for step in steps_of(entries, dependencies):
                stages.last = step.entries[0]
                rows = [(change, change.after or {}) for _, change, _, _ in step.entries]
                try:
                    self._written += self._writer(name).write("insert", rows, stages.of)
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

    def of(self, table: Table, columns: Columns) -> Table:
        key = (table.name, *columns)
        if key not in self._stages:
            self._stages[key] = self._target.stage(table, columns, len(self._stages)), table
        return self._stages[key][0]

    def move(self) -> None:
        if self._stages:
            try:
                self._target.unstage(list(self._stages.values()))
            except DBAPIError as error:
                raise _failure(self.last, error) from None
            self._stages.clear()


def _cannot_apply(entry: Entry, cause: str, remedy: str) -> CannotApply:
    return CannotApply(f"Cannot apply transaction {entry[0]} to {entry[1].table}: {cause}", remedy=remedy)


def _failure(entry: Entry, error: DBAPIError | Mismatch) -> Error:
    if isinstance(error, Mismatch):
        return _cannot_apply(entry, error.what, error.remedy)
    if isinstance(error, IntegrityError):
        remedy = (
            "If it is a foreign key, make it DEFERRABLE or give --no-foreign-keys. If it is a key that the source "
            f"defers, make it DEFERRABLE or replace it with a plain index. {_CONSTRAINT}"
        )
    elif isinstance(error, DataError):
        remedy = "Give the target's columns the source's types, and start again"
    else:
        return StoreUnavailable(
            f"The target failed during transaction {entry[0]} on {entry[1].table}: {message_of(error)}",
            remedy="Correct the cause, and start again. Nothing is lost",
        )
    return _cannot_apply(entry, message_of(error), remedy)

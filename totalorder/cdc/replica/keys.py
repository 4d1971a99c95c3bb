"""Decides which columns identify the row of a change, and which of its nulls may be omitted values. It has no I/O.

A record's key is the primary key, or else any unique index, whatever the table's replica identity is. The old row has
true values only in the identity's columns. Its other columns are null, or, if they are NOT NULL, their default or a
blank such as 0.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from totalorder.cdc.assembly.rows import unique
from totalorder.cdc.errors import RESYNC
from totalorder.cdc.replica.encoding import Mismatch, Schema, lossy_null
from totalorder.cdc.replica.exactness import (
    INLINE_DIGITS,
    INTEGERS,
    SAME_IDENTITY,
    TEXTS,
    arrives_as_null,
    full_identity,
    lacks_placeholder,
    leave_out,
)
from totalorder.cdc.replica.tables import Column, Table

Values = dict[str, Any]
Image = tuple[Values | None, Values | None, Values | None]
"""A key, an old row and a new row."""

_BLANKS = (
    "00000000-0000-0000-0000-000000000000",
    "1970-01-01T00:00:00.000000Z",
    "1970-01-01T00:00:00Z",
    "{}",
    "AA==",
    {"scale": 0, "value": "AA=="},
)
_ITEMS_WITH_PLACEHOLDER = ("int32", "int64", "string", "bytes", "Date", "Uuid", "Json")
_WITH_KNOWN_BLANKS = TEXTS | INTEGERS | {"uuid"}


def key_of(table: Table, key: Values | None, before: Values | None, after: Values | None) -> Values | None:
    """Returns the key that the target declares for a row, or None if the record's key does not identify it."""
    row = before or after or {}
    if table.identity_key and all(row.get(name) is not None for name in table.identity_key):
        return {name: row[name] for name in sorted(table.identity_key)}
    if key and not table.key and key.keys() in table.partly_unique and key.keys() not in table.unique:
        return None
    return key


def undeclared_key(table: Table, key: Values, before: Values, schema: Schema = None) -> Values | None:
    """Returns another unique key of the old row, if the connector may have made up a blank in the record's key."""
    blank = {name for name, value in key.items() if _is_blank(value)}
    if not blank or table.identity_key:
        return None
    for names in sorted(table.unique, key=lambda names: len(names & blank)):
        others = names - key.keys()
        if others and not blank <= names and all(_is_recorded(table, name, before, schema) for name in others):
            return {name: before[name] for name in sorted(names)}
    return None


def _is_blank(value: Any) -> bool:
    return not value or value in _BLANKS


def _is_recorded(table: Table, name: str, before: Values, schema: Schema = None) -> bool:
    """Returns whether a value of the old row is certainly the source's."""
    column, value = table.columns[name], before.get(name)
    may_be_default = column.has_default if schema is None else value == schema.get(name, {}).get("default")
    return column.kind in _WITH_KNOWN_BLANKS and not _is_blank(value) and not may_be_default


def fragile_columns(table: Table, excluded: Collection[str], schema: Schema = None) -> list[str]:
    """Returns the columns in which a null may stand for a large value that an update did not change."""
    written = (column for column in table.columns.values() if not column.is_computed and column.name not in excluded)
    return [column.name for column in written if _is_fragile(column, (schema or {}).get(column.name))]


def _is_fragile(column: Column, field: Mapping[str, Any] | None) -> bool:
    """The target may keep an array or a number as text, and then only the schema shows the source's type."""
    if field is None:
        return lacks_placeholder(column)
    if field["type"] != "array":
        return field["type"] == "struct" or (field["type"] == "bytes" and lacks_placeholder(column))
    items = field["items"]
    has_placeholder = items.get("name", items["type"]).rpartition(".")[2] in _ITEMS_WITH_PLACEHOLDER
    return not has_placeholder or lacks_placeholder(column)


def doubtful_nulls(fragile: Collection[str], before: Mapping[str, Any] | None, after: Mapping[str, Any]) -> list[str]:
    """Returns the columns whose null is right only if they had no large value. Under FULL, `before` would have it."""
    return [name for name in fragile if after.get(name, True) is None and (not before or before.get(name) is None)]


def may_be_large(value: Any) -> bool:
    """Returns whether the source may store an array or an encoded number out of line. A wide row does so with most."""
    if isinstance(value, dict):
        value = value.get("value")
    return bool(value) and (isinstance(value, list) or len(str(value)) > INLINE_DIGITS // 2)


def doubtful_null(table: Table, column: str, *, may_be_full: bool = False) -> Mismatch:
    """Returns the error for a null that would replace a value which may be large."""
    if_full = "If the source's REPLICA IDENTITY is FULL, give a PostgreSQL target's table the same, and start again. "
    return Mismatch(
        f"the update has null for the column {column!r}, which the connector also sends for an unchanged large value",
        remedy=f"{if_full if may_be_full else ''}{full_identity(table)}. {RESYNC}. {leave_out(table, column)}",
    )


@dataclass
class Seen:
    """The fragile columns in which a table has had large values, and the columns of its last scanned row."""

    large: set[str] = field(default_factory=set)
    columns: Collection[str] = ()


class SnapshotKeys:
    """Prepares the rows of snapshots, and the changes that overlap them, for being merged by key.

    The writer sees only the result of that merge, so what it would refuse is refused here.
    """

    def __init__(self, table: Table, excluded: Collection[str], seen: Seen) -> None:
        self._table, self._fragile = table, fragile_columns(table, excluded)
        self._computed = {name for name, column in table.columns.items() if column.is_computed}
        self._excluded, self._seen = set(excluded), seen
        self._lossy = [column for column in table.columns.values() if arrives_as_null(column)]

    def __call__(self, op: str, key: Values | None, before: Values | None, after: Values | None) -> Image:
        """Returns the row with the key that identifies it. `op` is "read" for a scanned row. Raises Mismatch."""
        table = self._table
        key = key_of(table, key, before, after)
        if key and before and table.identity != "full" and (other := undeclared_key(table, key, before)):
            raise Mismatch(
                f"a change during the snapshot has the key {key!r:.200}, but may mean the row {other!r:.200}",
                remedy=f"To continue, {SAME_IDENTITY}",
            )
        if after and self._fragile:
            self._seen.large.update(name for name in self._fragile if may_be_large(after.get(name)))
            if op == "update" and key and not self._is_whole(key, before, after):
                for name in doubtful_nulls(self._seen.large, before, after):
                    raise doubtful_null(table, name, may_be_full=bool(before))

        # Rows without a key are compared whole. Only a snapshot has computed columns, and excluded ones may differ.
        if self._computed or self._excluded:
            ignored = self._computed | self._excluded.difference(key or ())
            before, after = (row and {n: v for n, v in row.items() if n not in ignored} for row in (before, after))
        if op == "read":
            self._seen.columns = (after or {}).keys()
        elif before and not unique(key):
            self._check_comparable(before)
        return key, before, after

    def _check_comparable(self, before: Values) -> None:
        """Refuses an old row without a key that might not equal the scanned row that it stands for."""
        if self._seen.columns and before.keys() != self._seen.columns:
            raise Mismatch("it has rows without a key, and its columns changed during the snapshot", remedy=RESYNC)
        for column in self._lossy:
            if before.get(column.name, True) is None:
                raise lossy_null(self._table, column)

    def _is_whole(self, key: Values, before: Values | None, after: Values) -> bool:
        """Returns whether the old row comes from REPLICA IDENTITY FULL. Without it, only a new key has an old row."""
        table = self._table
        if not before:
            return False
        if table.identity == "full" or key.items() <= after.items():
            return True
        return any(_is_recorded(table, name, before) for name in table.columns.keys() - key.keys())

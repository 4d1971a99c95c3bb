"""Remembers the column types with which the target's rows were written, because a new type may mean new values.

`ALTER TABLE … TYPE` rewrites the source's rows and sends none of them. The first later record has the new type in its
schema. Without schemas, only the target's own column shows the change.
"""

import json
from collections.abc import Collection, Mapping
from typing import Any

from sqlalchemy import Connection, inspect, text

from totalorder.cdc.errors import RESYNC
from totalorder.cdc.replica.encoding import Mismatch, Schema
from totalorder.cdc.replica.tables import Table

_TABLE = "totalorder_columns"
_EXCLUDED = "excluded"
_CREATE = "CREATE TABLE totalorder_columns (name TEXT PRIMARY KEY, types TEXT NOT NULL)"
_READ = "SELECT name, types FROM totalorder_columns"
_WRITE = """
INSERT INTO totalorder_columns (name, types) VALUES (:name, :types)
ON CONFLICT (name) DO UPDATE SET types = excluded.types
"""

Types = Mapping[str, Mapping[str, str]]
"""The type of each column, under "sent" if it is from a schema, or else under "declared"."""


class ColumnTypes:
    """The types of each table, or of each partitioned table with all its partitions. It commits its own table.

    Args:
        connection: The target's connection, without an open transaction.
        skip: The values of --skip. TRANSACTION:types accepts the new types in that transaction.
    """

    def __init__(self, connection: Connection, skip: Collection[str]) -> None:
        self._connection = connection
        self._skip = skip
        self._changed: dict[str, Types] = {}
        """The types that differ in the open transaction."""

        if not inspect(connection).has_table(_TABLE):
            connection.execute(text(_CREATE))
        self._stored = {name: json.loads(types) for name, types in connection.execute(text(_READ))}
        connection.commit()

    def begin(self) -> None:
        """Starts from the committed types."""
        self._changed = {}

    def forget(self, root: str) -> None:
        """Accepts any types for a table whose rows are all replaced."""
        self._changed[root] = {}

    def check(self, transaction: str, root: str, table: Table, schema: Schema, excluded: Collection[str]) -> None:
        """Notes the types of a change. Raises Mismatch if a column had another."""
        if schema is None:
            origin = "declared"
            types = {name: column.declared for name, column in table.columns.items()}
        else:
            origin = "sent"
            types = {name: _type_of(field) for name, field in schema.items()}
        types |= dict.fromkeys(excluded, _EXCLUDED)

        former = self._changed.get(root, self._stored.get(root, {})).get(origin, {})
        for name in sorted(types.keys() & former.keys()):
            if types[name] not in (former[name], _EXCLUDED) and f"{transaction}:types" not in self._skip:
                raise _changed(transaction, name, former[name], types[name])
        if types != former:
            self._changed[root] = {origin: types}

    def save(self) -> None:
        """Writes the changed types in the open transaction."""
        for name, types in self._changed.items():
            self._connection.execute(text(_WRITE), {"name": name, "types": json.dumps(types)})

    def committed(self) -> None:
        """Notes that the transaction has committed."""
        self._stored |= self._changed


def _changed(transaction: str, column: str, old: str, new: str) -> Mismatch:
    if old == _EXCLUDED:
        return Mismatch(f"the column {column!r} was excluded, so the target lacks its earlier values", remedy=RESYNC)
    return Mismatch(
        f"the type of the column {column!r} has changed from {old} to {new}, and the source does not send the values "
        "that ALTER TABLE rewrites",
        remedy=f"If every row has kept its value, as with a wider type and no USING, give --skip {transaction}:types, "
        f"which discards nothing. Otherwise give the target's column the new type. {RESYNC}",
    )


def _type_of(field: Mapping[str, Any]) -> str:
    """Describes a schema without what leaves values alone, such as the default or the labels of an enum."""
    if field["type"] == "array":
        return f"{_type_of(field['items'])}[]"
    name: str = field.get("name", field["type"]).rpartition(".")[2]
    scale = field.get("parameters", {}).get("scale")
    return name if scale is None else f"{name}({scale})"

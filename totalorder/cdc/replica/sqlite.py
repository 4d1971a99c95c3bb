"""SQLite as the target. A column's declared type is read as the name of a PostgreSQL type."""

import re
from collections.abc import Collection, Sequence
from itertools import groupby
from typing import Any

from sqlalchemy import Row
from sqlalchemy.exc import IntegrityError

from totalorder.cdc.replica.tables import Column, ForeignKey, Table, qualified
from totalorder.cdc.replica.target import Columns, Rows, Target

_TABLES = r"SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite\_%' ESCAPE '\'"
_COLUMNS = "SELECT name, type, pk, hidden, dflt_value FROM pragma_table_xinfo(?)"
_FOREIGN_KEYS = (
    'SELECT id, "table", on_update, on_delete, "from", "to" FROM pragma_foreign_key_list(?) ORDER BY id, seq'
)
_UNIQUE = """
SELECT i.name, i.partial, c.name FROM pragma_index_list(?) AS i, pragma_index_info(i.name) AS c
WHERE i."unique" ORDER BY 1
"""
_ACTIONS = {"CASCADE": "delete", "SET NULL": "update", "SET DEFAULT": "update"}
_AFFINITIES = {"int": "numeric", "char|clob|text": "text", "blob|^$": "blob", "real|floa|doub": "real", "": "numeric"}
"""SQLite's rules for declared types. The first match counts, and integer affinity stores values as numeric does."""
_MODIFIERS = re.compile(r"\s*\(\s*(\d+)\s*(?:,\s*(-?\d+)\s*)?\)")
_KINDS = {
    "numeric": ("numeric", "decimal"),
    "float8": ("real", "float", "float4", "float8", "double", "double precision"),
    "int2": ("int2", "smallint"),
    "bool": ("bool", "boolean"),
    **{name: (name,) for name in ("oid", "timetz", "inet", "cidr", "macaddr", "citext", "ltree", "tsvector")},
    "bytea": ("bytea", "blob"),
    "time": ("time", "time without time zone"),
    "timestamp": ("timestamp", "timestamp without time zone", "datetime"),
    "timestamptz": ("timestamptz", "timestamp with time zone"),
    **{name: (name,) for name in ("date", "interval", "money", "xml", "name", "tsquery", "jsonpath", "pg_lsn")},
}
_KIND_OF = {name: kind for kind, names in _KINDS.items() for name in names}


class SqliteTarget(Target):
    """A database file. The table `orders` is the source's `public.orders`, and `"sales.orders"` has its own schema."""

    takes_text = False
    _TEMPORARY = "temp"

    def prepare(self) -> None:
        self.run("PRAGMA journal_mode = WAL")  # Otherwise a reader would block the commits.
        self.run(f"PRAGMA foreign_keys = {'ON' if self.foreign_keys else 'OFF'}")
        self.connection.commit()

    def read_tables(self) -> list[Table]:
        execute = self.connection.exec_driver_sql
        version = self._version()
        found = {name: execute(_COLUMNS, (name,)).all() for (name,) in self.run(_TABLES).all()}
        keys = {name: frozenset(column.name for column in columns if column.pk) for name, columns in found.items()}
        spelled = {name.lower(): name for name in found}
        tables = []
        for name, columns in found.items():
            links = []
            for (_, written, on_update, on_delete), parts in groupby(
                execute(_FOREIGN_KEYS, (name,)), lambda row: row[:4]
            ):
                if parent := spelled.get(written.lower()):
                    links.append(
                        ForeignKey(
                            parent=qualified(parent),
                            columns=_pairs(list(parts), found[parent]),
                            follows=on_update in _ACTIONS,
                            on_delete=_ACTIONS.get(on_delete, ""),
                        )
                    )
            unique, partly_unique = self._unique_indexes(name)
            identities = (names for index, names in unique.items() if index.endswith("replica_identity"))
            identity_key = next(identities, frozenset())
            tables.append(
                Table(
                    name=qualified(name),
                    path=("main", name),
                    columns={each.name: _column(each) for each in columns},
                    key=keys[name],
                    unique=tuple(filter(None, dict.fromkeys((keys[name], *unique.values())))),
                    partly_unique=tuple(partly_unique),
                    identity="index" if identity_key else "default",
                    identity_key=identity_key,
                    version=version,
                    foreign_keys=tuple(links),
                )
            )
        return tables

    def _unique_indexes(self, table: str) -> tuple[dict[str, frozenset[str]], list[frozenset[str]]]:
        """Returns the columns of the plain unique indexes by name, and those of the other unique indexes."""
        plain, others = {}, []
        for (index, is_partial), rows in groupby(self.connection.exec_driver_sql(_UNIQUE, (table,)), lambda r: r[:2]):
            names = frozenset(row[2] for row in rows)
            if is_partial or None in names:
                others.append(names - {None})
            else:
                plain[index] = names
        return plain, others

    def _version(self) -> str:
        return str(self.run("PRAGMA schema_version").scalar())

    def begin(self) -> None:
        self.run("BEGIN IMMEDIATE")
        self.run("PRAGMA defer_foreign_keys = ON")

    def commit(self) -> str | None:
        try:
            self.run("COMMIT")
        except IntegrityError:  # The transaction is still open, and the error names no table.
            return self.violation() or "a foreign key is violated"
        return super().commit()

    def violation(self) -> str | None:
        row = self.run('SELECT "table", parent FROM pragma_foreign_key_check LIMIT 1').first()
        if row is None:
            return None
        return f"a row of {qualified(row.table)} violates its foreign key to {qualified(row.parent)}"

    def versions(self, tables: Sequence[Table]) -> list[str]:
        return [self._version()] * len(tables)

    def _matching(self, table: Table, matched: Columns, one_of: Collection[str] | None) -> str:
        return f"FROM {self._name(table)} AS t WHERE {self._where(table, matched, keyless=one_of is not None)}"

    def _select(self, query: str, rows: Rows) -> Sequence[Row[Any]]:
        return [found for row in rows for found in self.connection.exec_driver_sql(query, tuple(row))]

    def _address(self, table: Table, alias: str) -> str:
        names = map(self._quote, sorted(table.key)) if table.key else ["_rowid_"]
        return ", ".join(f"{alias}.{name}" for name in names)

    def insert(self, table: Table, columns: Columns, rows: Rows) -> None:
        marks = ", ".join("?" * len(columns))
        self._run_with(f"INSERT OR ABORT INTO {self._name(table)} ({self._names(columns)}) VALUES ({marks})", rows)

    def update(
        self, table: Table, assigned: Columns, matched: Columns, rows: Rows, *, one_of: Collection[str] | None = None
    ) -> int:
        values = ", ".join(f"{self._quote(column.name)} = ?" for column in assigned)
        where = self._where(table, matched, keyless=one_of is not None)
        return self._run_with(f"UPDATE OR ABORT {self._name(table)} SET {values} WHERE {where}", rows)

    def delete(self, table: Table, matched: Columns, rows: Rows, *, one_of: Collection[str] | None = None) -> int:
        where = self._where(table, matched, keyless=one_of is not None)
        return self._run_with(f"DELETE FROM {self._name(table)} WHERE {where}", rows)

    def clear(self, tables: Sequence[Table]) -> None:
        for table in reversed(tables):
            self.run(f"DELETE FROM {self._name(table)}")

    def _where(self, table: Table, matched: Columns, *, keyless: bool) -> str:
        same = " AND ".join(f"{self._quote(column.name)} IS ?" for column in matched)
        return f"_rowid_ = (SELECT _rowid_ FROM {self._name(table)} WHERE {same} LIMIT 1)" if keyless else same

    def _run_with(self, statement: str, rows: Rows) -> int:
        return self.connection.exec_driver_sql(statement, list(map(tuple, rows))).rowcount


def _pairs(parts: Sequence[Any], parent_columns: Sequence[Any]) -> tuple[tuple[str, str], ...]:
    """Pairs the columns of a foreign key. One that names none of the parent's columns refers to its primary key."""
    key = {column.pk: column.name for column in parent_columns}
    return tuple((own, referred or key.get(at, "")) for at, (*_, own, referred) in enumerate(parts, 1))


def _column(row: Any) -> Column:
    name, declared = row.name, row.type
    modifiers = _MODIFIERS.search(declared)
    words = " ".join(_MODIFIERS.sub(" ", declared).lower().removesuffix("[]").split())
    kind = _KIND_OF.get(words, "text")
    digits = None if modifiers is None else int(modifiers[2] or 0) if kind == "numeric" else int(modifiers[1])
    affinity = next(affinity for pattern, affinity in _AFFINITIES.items() if re.search(pattern, declared.lower()))
    length = int(modifiers[1]) if modifiers and kind == "numeric" else None
    return Column(
        name=name,
        kind=kind,
        declared=declared,
        length=length,
        affinity=affinity,
        digits=digits,
        is_array=declared.endswith("[]"),
        has_default=row.dflt_value is not None,
        is_computed=row.hidden > 0,
    )

"""SQLite as the target. A column's declared type is read as the name of a PostgreSQL type."""

import re
from collections.abc import Sequence
from itertools import groupby

from sqlalchemy.exc import IntegrityError

from totalorder.cdc.replica.tables import Column, ForeignKey, Table
from totalorder.cdc.replica.target import Columns, Rows, Target

_TABLES = r"SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite\_%' ESCAPE '\'"
_COLUMNS = "SELECT name, type, pk, hidden FROM pragma_table_xinfo(?)"
_FOREIGN_KEYS = 'SELECT id, "table", on_update, "to" FROM pragma_foreign_key_list(?) ORDER BY id'
_MODIFIERS = re.compile(r"\s*\(\s*(\d+)\s*(?:,\s*(-?\d+)\s*)?\)")
_KINDS = {
    "numeric": ("numeric", "decimal"),
    "float8": ("real", "float", "float4", "float8", "double", "double precision"),
    "bytea": ("bytea", "blob"),
    "time": ("time", "time without time zone"),
    "timestamp": ("timestamp", "timestamp without time zone", "datetime"),
    "timestamptz": ("timestamptz", "timestamp with time zone"),
    **{name: (name,) for name in ("date", "interval", "money")},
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
        found = {name: execute(_COLUMNS, (name,)).all() for (name,) in self.run(_TABLES).all()}
        keys = {name: frozenset(column.name for column in columns if column.pk) for name, columns in found.items()}
        spelled = {name.lower(): name for name in found}
        tables = []
        for name, columns in found.items():
            links = []
            for (_, written, on_update), parts in groupby(execute(_FOREIGN_KEYS, (name,)), lambda row: row[:3]):
                if parent := spelled.get(written.lower()):
                    links.append(
                        ForeignKey(
                            parent=_source_name(parent),
                            parent_columns=frozenset(part.to for part in parts if part.to) or keys[parent],
                            follows=on_update not in ("NO ACTION", "RESTRICT"),
                        )
                    )
            tables.append(
                Table(
                    name=_source_name(name),
                    path=("main", name),
                    columns={each.name: _column(each.name, each.type, is_computed=each.hidden > 0) for each in columns},
                    key=keys[name],
                    foreign_keys=tuple(links),
                )
            )
        return tables

    def begin(self) -> None:
        self.run("BEGIN IMMEDIATE")
        self.run("PRAGMA defer_foreign_keys = ON")

    def commit(self) -> str | None:
        try:
            self.run("COMMIT")
        except IntegrityError:  # The transaction is still open, and the error names no table.
            child, _, parent, _ = self.run("SELECT * FROM pragma_foreign_key_check LIMIT 1").one()
            return f"a row of {_source_name(child)} violates its foreign key to {_source_name(parent)}"
        return super().commit()

    def insert(self, table: Table, columns: Columns, rows: Rows) -> None:
        marks = ", ".join("?" * len(columns))
        self._run_with(f"INSERT OR ABORT INTO {self._name(table)} ({self._names(columns)}) VALUES ({marks})", rows)

    def update(self, table: Table, assigned: Columns, matched: Columns, rows: Rows, *, keyless: bool = False) -> int:
        values = ", ".join(f"{self._quote(column.name)} = ?" for column in assigned)
        where = self._where(table, matched, keyless=keyless)
        return self._run_with(f"UPDATE OR ABORT {self._name(table)} SET {values} WHERE {where}", rows)

    def delete(self, table: Table, matched: Columns, rows: Rows, *, keyless: bool = False) -> int:
        where = self._where(table, matched, keyless=keyless)
        return self._run_with(f"DELETE FROM {self._name(table)} WHERE {where}", rows)

    def truncate(self, tables: Sequence[Table]) -> None:
        for table in reversed(tables):
            self.run(f"DELETE FROM {self._name(table)}")

    def _where(self, table: Table, matched: Columns, *, keyless: bool) -> str:
        same = " AND ".join(f"{self._quote(column.name)} IS ?" for column in matched)
        return f"_rowid_ = (SELECT _rowid_ FROM {self._name(table)} WHERE {same} LIMIT 1)" if keyless else same

    def _run_with(self, statement: str, rows: Rows) -> int:
        return self.connection.exec_driver_sql(statement, list(map(tuple, rows))).rowcount


def _source_name(name: str) -> str:
    return name if "." in name else f"public.{name}"


def _column(name: str, declared: str, *, is_computed: bool) -> Column:
    modifiers = _MODIFIERS.search(declared)
    words = " ".join(_MODIFIERS.sub(" ", declared).lower().removesuffix("[]").split())
    kind = _KIND_OF.get(words, "text")
    digits = None if modifiers is None else int(modifiers[2] or 0) if kind == "numeric" else int(modifiers[1])
    return Column(name=name, kind=kind, digits=digits, is_array=declared.endswith("[]"), is_computed=is_computed)

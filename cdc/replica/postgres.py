"""PostgreSQL as the target. A statement takes all its rows as one JSON array, and the server converts the values."""

import json
from collections.abc import Sequence

from sqlalchemy.exc import IntegrityError, ProgrammingError

from totalorder.cdc.replica import catalog
from totalorder.cdc.replica.encoding import Mismatch
from totalorder.cdc.replica.tables import Column, Table
from totalorder.cdc.replica.target import Columns, Rows, Target
from totalorder.errors import SettingsError

# The partitioned tables that have a foreign key, and whose partitions are all among the named tables.
_WHOLE = """
SELECT oid::regclass::text FROM pg_class c
WHERE relkind = 'p' AND EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND contype = 'f')
    AND (SELECT bool_and(relid = ANY (%s::text[]::regclass[])) FROM pg_partition_tree(c.oid) WHERE isleaf)
"""
_ROWS = "jsonb_array_elements(%s::jsonb) AS r(v)"


def _refuse(value: object) -> None:
    raise Mismatch(
        f"unknown encoding of the value {value!r:.80}", remedy="Give the target's columns the source's types"
    )


_encode = json.JSONEncoder(separators=(",", ":"), check_circular=False, default=_refuse).encode


class PostgresTarget(Target):
    """PostgreSQL 12 or newer."""

    takes_text = True
    _OVERRIDING = "OVERRIDING SYSTEM VALUE"
    _TEMPORARY = "pg_temp"

    def prepare(self) -> None:
        if not self.foreign_keys:
            try:
                self.run("SET session_replication_role = replica")
            except ProgrammingError:
                raise SettingsError(
                    "Permission denied: --no-foreign-keys sets session_replication_role, and this user may not",
                    remedy="As a superuser, run GRANT SET ON PARAMETER session_replication_role TO the user",
                ) from None
        self.run("SET jit = off")  # Compiling a statement takes longer than running it.
        self.connection.commit()

    def read_tables(self) -> list[Table]:
        return catalog.read_tables(self.connection, with_triggers=self.foreign_keys)

    def begin(self) -> None:
        self.run("SET CONSTRAINTS ALL DEFERRED")

    def insert(self, table: Table, columns: Columns, rows: Rows) -> None:
        values = ", ".join(_value(column, at) for at, column in enumerate(columns))
        into = f"{self._name(table)} ({self._names(columns)}) {self._OVERRIDING}"
        self._run_with(f"INSERT INTO {into} SELECT {values} FROM {_ROWS}", rows)

    def update(self, table: Table, assigned: Columns, matched: Columns, rows: Rows, *, keyless: bool = False) -> int:
        values = ", ".join(f"{self._quote(column.name)} = {_value(column, at)}" for at, column in enumerate(assigned))
        where = self._where(table, matched, len(assigned), keyless=keyless)
        return self._run_with(f"UPDATE {self._own_rows(table)} AS t SET {values} FROM {_ROWS} WHERE {where}", rows)

    def delete(self, table: Table, matched: Columns, rows: Rows, *, keyless: bool = False) -> int:
        where = self._where(table, matched, 0, keyless=keyless)
        return self._run_with(f"DELETE FROM {self._own_rows(table)} AS t USING {_ROWS} WHERE {where}", rows)

    def truncate(self, tables: Sequence[Table]) -> None:
        try:
            with self.connection.begin_nested():
                self.run("SET CONSTRAINTS ALL IMMEDIATE")  # A table with pending checks cannot be truncated.
        except IntegrityError:  # The source's transaction has yet to satisfy a deferred constraint.
            self._run_together([f"DELETE FROM {self._own_rows(table)}" for table in tables])
            return
        # PostgreSQL empties a referenced table only together with its children, and partitions do not count as those.
        names = [self._name(table).replace("%%", "%") for table in tables]
        whole = [name.replace("%", "%%") for (name,) in self.connection.exec_driver_sql(_WHOLE, (names,))]
        self.run(f"TRUNCATE {', '.join([*map(self._own_rows, tables), *whole])}")
        self.begin()

    def _run_together(self, statements: Sequence[str]) -> None:
        *others, last = statements
        parts = ", ".join(f"part_{at} AS ({statement})" for at, statement in enumerate(others))
        self.run(f"WITH {parts} {last}" if others else last)

    def _own_rows(self, table: Table) -> str:
        return self._name(table) if table.is_partitioned else f"ONLY {self._name(table)}"

    def _where(self, table: Table, matched: Columns, first: int, *, keyless: bool) -> str:
        pairs = [(self._quote(column.name), _value(column, at)) for at, column in enumerate(matched, first)]
        if not keyless:
            return " AND ".join(f"t.{name} = {value}" for name, value in pairs)
        # Some types, such as json, have no equality.
        same = " AND ".join(f"o.{name}::text IS NOT DISTINCT FROM {value}::text" for name, value in pairs)
        first_equal = f"SELECT o.tableoid, o.ctid FROM {self._own_rows(table)} AS o WHERE {same} LIMIT 1"
        return f"(t.tableoid, t.ctid) = (SELECT * FROM ({first_equal}) AS found)"

    def _run_with(self, statement: str, rows: Rows) -> int:
        return self.connection.exec_driver_sql(statement, (_encode(rows),)).rowcount


def _value(column: Column, at: int) -> str:
    return f"(r.v->>{at})::{column.cast}"

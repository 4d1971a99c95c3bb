"""PostgreSQL as the target. A statement takes all its rows as one JSON array, and the server converts the values."""

import json
import logging
from collections.abc import Collection, Sequence
from typing import Any

from sqlalchemy import Row
from sqlalchemy.exc import IntegrityError, ProgrammingError

from totalorder.cdc.replica import catalog
from totalorder.cdc.replica.encoding import Mismatch
from totalorder.cdc.replica.tables import Column, Table
from totalorder.cdc.replica.target import Columns, Rows, Target, message_of
from totalorder.errors import SettingsError

_LOG = logging.getLogger("totalorder.cdc")
_SET_NEXT = """
SELECT setval(coalesce(pg_get_serial_sequence(t, c), pg_get_serial_sequence(pg_partition_root(t::regclass)::text, c)),
    %s, false)
FROM (VALUES (%s::text, %s::text)) AS given(t, c)
"""
_ROWS = "jsonb_array_elements(%s::jsonb) AS r(v)"


def _refuse(value: object) -> None:
    raise Mismatch(
        f"unknown encoding of a value of type {type(value).__name__}",
        remedy="Give the target's columns the source's types",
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

    def update(
        self, table: Table, assigned: Columns, matched: Columns, rows: Rows, *, one_of: Collection[str] | None = None
    ) -> int:
        for at, column in enumerate(assigned):
            if column.is_fixed:  # It accepts only the next value of its sequence.
                self.connection.exec_driver_sql(_SET_NEXT, (rows[0][at], self._bound_name(table), column.name))
        values = ", ".join(
            f"{self._quote(column.name)} = {'DEFAULT' if column.is_fixed else _value(column, at)}"
            for at, column in enumerate(assigned)
        )
        where = self._where(table, matched, len(assigned), one_of)
        return self._run_with(f"UPDATE {self._own_rows(table)} AS t SET {values} FROM {_ROWS} WHERE {where}", rows)

    def delete(self, table: Table, matched: Columns, rows: Rows, *, one_of: Collection[str] | None = None) -> int:
        where = self._where(table, matched, 0, one_of)
        return self._run_with(f"DELETE FROM {self._own_rows(table)} AS t USING {_ROWS} WHERE {where}", rows)

    def _matching(self, table: Table, matched: Columns, one_of: Collection[str] | None) -> str:
        return f"FROM {self._own_rows(table)} AS t, {_ROWS} WHERE {self._where(table, matched, 0, one_of)}"

    def _select(self, query: str, rows: Rows) -> Sequence[Row[Any]]:
        return self.connection.exec_driver_sql(query, (_encode(rows),)).all()

    def _address(self, table: Table, alias: str) -> str:  # noqa: ARG002
        return f"{alias}.tableoid, {alias}.ctid::text"

    def versions(self, tables: Sequence[Table]) -> list[str]:
        return catalog.read_versions(self.connection, list(map(self._bound_name, tables)))

    def clear(self, tables: Sequence[Table]) -> None:
        # TRUNCATE would block readers, and show empty tables to those with an older snapshot.
        is_unchecked = self.foreign_keys and any(table.foreign_keys for table in tables) and self._stop_checking()
        self._run_together([f"DELETE FROM {self._own_rows(table)}" for table in tables])
        if is_unchecked:
            self.run("SET LOCAL session_replication_role = DEFAULT")

    def _stop_checking(self) -> bool:
        """Turns foreign keys off if this user may. Without an index, each deleted parent scans all its children."""
        try:
            with self.connection.begin_nested():
                self.run("SET LOCAL session_replication_role = replica")
        except ProgrammingError:
            _LOG.warning(
                "Emptying tables with their foreign keys enforced. If that is slow, index the referring columns, or "
                "run GRANT SET ON PARAMETER session_replication_role TO the user"
            )
            return False
        return True

    def violation(self) -> str | None:
        try:
            self.run("SET CONSTRAINTS ALL IMMEDIATE")
        except IntegrityError as error:
            return message_of(error)
        return None

    def _bound_name(self, table: Table) -> str:
        return self._name(table).replace("%%", "%")

    def _run_together(self, statements: Sequence[str]) -> None:
        *others, last = statements
        parts = ", ".join(f"part_{at} AS ({statement})" for at, statement in enumerate(others))
        self.run(f"WITH {parts} {last}" if others else last)

    def _own_rows(self, table: Table) -> str:
        return self._name(table) if table.is_partitioned else f"ONLY {self._name(table)}"

    def _where(self, table: Table, matched: Columns, first: int, one_of: Collection[str] | None) -> str:
        parts = [(column, self._quote(column.name), _value(column, at)) for at, column in enumerate(matched, first)]
        if one_of is None:
            return " AND ".join(f"t.{name} = {value}" for _, name, value in parts)
        same = " AND ".join(
            f"o.{name} = {value}" if column.name in one_of else _is_same(column, f"o.{name}", value)
            for column, name, value in parts
        )
        first_equal = f"SELECT o.tableoid, o.ctid FROM {self._own_rows(table)} AS o WHERE {same} LIMIT 1"
        return f"(t.tableoid, t.ctid) = (SELECT * FROM ({first_equal}) AS found)"

    def _run_with(self, statement: str, rows: Rows) -> int:
        return self.connection.exec_driver_sql(statement, (_encode(rows),)).rowcount


def _value(column: Column, at: int) -> str:
    return f"(r.v->>{at})::{column.cast}"


def _is_same(column: Column, stored: str, value: str) -> str:
    """Compares texts, because some types, such as json, have no equality. A declared scale adds zeros to the text."""
    cast = "" if column.kind == "numeric" else "::text"
    return f"{stored}{cast} IS NOT DISTINCT FROM {value}{cast}"

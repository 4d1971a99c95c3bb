"""PostgreSQL as the target. A statement takes all its rows as one JSON array, and the server converts the values."""

import json
from collections import defaultdict
from collections.abc import Sequence

from sqlalchemy.exc import IntegrityError, ProgrammingError

from totalorder.cdc.replica.encoding import Mismatch
from totalorder.cdc.replica.tables import Column, ForeignKey, Table
from totalorder.cdc.replica.target import Columns, Rows, Target
from totalorder.errors import SettingsError

_TABLES = """
SELECT c.oid, n.nspname, c.relname, c.relkind = 'p',
    array(SELECT a.attname::text FROM pg_constraint k JOIN pg_attribute a ON a.attnum = ANY (k.conkey)
        WHERE a.attrelid = c.oid AND k.conrelid = c.oid AND k.contype = 'p'),
    array(SELECT tgname::text FROM pg_trigger WHERE tgrelid = c.oid AND NOT tgisinternal AND tgenabled = 'O'),
    has_schema_privilege(n.oid, 'USAGE') AND (SELECT bool_and(has_table_privilege(c.oid, needed))
        FROM unnest(array['SELECT', 'INSERT', 'UPDATE', 'DELETE', 'TRUNCATE']) AS needed)
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.relkind IN ('r', 'p') AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
    AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
"""
# The recursion goes from domains to their base types, and from arrays to their elements.
_COLUMNS = """
WITH RECURSIVE found AS (
    SELECT attrelid, attnum, attname, attgenerated, attidentity, atttypid AS type, atttypmod AS modifier,
        false AS is_array
    FROM pg_attribute WHERE attnum > 0 AND NOT attisdropped AND attrelid = ANY (%s::oid[])
    UNION ALL
    SELECT attrelid, attnum, attname, attgenerated, attidentity,
        CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END, greatest(modifier, typtypmod),
        is_array OR typtype <> 'd'
    FROM found JOIN pg_type t ON t.oid = type WHERE typtype = 'd' OR typcategory = 'A'
)
SELECT attrelid, attname, CASE typtype WHEN 'e' THEN 'enum' WHEN 'r' THEN 'range' ELSE typname::text END, modifier,
    is_array, format_type(type, -1), attgenerated <> '', attidentity = 'a'
FROM found JOIN pg_type t ON t.oid = type WHERE typtype <> 'd' AND typcategory <> 'A' ORDER BY attrelid, attnum
"""
_FOREIGN_KEYS = """
SELECT conrelid, coalesce(part.relid::oid, confrelid), confupdtype IN ('c', 'n', 'd'),
    array(SELECT attname::text FROM pg_attribute WHERE attrelid = confrelid AND attnum = ANY (confkey))
FROM pg_constraint LEFT JOIN LATERAL pg_partition_tree(confrelid) AS part ON true WHERE contype = 'f'
"""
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
        found = self.run(_TABLES).all()
        names = {oid: f"{schema}.{name}" for oid, schema, name, *_ in found}
        columns: dict[int, dict[str, Column]] = defaultdict(dict)
        described = self.connection.exec_driver_sql(_COLUMNS, (list(names),))
        for oid, name, kind, modifier, is_array, cast, is_computed, is_fixed in described:
            columns[oid][name] = Column(
                name=name,
                kind=kind,
                digits=_digits(kind, modifier),
                is_array=is_array,
                cast=_cast(cast, is_array=is_array),
                is_computed=is_computed,
                is_fixed=is_fixed,
            )
        links = defaultdict(list)
        for oid, parent, follows, parent_columns in self.run(_FOREIGN_KEYS):
            if parent in names:
                links[oid].append(
                    ForeignKey(parent=names[parent], parent_columns=frozenset(parent_columns), follows=follows)
                )
        return [
            Table(
                name=names[oid],
                path=(schema, name),
                columns=columns[oid],
                key=frozenset(key),
                foreign_keys=tuple(links[oid]),
                triggers=tuple(triggers) if self.foreign_keys else (),
                is_partitioned=is_partitioned,
                is_writable=is_writable,
            )
            for oid, schema, name, is_partitioned, key, triggers, is_writable in found
        ]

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


def _cast(name: str, *, is_array: bool) -> str:
    """Returns the cast for a type's quoted name. Money goes through numeric, because its text depends on the locale."""
    steps = ("numeric", name) if name == "money" else (name.replace("%", "%%"),)
    return "::".join(f"{step}[]" if is_array else step for step in steps)


def _digits(kind: str, modifier: int) -> int | None:
    if modifier < 0 or kind not in ("numeric", "time", "timestamp"):
        return None
    # The scale of a numeric is in 11 bits, and can be negative.
    return (((modifier - 4) & 0x7FF) ^ 0x400) - 0x400 if kind == "numeric" else modifier

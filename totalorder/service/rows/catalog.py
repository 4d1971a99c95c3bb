"""Compares the models with the database's own schema, and finds what the database checks at each write."""

import re
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sqlalchemy import Connection, Inspector, inspect, text, types
from sqlalchemy.exc import NoSuchTableError, SAWarning

from totalorder.errors import Error, SettingsError
from totalorder.service.rows.columns import OPAQUE, codec_of
from totalorder.service.rows.declarations import first_missing
from totalorder.service.rows.defaults import CONSTANT_SQL
from totalorder.service.rows.provable import Provable, read_provable
from totalorder.service.rows.tables import Field, Stored, Table, refusal, refuse_all

_SQLITE_DIGITS = 15
_EXACT_COLLATION = "utf8mb4_nopad_bin"
_MIGRATE = "Apply the migration. This replica waits until then"

_POSTGRESQL_FACTS = """
SELECT
    EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND NOT tgisinternal) OR c.relhasrules
        OR EXISTS (SELECT FROM pg_constraint WHERE confrelid = c.oid AND confupdtype IN ('c', 'n', 'd')
            AND NOT EXISTS (SELECT FROM pg_index WHERE indexrelid = conindid AND indisprimary))
        OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND NOT attisdropped
            AND atttypid IN ('timestamp'::regtype, 'timestamptz'::regtype) AND atttypmod BETWEEN 0 AND 5),
    EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tginitdeferred),
    EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND contype = 'x') OR c.relrowsecurity OR c.relkind <> 'r',
    EXISTS (SELECT FROM pg_constraint WHERE confrelid = c.oid),
    EXISTS (SELECT FROM pg_constraint WHERE confrelid = c.oid AND confdeltype IN ('c', 'n', 'd'))
FROM pg_class c WHERE c.oid = to_regclass(:qualified)
"""
_SQLITE_REFERENCES = """
FROM sqlite_master m, pragma_foreign_key_list(m.name) f WHERE m.type = 'table' AND f."table" = :name COLLATE NOCASE
"""
_SQLITE_FACTS = f"""
SELECT
    EXISTS (SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND tbl_name = :name COLLATE NOCASE)
        OR EXISTS (SELECT 1 {_SQLITE_REFERENCES}
            AND (f.on_delete NOT IN ('NO ACTION', 'RESTRICT') OR f.on_update NOT IN ('NO ACTION', 'RESTRICT')))
        OR EXISTS (SELECT 1 FROM sqlite_master WHERE name = :name COLLATE NOCASE AND sql LIKE '%ON%CONFLICT%'),
    EXISTS (SELECT 1 FROM sqlite_master WHERE name = :name COLLATE NOCASE AND sql LIKE '%DEFERRED%')
        OR EXISTS (SELECT 1 {_SQLITE_REFERENCES} AND m.sql LIKE '%DEFERRED%'),
    EXISTS (SELECT 1 FROM sqlite_master WHERE tbl_name = :name COLLATE NOCASE
        AND (sql LIKE '%CHECK%' OR sql LIKE '%UNIQUE%')),
    EXISTS (SELECT 1 {_SQLITE_REFERENCES}),
    FALSE
"""
_MYSQL_REFERENCES = """
FROM information_schema.referential_constraints
WHERE unique_constraint_schema = COALESCE(:schema, DATABASE()) AND referenced_table_name = :name
"""
_MYSQL_FACTS = f"""
SELECT
    EXISTS (SELECT 1 FROM information_schema.triggers
        WHERE event_object_schema = COALESCE(:schema, DATABASE()) AND event_object_table = :name)
        OR EXISTS (SELECT 1 {_MYSQL_REFERENCES}
            AND (delete_rule NOT IN ('NO ACTION', 'RESTRICT') OR update_rule NOT IN ('NO ACTION', 'RESTRICT')))
        OR EXISTS (SELECT 1 FROM information_schema.columns
            WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :name AND datetime_precision < 6),
    FALSE,
    EXISTS (SELECT 1 FROM information_schema.check_constraints
        WHERE constraint_schema = COALESCE(:schema, DATABASE()) AND table_name = :name
        AND check_clause NOT LIKE 'json_valid(%'),
    EXISTS (SELECT 1 {_MYSQL_REFERENCES}),
    FALSE
"""
_MYSQL_COLUMNS = """
SELECT c.column_name, c.collation_name, t.engine
FROM information_schema.columns c JOIN information_schema.tables t USING (table_schema, table_name)
WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :name
"""
_FACTS = {"postgresql": _POSTGRESQL_FACTS, "sqlite": _SQLITE_FACTS, "mysql": _MYSQL_FACTS, "mariadb": _MYSQL_FACTS}
"""Whether a table has side effects, deferred checks, checks of unknown columns, foreign keys that refer to it, and side
effects of deletions alone."""
DIALECTS = tuple(_FACTS)
_ANY_DEFERRED = {
    "postgresql": "SELECT 1 FROM pg_trigger WHERE tginitdeferred LIMIT 1",
    "sqlite": "SELECT 1 FROM sqlite_master WHERE sql LIKE '%DEFERRED%' LIMIT 1",
}
"""A side effect can reach any table."""
EXACT_VALUES = "SELECT set_config('TimeZone', 'UTC', true), set_config('extra_float_digits', '3', true)"
"""For one transaction on PostgreSQL, so that it also works behind a pooler."""
_HAS_EXACT_VALUES = (
    "SELECT current_setting('TimeZone') ~ '^(Etc/)?UTC$' AND current_setting('extra_float_digits')::int > 0"
)
_UNLOGGED = text("SELECT relpersistence <> 'p' FROM pg_class WHERE oid = to_regclass(:qualified)")


class SchemaBehind(Error):
    """The database lacks a migration. The replica waits for it."""


@dataclass(frozen=True, kw_only=True)
class Constraints:
    """What the database checks or does when a table is written. By default nothing but the primary key."""

    is_checked: bool = False
    """Whether it must see each insert and delete, in order."""
    checked_names: frozenset[str] = frozenset()
    """The attributes of which it must see each change."""
    has_effects: bool = False
    """Whether a write may read or change other rows, through a trigger or a cascade, or may be rounded."""
    is_deferred: bool = False
    """Whether a write may be checked only at the commit."""
    is_referenced: bool = False
    cascades: bool = False
    """Whether deleting a row may change its children."""
    provable: Provable | None = None

    def reaches_others(self, after: Stored | None) -> bool:
        """Return whether a write that leaves this row may have side effects."""
        return self.has_effects or (self.cascades and after is None)


def needs_exact_values(connection: Connection) -> bool:
    """Return whether each transaction must run EXACT_VALUES."""
    return connection.dialect.name == "postgresql" and not connection.exec_driver_sql(_HAS_EXACT_VALUES).scalar()


def read_constraints(connection: Connection, tables: Sequence[Table]) -> dict[Table, Constraints]:
    """Return those of each table. Raises SchemaBehind, or SettingsError if the schema lets replicas differ."""
    inspector = inspect(connection)
    found: dict[Table, Constraints] = {}
    refusals: list[SettingsError] = []
    with warnings.catch_warnings(action="ignore", category=SAWarning):  # about indexes on expressions
        for table in tables:
            try:
                found[table] = _constraints(connection, inspector, table)
            except SettingsError as error:
                refusals.append(error)
    refuse_all(refusals)
    provable = read_provable(connection, tables)
    return {table: replace(own, provable=provable.get(table)) for table, own in found.items()}


def _constraints(connection: Connection, inspector: Inspector, table: Table) -> Constraints:
    dialect, name, schema = connection.dialect.name, table.sql.name, table.sql.schema
    try:
        found = {column["name"]: column for column in inspector.get_columns(name, schema)}
    except NoSuchTableError:
        remedy = f"{_MIGRATE}. For a new database, you can pass create_tables=True"
        raise SchemaBehind(f"The table {table.name} is missing", remedy=remedy) from None
    _check_columns(table, found, dialect)
    _check_key(table, inspector.get_pk_constraint(name, schema)["constrained_columns"])
    if (missing := first_missing(connection, inspector, table)) is not None:
        raise SchemaBehind(f"The table {table.name} lacks {missing}", remedy=_MIGRATE)

    qualified = connection.dialect.identifier_preparer.format_table(table.sql)
    names = {"name": name, "schema": schema, "qualified": qualified}
    facts = connection.execute(text(_FACTS[dialect]), names).one()
    has_effects, is_deferred, is_opaque, is_referenced, cascades = facts
    foreign = {column for key in inspector.get_foreign_keys(name, schema) for column in key["constrained_columns"]}
    checked = foreign | _constrained_columns(inspector, table, found)
    if has_effects or is_opaque or any("computed" in found[column] for column in checked):
        checked = set(found)
    if (has_effects or cascades) and dialect in _ANY_DEFERRED:
        is_deferred = connection.scalar(text(_ANY_DEFERRED[dialect]))

    if dialect == "sqlite":
        _check_sqlite(connection, table, has_foreign_keys=bool(foreign or is_referenced))
    elif dialect != "postgresql":
        _check_mysql(table, connection.execute(text(_MYSQL_COLUMNS), names).all())
    elif connection.scalar(_UNLOGGED, names):
        remedy = f"Run ALTER TABLE {qualified} SET LOGGED"
        raise SettingsError(f"The table {table.name} is unlogged, so a crash would empty it", remedy=remedy)
    return Constraints(
        is_checked=bool(checked or is_referenced),
        checked_names=frozenset(field.name for field in table.fields if field.column.name in checked),
        has_effects=bool(has_effects),
        is_deferred=bool(is_deferred),
        is_referenced=bool(is_referenced),
        cascades=bool(cascades),
    )


def _constrained_columns(inspector: Inspector, table: Table, columns: Iterable[str]) -> set[str]:
    """Return the columns that a unique index or a CHECK may read."""
    name, schema = table.sql.name, table.sql.schema
    expressions = [check["sqltext"] for check in inspector.get_check_constraints(name, schema)]
    for index in inspector.get_indexes(name, schema):
        if index["unique"]:
            expressions += [str(part) for part in index.get("expressions", index["column_names"])]
            expressions += [str(option) for option in index.get("dialect_options", {}).values()]  # its WHERE clause

    mentioned = " ".join(expressions).lower()
    if re.search(rf"\b{re.escape(name.lower())}\.\*", mentioned):
        return set(columns)
    return {column for column in columns if re.search(rf"(?<!\w){re.escape(column.lower())}(?!\w)", mentioned)}


# --- columns ----------------------------------------------------------------------------------------------------------


def _check_columns(table: Table, found: Mapping[str, Any], dialect: str) -> None:
    for field in table.fields:
        if (column := found.get(field.column.name)) is None:
            raise SchemaBehind(f"The column {table.name}.{field.column.name} is missing", remedy=_MIGRATE)
        _check_generated(table, field, column, dialect)
        if dialect != "sqlite":
            _check_type(table, field, column["type"], dialect)
        elif field.codec.kind.startswith("numeric") and field.codec.size > _SQLITE_DIGITS:
            why = f"has more than the {_SQLITE_DIGITS} digits that SQLite keeps"
            raise refusal(field.column, why, "Reduce its precision, or count cents in a BigInteger")

    for name in found.keys() - {field.column.name for field in table.fields}:
        column = found[name]
        is_constant = column["default"] is None or CONSTANT_SQL.fullmatch(column["default"])
        if not is_constant or "identity" in column or column.get("autoincrement") is True:
            raise SettingsError(
                f"Replicas could differ: the column {table.name}.{name} has a default that is not a constant",
                remedy="Remove the default, add the column to the model, and set it in the handler",
            )


def _check_generated(table: Table, field: Field, found: Mapping[str, Any], dialect: str) -> None:
    if found.get("identity", {}).get("always"):
        remedy = f"Run ALTER TABLE {table.name} ALTER {field.column.name} SET GENERATED BY DEFAULT"
        raise refusal(field.column, "takes only numbers from the database", remedy)
    if "computed" in found and field.name not in table.left_at_update:
        raise refusal(field.column, "is generated by the database", "Declare it with Computed")
    if found.get("autoincrement") and dialect != "postgresql" and field not in table.numbered:
        raise refusal(field.column, "is numbered by the database", "Remove autoincrement=False from its model")


def _check_type(table: Table, field: Field, found: types.TypeEngine[Any], dialect: str) -> None:
    """Raise unless the database's column returns each value that the model's type accepts, unchanged."""
    codec, is_mysql = field.codec, dialect != "postgresql"
    if codec.kind in ("enum", "uuid", OPAQUE) or (is_mysql and codec.kind in ("boolean", "json", "binary")):
        return  # these have several representations, and each keeps its values or fails
    if is_mysql and isinstance(found, types.DateTime):
        if isinstance(found, types.TIMESTAMP):
            raise refusal(field.column, "follows the time zone of its connection", "Use the type DATETIME(6)")
        return
    if is_mysql and isinstance(found, types.Float):
        if not isinstance(found, types.Double):
            raise refusal(field.column, "has single precision", "Use Double")
        return

    collation = getattr(found, "collation", None)
    is_inexact = not is_mysql and collation not in (None, "C", "POSIX", "ucs_basic", "pg_c_utf8")
    if field.column.primary_key and (is_inexact or type(found).__name__ == "CITEXT"):
        raise refusal(
            field.column, "is a key that may take different texts for equal", 'Use text with the collation "C"'
        )
    actual = codec_of(found)
    if actual.kind != codec.kind or actual.size < codec.size:
        what = f"The column {table.name}.{field.column.name} is {found!r} in the database, but {field.column.type!r}"
        raise SchemaBehind(f"{what} in its model", remedy=_MIGRATE)


def _check_key(table: Table, found: Sequence[str]) -> None:
    expected = [field.column.name for field in table.key_fields]
    if table.has_key and set(found) != set(expected):
        raise SchemaBehind(f"The table {table.name} lacks the primary key ({', '.join(expected)})", remedy=_MIGRATE)


def _check_sqlite(connection: Connection, table: Table, *, has_foreign_keys: bool) -> None:
    if has_foreign_keys and not connection.exec_driver_sql("PRAGMA foreign_keys").scalar():
        raise SettingsError(
            f"Replicas could differ: this connection to SQLite ignores the foreign keys of {table.name}",
            remedy="Pass the database as a URL, or run PRAGMA foreign_keys = ON in the engine's connect listener",
        )

    inexact = text(
        "SELECT x.name FROM pragma_index_list(:name) i, pragma_index_xinfo(i.name) x "
        "WHERE i.origin = 'pk' AND x.key AND upper(x.coll) <> 'BINARY'"
    )
    names = set(connection.scalars(inexact, {"name": table.sql.name}))
    for field in table.key_fields:
        if field.column.name in names:
            raise refusal(field.column, "is a key that takes different texts for equal", "Remove its collation")


def _check_mysql(table: Table, columns: Sequence[Sequence[Any]]) -> None:
    collations = {name: collation for name, collation, _ in columns}
    if any(engine != "InnoDB" for *_, engine in columns):
        raise SettingsError(f"The table {table.name} has no transactions", remedy="Use ENGINE=InnoDB")

    for field in table.fields:
        if field.codec.kind == "text" and collations[field.column.name] != _EXACT_COLLATION:
            remedy = f"Run ALTER TABLE {table.name} CONVERT TO CHARACTER SET utf8mb4 COLLATE {_EXACT_COLLATION}"
            raise refusal(field.column, "has a collation that takes different texts for equal", remedy)


def create_tables(connection: Connection, tables: Iterable[Table]) -> None:
    """Create the missing tables. On MariaDB, their texts compare exactly."""
    dialect = connection.dialect
    inspector = inspect(connection)
    missing = [table for table in tables if not inspector.has_table(table.sql.name, table.sql.schema)]
    for table in missing if dialect.name in ("mysql", "mariadb") else ():
        table.sql.dialect_options[dialect.name].setdefault("collate", _EXACT_COLLATION)

    # `create_all` adds the foreign keys of a cycle afterwards, and marks them to be omitted from every CREATE TABLE.
    rules = {key: key._create_rule for table in missing for key in table.sql.foreign_key_constraints}
    try:
        for metadata in dict.fromkeys(table.sql.metadata for table in missing):
            metadata.create_all(connection, [table.sql for table in missing if table.sql.metadata is metadata])
    finally:
        for key, rule in rules.items():
            key._create_rule = rule

"""The statements that read and write many rows of one table."""

from collections.abc import Sequence
from functools import lru_cache
from operator import itemgetter
from typing import Any

from sqlalchemy import ARRAY, ColumnElement, Connection, Text, and_, bindparam, cast, func, select, true, tuple_
from sqlalchemy.sql.expression import Executable, TableValuedAlias

from totalorder.service.rows.tables import Field, Stored, Table

_MAX_STATEMENTS = 1_024
_MAX_PARAMETERS = 10_000
"""For one IN clause. SQLite allows 32,766."""
_ARRAYS_FROM = 4
"""From this many rows on, PostgreSQL gets one array per column instead of one statement per row."""


def load(connection: Connection, table: Table, keys: Sequence[Any]) -> list[Stored]:
    """Return the rows that have these keys."""
    if connection.dialect.name == "postgresql":
        columns = [keys] if table.key_name is not None else zip(*keys, strict=True)
        arrays = {_parameter(field): list(column) for field, column in zip(table.key_fields, columns, strict=True)}
        return table.loaded(connection.execute(_select_by_arrays(table), arrays).all())

    rows = []
    step = _MAX_PARAMETERS // len(table.key_fields)
    for start in range(0, len(keys), step):
        rows += table.loaded(connection.execute(_select_by_list(table), {"keys": keys[start : start + step]}).all())
    return rows


def write(
    connection: Connection, table: Table, action: str, names: tuple[str, ...], rows: Sequence[Stored], *, in_order: bool
) -> None:
    """Insert, update or delete rows. An update sets the attributes in `names`.

    With `in_order`, the database checks each row before it gets the next. Otherwise no two may have the same key.
    """
    as_arrays = not in_order and len(rows) >= _ARRAYS_FROM and connection.dialect.name == "postgresql"
    statement, fields = _writing(table, action, names, connection.dialect.name, as_arrays=as_arrays)
    if as_arrays:
        arrays = {_parameter(field): list(map(itemgetter(field.name), rows)) for field in fields}
        connection.execute(statement, arrays)
    else:
        parameters = [(_parameter(field), field.name) for field in fields]
        connection.execute(statement, [{parameter: row[name] for parameter, name in parameters} for row in rows])


@lru_cache(_MAX_STATEMENTS)
def _select_by_arrays(table: Table) -> Executable:
    """A join makes PostgreSQL look up each key in the index, however small the table was when it chose the plan."""
    given = _unnested(table.key_fields)
    matching = and_(*(field.column == given.c[_parameter(field)] for field in table.key_fields))
    found = select(table.sql).where(matching).limit(1).lateral()
    return select(found).select_from(given).join(found, true())


@lru_cache(_MAX_STATEMENTS)
def _select_by_list(table: Table) -> Executable:
    columns = [field.column for field in table.key_fields]
    key = columns[0] if table.key_name is not None else tuple_(*columns)
    return select(table.sql).where(key.in_(bindparam("keys", expanding=True)))


@lru_cache(_MAX_STATEMENTS)
def _writing(
    table: Table, action: str, names: tuple[str, ...], dialect: str, *, as_arrays: bool
) -> tuple[Executable, Sequence[Field]]:
    """Return a statement, and the fields that it has parameters for."""
    changed = table.fields if action == "insert" else [field for field in table.fields if field.name in names]
    fields = changed if action == "insert" else [*table.key_fields, *changed]
    given = _unnested(fields) if as_arrays else None

    def value(field: Field) -> ColumnElement[Any]:
        name = _parameter(field)
        sent = bindparam(name, type_=_sent_type(field)) if given is None else given.c[name]
        return cast(sent, field.column.type) if field.codec.kind == "json" and dialect == "postgresql" else sent

    values = {field.column: value(field) for field in changed}
    if action == "insert" and as_arrays:
        return table.sql.insert().from_select(list(values), select(*values.values())), fields
    if action == "insert":
        return table.sql.insert().values(values).inline(), fields

    matching = and_(*(field.column == value(field) for field in table.key_fields))
    if action == "update":
        return table.sql.update().where(matching).values(values), fields
    return table.sql.delete().where(matching), fields


def _unnested(fields: Sequence[Field]) -> TableValuedAlias:
    arrays = [bindparam(_parameter(field), type_=ARRAY(_sent_type(field), dimensions=1)) for field in fields]
    return func.unnest(*arrays).table_valued(*map(_parameter, fields)).render_derived("given")


def _parameter(field: Field) -> str:
    return f"totalorder_{field.name}"


def _sent_type(field: Field) -> Any:
    return Text() if field.codec.kind == "json" else field.column.type

"""Makes a handler's SELECT deterministic, or refuses it."""

from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple

import sqlalchemy
from sqlalchemy import BindParameter, ColumnClause, Over, Select, TableClause, TextClause, types
from sqlalchemy.sql import visitors
from sqlalchemy.sql.expression import GenerativeSelect, TableSample
from sqlalchemy.sql.functions import FunctionElement

from totalorder.errors import Error, EventRejected
from totalorder.service.rows.columns import Unfit, UnfitType, Unsupported, codec_of
from totalorder.service.rows.tables import Table

FUNCTIONS = ("abs", "coalesce", "count", "length", "max", "min", "nullif", "sum")
_IN_PYTHON = "Select the rows, and compute the rest in the handler"


class Query(NamedTuple):
    """A statement whose result has one possible order."""

    statement: Select[Any]
    table: Table | None
    """The table whose whole rows it returns. None if it returns columns."""


def prepare(statement: object, tables: Mapping[type, Table]) -> Query:
    """Return the query to run. Raises Error if replicas could get different results, and EventRejected."""
    if not isinstance(statement, Select):
        raise Error(f"state.query() needs a SELECT, not {type(statement).__name__}", remedy="Pass sqlalchemy.select(…)")
    known = {table.name for table in tables.values()}
    for element in visitors.iterate(statement):
        _check(element, statement, known)

    models = [each["expr"] for each in statement.column_descriptions if each["expr"] is each.get("entity")]
    if not models:
        return Query(statement.order_by(*statement.selected_columns), None)
    if len(statement.column_descriptions) > 1 or models[0] not in tables:
        raise _refusal("selects a model beside something else, or an alias", "Select one model, or only columns")

    table = tables[models[0]]
    keys = [field.column for field in table.key_fields]
    whole_rows = statement.with_only_columns(*table.sql.columns, maintain_column_froms=True)
    return Query(whole_rows.order_by(*keys), table)


def in_utc(value: object) -> object:
    """Return a selected value without the time zone of the database's session."""
    return value.astimezone(UTC) if isinstance(value, datetime) and value.tzinfo is not None else value


def _check(element: Any, statement: Select[Any], known: set[str]) -> None:
    if isinstance(element, BindParameter):
        _check_parameter(element)
    elif isinstance(element, ColumnClause):
        if element.is_literal and element.name not in ("*", "1"):
            raise _refusal("contains SQL text", "Build it from the models' columns")
        if isinstance(element.table, TableClause):
            _check(element.table, statement, known)
    elif isinstance(element, TableClause):
        if not isinstance(element, sqlalchemy.Table) or element.fullname not in known:
            raise _refusal(f"reads {element.name}, which is not among the service's models", "Add it to `models`")
    elif isinstance(element, TextClause | Over | TableSample):
        raise _refusal("contains SQL text, a window or a sample", _IN_PYTHON)
    elif isinstance(element, FunctionElement):
        _check_function(element)
    elif isinstance(element, GenerativeSelect):
        is_limited = not element.compare(element.limit(None).offset(None)) if element is not statement else False
        if is_limited:
            raise _refusal("has a subquery with a limit", "Run the subquery first")


def _check_function(function: FunctionElement[Any]) -> None:
    name = getattr(function, "name", type(function).__name__).lower()
    if name not in FUNCTIONS:
        raise _refusal(f"calls {name}()", f"{_IN_PYTHON}. Queries may call {', '.join(FUNCTIONS)}")
    if name == "sum" and isinstance(function.type, types.Float):
        raise _refusal("adds floats, whose sum depends on their order", _IN_PYTHON)


def _check_parameter(parameter: BindParameter[Any]) -> None:
    """Reject a value that only some databases fail on. It would otherwise hold those replicas for good."""
    values = parameter.value if parameter.expanding else [parameter.value]
    with suppress(Unsupported):
        column_type = types.Text() if type(parameter.type) is types.String else parameter.type  # LIKE may be longer
        store = codec_of(column_type).store
        for value in values or ():
            try:
                store(value)
            except UnfitType:
                continue
            except Unfit as unfit:
                raise EventRejected(f"A query cannot compare with {unfit}", kind="ConstraintViolated") from None


def _refusal(why: str, remedy: str) -> Error:
    return Error(f"Replicas could differ: the query {why}", remedy=remedy)

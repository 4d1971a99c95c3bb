"""A dialect for the handlers' statements. It gives each query one result, or refuses it.

The work is in its compiler, so SQLAlchemy's cache of compiled statements keeps it, and it also covers the queries that
the ORM builds for relationships.
"""

import json
import math
import re
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from copy import copy
from datetime import UTC, datetime
from typing import Any, NoReturn

import sqlalchemy
from sqlalchemy import Alias, BindParameter, Dialect, Label, Null, UnaryExpression, cast, types
from sqlalchemy.sql import operators
from sqlalchemy.sql.compiler import SQLCompiler

from totalorder.errors import Error, EventRejected
from totalorder.service.rows.columns import Convert, Unfit, UnfitType, base_of, codec_of

FUNCTIONS = (
    *("abs", "avg", "ceil", "char_length", "coalesce", "concat", "count", "date", "date_trunc", "floor", "greatest"),
    *("least", "length", "lower", "ltrim", "max", "min", "mod", "nullif", "replace", "round", "rtrim", "substr"),
    *("substring", "sum", "trim", "upper"),
)
_IN_PYTHON = "Select the rows, and compute the rest in the handler"
_HARMLESS_TEXT = re.compile(r"\*|\d+|'\w*'")
_DIRECTIONS = (operators.asc_op, operators.desc_op)
_NULL_PLACES = (operators.nulls_first_op, operators.nulls_last_op)


def dialect_for_handlers(dialect: Dialect, tables: Container[str], *, is_old: bool = False) -> Dialect:
    """Return a copy of a connected dialect. `is_old` makes it order and convert as 0.11.0 did, for its events."""
    own: Any = copy(dialect)
    members = {"tables": tables, "is_old": is_old}
    own.statement_compiler = type("HandlerCompiler", (_Compiler, dialect.statement_compiler), members)

    specs = {types.DateTime: types.DateTime, types.JSON: types.JSON} | dict(dialect.colspecs)
    own.colspecs = {kind: _converting(kind, impl) for kind, impl in specs.items()}
    vars(own).pop("_type_memos", None)
    return own  # type: ignore[no-any-return]


def refuse(why: str, remedy: str) -> NoReturn:
    """Raise the error for a statement that could let replicas differ."""
    raise Error(f"Replicas could differ: the query {why}", remedy=remedy)


# --- results ----------------------------------------------------------------------------------------------------------


def _converting(kind: type, impl: type) -> type:
    """Return a type whose results are those of a plain row."""
    if not issubclass(kind, types.DateTime | types.JSON):
        return impl

    def result_processor(self: Any, dialect: Dialect, coltype: object) -> Convert | None:
        read: Convert | None = impl.result_processor(self, dialect, coltype)  # type: ignore[attr-defined]
        convert = _sorted if isinstance(self, types.JSON) else _in_utc if self.timezone else None
        if convert is None or read is None:
            return convert or read
        return lambda value: convert(read(value))

    return type(impl.__name__, (impl,), {"result_processor": result_processor})


def _sorted(value: object) -> object:
    return json.loads(json.dumps(value, sort_keys=True)) if isinstance(value, dict | list) else value


def _in_utc(value: object) -> object:
    if not isinstance(value, datetime):
        return value
    return value.astimezone(UTC) if value.tzinfo else value.replace(tzinfo=UTC)


# --- the compiler -----------------------------------------------------------------------------------------------------


class _Compiler(SQLCompiler):
    tables: Container[str]
    is_old: bool

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        self._limits: list[Any] = []
        self.used_tables: set[str] = set()
        super().__init__(*arguments, **keywords)
        is_write = self.isinsert or self.isupdate or self.isdelete  # its rows are checked with their table
        binds = {name: bind for bind, name in self.bind_names.items() if not (is_write and bind.required)}
        self._checks = [(name, check) for name, bind in binds.items() if (check := self._check_of(bind))]

    def visit_textclause(self, *_: Any, **__: Any) -> NoReturn:
        refuse("contains SQL text", "Build it from the models' columns")

    def visit_over(self, *_: Any, **__: Any) -> NoReturn:
        refuse("contains a window or a sample", _IN_PYTHON)

    visit_tablesample = visit_over

    def visit_column(self, column: Any, *arguments: Any, **keywords: Any) -> str:
        if column.is_literal and not _HARMLESS_TEXT.fullmatch(column.name):
            self.visit_textclause()
        return super().visit_column(column, *arguments, **keywords)

    def visit_table(self, table: Any, *arguments: Any, **keywords: Any) -> Any:
        if not isinstance(table, sqlalchemy.Table) or table.fullname not in self.tables:
            refuse(f"reads {table.name}, which is not among the service's models", "Add it to `models`")
        self.used_tables.add(table.fullname)
        return super().visit_table(table, *arguments, **keywords)  # type: ignore[no-untyped-call]

    def visit_function(self, func: Any, *arguments: Any, **keywords: Any) -> str:
        name = func.name.lower()
        if name not in FUNCTIONS:
            refuse(f"calls {name}()", f"{_IN_PYTHON}. Queries may call {', '.join(FUNCTIONS)}")
        if name in ("sum", "avg") and any(isinstance(each.type, types.Float) for each in func.clauses):
            refuse("adds floats, whose sum depends on their order", _IN_PYTHON)

        sql = super().visit_function(func, *arguments, **keywords)
        if name == "sum" and isinstance(func.type, types.Integer) and not self.is_old:
            return f"CAST({sql} AS {'BIGINT' if self.dialect.name in ('postgresql', 'sqlite') else 'SIGNED'})"
        return sql

    def for_update_clause(self, select: Any, **_: Any) -> str:
        """Only the service writes, so a lock has no use."""
        if select._for_update_arg.skip_locked:
            refuse("has SKIP LOCKED", "Remove it. Events run one after the other")
        return ""

    # --- order --------------------------------------------------------------------------------------------------------

    def translate_select_structure(self, select: Any, **_: Any) -> Any:
        if self.stack and not select._has_row_limiting_clause:
            return select
        self._limits += [select._limit_clause, select._offset_clause]

        columns = list(select.selected_columns)
        is_distinct = select._distinct or any(getattr(it, "operator", None) is operators.distinct_op for it in columns)
        described = getattr(self.statement, "column_descriptions", ())
        if any(each["expr"] is each.get("entity") for each in described):
            columns.sort(key=_place_in_key)

        given = [Term.of(clause, select) for clause in select._order_by_clauses]
        terms = [*given, *_tie_breaks(columns, given)]
        ordered = select._generate()  # `order_by` would hand the statement to the ORM again
        ordered._order_by_clauses = tuple(it for term in terms for it in self._clauses(term, is_distinct=is_distinct))
        return ordered

    def visit_compound_select(self, compound: Any, *arguments: Any, **keywords: Any) -> Any:  # type: ignore[override]
        if not self.stack or compound._has_row_limiting_clause:
            self._limits += [compound._limit_clause, compound._offset_clause]
            columns = enumerate(compound.selected_columns, 1)
            places = [str(place) for place, column in columns if not isinstance(column.type, types.JSON)]
            compound = compound.order_by(*map(sqlalchemy.literal_column, places))
        return super().visit_compound_select(compound, *arguments, **keywords)  # type: ignore[no-untyped-call]

    def _clauses(self, term: "Term", *, is_distinct: bool) -> Iterator[Any]:
        """Sort texts by their bytes, and NULL after all values. With DISTINCT, only selected columns are allowed."""
        value, name = term.value, self.dialect.name
        kind = base_of(value.type, self.dialect.name, self.dialect)
        if isinstance(kind, types.JSON) and term.clause is None:
            if is_distinct:
                return
            kind = types.Text()
            value = cast(value, kind)

        is_text = isinstance(kind, types.String) and not isinstance(kind, types.Enum) and not kind.collation
        is_collated = getattr(value, "operator", None) is operators.collate
        if is_text and name == "postgresql" and not (is_collated or is_distinct or self.is_old):
            value = value.collate("C")

        nulls = term.nulls
        if nulls is None and name != "postgresql" and getattr(term.value, "nullable", True) and not self.is_old:
            is_descending = term.direction is operators.desc_op
            if name == "sqlite":
                nulls = operators.nulls_first_op if is_descending else operators.nulls_last_op
            else:
                yield value.is_(None).desc() if is_descending else value.is_(None)

        if term.clause is not None and value is term.value and nulls is term.nulls:
            yield term.clause
            return
        for modifier in filter(None, (term.direction, nulls)):
            value = modifier(value)
        yield value

    # --- parameters ---------------------------------------------------------------------------------------------------

    def _check_of(self, bind: BindParameter[Any]) -> Convert | None:
        if any(bind is limit for limit in self._limits):
            return _checked_limit
        kind = base_of(bind.type, self.dialect.name, self.dialect)
        if isinstance(bind.type, types.TypeDecorator) or isinstance(kind, types.JSON):
            return None

        is_text = isinstance(kind, types.String) and not isinstance(kind, types.Enum)
        store = codec_of(types.Text() if is_text else kind).store  # a pattern may be longer than its column
        check = _checking(store, converts=isinstance(kind, types.DateTime | types.Uuid) and not self.is_old)
        return (lambda values: list(map(check, values or ()))) if bind.expanding else check

    def construct_params(self, *arguments: Any, **keywords: Any) -> Any:
        parameters: Any = super().construct_params(*arguments, **keywords)
        for name, check in getattr(self, "_checks", ()):
            if name in parameters:
                parameters[name] = check(parameters[name])
        return parameters


def _checked_limit(value: Any) -> Any:
    if value is not None and not 0 <= value < 1 << 31:
        raise EventRejected("A query cannot have a negative or huge limit or offset", kind="ConstraintViolated")
    return value


def _checking(store: Convert, *, converts: bool) -> Callable[[Any], Any]:
    """Reject a value that only some databases fail on."""

    def check(value: object) -> object:
        try:
            with suppress(UnfitType):
                stored = store(value)
                return stored if converts else value
        except Unfit as unfit:
            raise EventRejected(f"A query cannot compare with {unfit}", kind="ConstraintViolated") from None
        return value

    return check


class Term:
    """One part of an ORDER BY. `clause` is None if the application has not written it."""

    def __init__(self, value: Any, clause: Any = None, direction: Any = None, nulls: Any = None) -> None:
        self.value = _bare(value)
        self.clause = clause
        self.direction = direction
        self.nulls = nulls

    @classmethod
    def of(cls, clause: Any, select: Any) -> "Term":
        value, direction, nulls = clause, None, None
        while True:
            modifier = value.modifier if isinstance(value, UnaryExpression) else None
            if modifier in _DIRECTIONS:
                direction = modifier
            elif modifier in _NULL_PLACES:
                nulls = modifier
            elif value.__visit_name__ == "textual_label_reference":
                return cls(select.selected_columns.get(value.element, value), clause, direction, nulls)
            elif value.__visit_name__ != "label_reference":
                return cls(value, clause, direction, nulls)
            value = value.element


def _bare(value: Any) -> Any:
    """Return an expression without its label and DISTINCT."""
    while isinstance(value, Label) or getattr(value, "operator", None) is operators.distinct_op:
        value = value.element
    return value


def _place_in_key(column: Any) -> float:
    """Plain rows follow the primary key's own order, which need not be that of its columns in the table."""
    bases = _bare(column).base_columns if _bare(column).primary_key else ()
    keys = (enumerate(base.table.primary_key) for base in bases)
    return next((place for key in keys for place, each in key if each in bases), math.inf)


def _tie_breaks(columns: list[Any], given: list[Term]) -> Iterator[Term]:
    """Yield the columns that the earlier terms do not determine."""
    ordered = {term.value for term in given}
    for column in map(_bare, columns):
        table = getattr(column, "table", None)
        is_table = isinstance(table.element if isinstance(table, Alias) else table, sqlalchemy.Table)
        key = set(table.primary_key) if is_table and table is not None else set()
        is_constant = isinstance(column, BindParameter | Null) or getattr(column, "is_literal", False)
        if not is_constant and column not in ordered and not (key and key <= ordered):
            ordered.add(column)
            yield Term(column)

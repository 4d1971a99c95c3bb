"""Recognizes the queries for which DuckDB returns what Spark would (docs/adr/0073-query-engines.md).

This is an allow-list. It accepts one SELECT on lineage tables, with joins, comparisons, five aggregates, grouping and
sorting. It rejects every other construct, and every comparison that needs a conversion in which the engines differ.
tests/integration/test_sql_engines.py compares both engines on each construct, so add a case there with each new one.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise

import sqlglot
from sqlglot import exp

from totalorder.sinks.audit.query.sql_text import tokens_of, without_comments
from totalorder.sinks.schema import TABLES

_MAX_TOKENS = 2_000
_KEYWORDS = frozenset(
    "select distinct as from inner left outer join on where group by having order asc desc nulls first last limit "  # noqa: SIM905
    "and or not is null in between like true false count min max sum".split()
)
_SIGNS = frozenset("(),.*=<>!-")
_UNSURE = ("\\", "${", "/*+")
"""Escapes, Spark's variables and hints."""
_NAME = re.compile(r"[a-z_][a-z0-9_]*")
_INTEGER = re.compile(r"-?[0-9]{1,18}")
_TIME = re.compile(r"[12][0-9]{3}-[0-9]{2}-[0-9]{2}([ T][0-9]{2}:[0-9]{2}:[0-9]{2}(\.[0-9]{1,6})?Z?)?")
_NUMBERS = ("INT", "BIGINT")
_SCALARS = (*_NUMBERS, "STRING", "BOOLEAN", "TIMESTAMP", "BINARY")
_AGGREGATES: Mapping[type[exp.Expr], tuple[str, ...]] = {
    exp.Count: _SCALARS,
    exp.Sum: _NUMBERS,
    exp.Min: (*_NUMBERS, "STRING", "TIMESTAMP"),
    exp.Max: (*_NUMBERS, "STRING", "TIMESTAMP"),
}
"""The aggregates, each with the types of column that it may take."""
_COMPARISONS = (exp.EQ, exp.NEQ, exp.LT, exp.LTE, exp.GT, exp.GTE)


@dataclass(frozen=True, kw_only=True)
class Output:
    """A column of a query's result, with the name and the SQL type that Spark gives it."""

    name: str
    type: str


class _NotPortableError(Exception):
    """The query has a construct that is not in the allow-list."""


def portable_outputs(sql: str, values: Mapping[str, str] = {}) -> tuple[Output, ...] | None:
    """Returns the columns of a query that DuckDB may run with these parameters, or None if it needs Spark."""
    try:
        _require(not any(mark in sql for mark in _UNSURE))
        select = sqlglot.parse_one(without_comments(sql), read="spark")
        _check_tokens(sql, select)
        return _Select(select, values).outputs
    except _NotPortableError, sqlglot.errors.SqlglotError, RecursionError:
        return None


def _require(is_portable: object) -> None:
    if not is_portable:
        raise _NotPortableError


def _only(node: exp.Expr, kind: type[exp.Expr], *parts: str) -> None:
    """Requires a node of exactly this class, with no other parts than these."""
    _require(type(node) is kind and all(name in parts for name, value in node.args.items() if value))


def _check_tokens(sql: str, select: exp.Expr) -> None:
    """Rejects text that sqlglot drops or normalizes, although Spark refuses it or reads it in another way."""
    tokens = list(tokens_of(sql))
    _require(0 < len(tokens) <= _MAX_TOKENS and tokens[0].text.lower() == "select")
    names = {name.name.lower() for name in select.find_all(exp.Identifier)}
    _require(names.isdisjoint(_KEYWORDS - {"first", "last", "count"}) and "all" not in names)

    for token in tokens:
        if token.kind == "word":
            _require(token.text.lower() in names | _KEYWORDS or _INTEGER.fullmatch(token.text))
        elif token.kind == "string":
            _require(token.text.startswith("'"))
        else:
            _require(token.kind == "parameter" or token.text in _SIGNS)

    for one, other in pairwise([*(token.text.lower() for token in tokens), ")"]):
        _require(not (one.endswith("'") and other.startswith("'")))
        is_open = one in (",", "as", "by", "select")
        _require(not (is_open and other in (",", ")", "from", "where", "group", "having", "order", "limit")))


class _Select:
    """Checks a SELECT. The constructor raises _NotPortableError unless it is in the allow-list."""

    def __init__(self, select: exp.Expr, values: Mapping[str, str]) -> None:
        _only(
            select,
            exp.Select,
            "expressions",
            "distinct",
            "from_",
            "joins",
            "where",
            "group",
            "having",
            "order",
            "limit",
        )
        self._select, self._values = select, values
        self._tables: dict[str, dict[str, str]] = {}
        """The column types of each table in FROM, by its alias."""
        self._aliases = {item.alias.lower() for item in select.expressions if isinstance(item, exp.Alias)}

        self._check_sources()
        self.outputs = tuple(output for item in select.expressions for output in self._outputs(item))
        if distinct := select.args.get("distinct"):
            _only(distinct, exp.Distinct)
            _require(all(output.type in _SCALARS for output in self.outputs))
        if where := select.args.get("where"):
            self._check_condition(where.this)
        self._check_grouping()
        self._check_order()
        if limit := select.args.get("limit"):
            _only(limit, exp.Limit, "expression")
            _require(isinstance(limit.expression, exp.Literal) and re.fullmatch("[0-9]{1,9}", limit.expression.sql()))

    def _check_sources(self) -> None:
        _require(self._select.args.get("from_"))
        self._add_table(self._select.args["from_"].this)
        for join in self._select.args.get("joins") or ():
            _only(join, exp.Join, "this", "on", "side", "kind")
            _require((join.side, join.kind) in {("", ""), ("", "INNER"), ("LEFT", ""), ("LEFT", "OUTER")})
            self._add_table(join.this)
            self._check_condition(join.args.get("on"))

    def _add_table(self, table: exp.Expr) -> None:
        _only(table, exp.Table, "this", "alias")
        if alias := table.args.get("alias"):
            _only(alias, exp.TableAlias, "this")
        name, label = table.name.lower(), table.alias_or_name.lower()
        _require(isinstance(table.this, exp.Identifier) and name in TABLES)
        _require(_NAME.fullmatch(label) and label not in self._tables)
        self._tables[label] = {column.name: column.type for column in TABLES[name].columns}

    def _outputs(self, item: exp.Expr) -> list[Output]:
        if isinstance(item, exp.Star):
            _only(item, exp.Star)
            return [Output(name=name, type=kind) for table in self._tables.values() for name, kind in table.items()]

        value = item.this if isinstance(item, exp.Alias) else item
        kind = self._type(value)
        if isinstance(item, exp.Alias):
            _require(_NAME.fullmatch(item.alias.lower()) and not item.args["alias"].quoted)
            return [Output(name=item.alias, type=kind)]
        if isinstance(value, exp.Column):
            return [Output(name=value.name, type=kind)]

        column = value.find(exp.Column)
        argument = "1" if column is None else f"DISTINCT {column.name}" if value.find(exp.Distinct) else column.name
        return [Output(name=f"{value.key}({argument})", type=kind)]

    def _type(self, node: exp.Expr) -> str:
        """Returns the type of a column, or of an aggregate of one."""
        if (allowed := _AGGREGATES.get(type(node))) is None:
            return self._column_type(node)

        _only(node, type(node), "this", "big_int")
        argument, is_count = node.this, isinstance(node, exp.Count)
        if is_count and isinstance(argument, exp.Star):
            _only(argument, exp.Star)
            return "BIGINT"
        if is_count and isinstance(argument, exp.Distinct):
            _require(len(argument.expressions) == 1)
            (argument,) = argument.expressions

        kind = self._column_type(argument)
        _require(kind in allowed)
        return kind if isinstance(node, exp.Min | exp.Max) else "BIGINT"

    def _column_type(self, column: exp.Expr) -> str:
        _only(column, exp.Column, "this", "table")
        tables = [types for label, types in self._tables.items() if column.text("table").lower() in ("", label)]
        found = [types[column.name] for types in tables if column.name in types]
        _require(len(found) == 1)
        return found[0]

    def _check_condition(self, node: exp.Expr | None) -> None:
        if isinstance(node, exp.And | exp.Or):
            for part in node.flatten(unnest=False):
                self._check_condition(part)
        elif isinstance(node, exp.Not | exp.Paren):
            self._check_condition(node.this)
        elif isinstance(node, _COMPARISONS):
            self._check_comparison(node.this, node.expression)
        elif isinstance(node, exp.Between):
            _only(node, exp.Between, "this", "low", "high")
            self._check_comparison(node.this, node.args["low"])
            self._check_comparison(node.this, node.args["high"])
        elif isinstance(node, exp.In):
            _only(node, exp.In, "this", "expressions")
            _require(len({self._text(item) is None for item in node.expressions}) == 1)
            for item in node.expressions:
                _require(self._is_constant(item, self._type(node.this)))
        elif isinstance(node, exp.Like):
            pattern = self._text(node.expression)
            _require(self._type(node.this) == "STRING" and pattern is not None and "\\" not in pattern)
        elif isinstance(node, exp.Is):
            _require(isinstance(node.expression, exp.Null))
            self._type(node.this)
        else:
            _require(node is not None and self._type(node) == "BOOLEAN")

    def _check_comparison(self, left: exp.Expr, right: exp.Expr) -> None:
        kind = self._type(left)
        _require(kind in _SCALARS)
        if not self._is_constant(right, kind):
            other = self._type(right)
            _require(kind == other or (kind in _NUMBERS and other in _NUMBERS))

    def _is_constant(self, node: exp.Expr, kind: str) -> bool:
        """Returns whether a node is a constant that both engines convert to the same value of this type."""
        text = self._text(node)
        if text is None:
            return isinstance(node, exp.Boolean) if kind == "BOOLEAN" else kind in _NUMBERS and _is_integer(node.sql())
        if kind in _NUMBERS:  # DuckDB would round "1.5", and converts a string to the column's own size.
            return _is_integer(text) and (kind == "BIGINT" or abs(int(text)) < 2**31)
        if kind == "BINARY":
            return text.isascii() and text.isprintable() and "\\" not in text
        return _is_time(text) if kind == "TIMESTAMP" else kind == "STRING"

    def _text(self, node: exp.Expr) -> str | None:
        """Returns the value of a string literal or a parameter, or None for any other node."""
        if isinstance(node, exp.Placeholder):
            return self._values.get(node.name)
        return node.name if isinstance(node, exp.Literal) and node.is_string else None

    def _check_grouping(self) -> None:
        group, having = self._select.args.get("group"), self._select.args.get("having")
        if group:
            _only(group, exp.Group, "expressions")
            self._check_no_alias(group)
            for key in group.expressions:
                is_position = self._is_position(key)
                _require((self.outputs[int(key.name) - 1].type if is_position else self._column_type(key)) in _SCALARS)
        if having:
            _require(group)
            self._check_no_alias(having)
            self._check_condition(having.this)

    def _check_order(self) -> None:
        if not (order := self._select.args.get("order")):
            return
        _only(order, exp.Order, "expressions")
        for ordered in order.expressions:
            _only(ordered, exp.Ordered, "this", "desc", "nulls_first")
            key = ordered.this
            is_bare = isinstance(key, exp.Column) and not key.table
            named = [output for output in self.outputs if is_bare and output.name.lower() == key.name]
            if self._is_position(key):
                named = [self.outputs[int(key.name) - 1]]

            if named:
                _require(len(named) == 1 and named[0].type in _SCALARS)
            else:
                # Only DuckDB sorts distinct rows by something that is not selected.
                _require(not self._select.args.get("distinct") and self._type(key) in _SCALARS)
                _require(isinstance(key, exp.Column) or self._select.args.get("group"))
                self._check_no_alias(key)

    def _is_position(self, node: exp.Expr) -> bool:
        """Returns whether a node is the number of a selected column."""
        has_star = any(isinstance(item, exp.Star) for item in self._select.expressions)
        return (
            isinstance(node, exp.Literal) and node.is_int and 1 <= int(node.name) <= len(self.outputs) and not has_star
        )

    def _check_no_alias(self, clause: exp.Expr) -> None:
        """Rejects a name that is both an alias and a column, because the engines may resolve it differently."""
        _require(all(column.table or column.name not in self._aliases for column in clause.find_all(exp.Column)))


def _is_integer(text: str) -> bool:
    return _INTEGER.fullmatch(text) is not None


def _is_time(text: str) -> bool:
    try:
        return _TIME.fullmatch(text) is not None and bool(datetime.fromisoformat(text))
    except ValueError:
        return False

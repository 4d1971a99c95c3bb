"""Content filters: a subset of SQL's WHERE clause over an event's JSON value, key, topic and headers.

    amount > 100 AND (customer.region IN ('EU', 'UK') OR _headers.priority = 'high')

sqlglot parses the text, and this module turns the tree into closures. Evaluation uses SQL's three-valued logic: a
missing or unreadable field is NULL, so is a comparison of different types, and only TRUE matches. `Subscriber`,
`Reader` and relays share this code. docs/reference/filters.md describes the language.
"""

import json
import math
import operator
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple, Self

from totalorder.common.extras import missing_extra
from totalorder.errors import SettingsError

MAX_BYTES = 1_024
MAX_TERMS = 32
MAX_DEPTH = 12
"""The deepest nesting of parentheses. The parser recurses many times for each level."""

Headers = Sequence[tuple[str, bytes | None]]
_Literal = str | int | float | bool
_EXAMPLE = "Write a condition such as: amount > 100 AND region IN ('EU', 'UK')"
_PLAIN_NAME = re.compile(r"[a-z_][a-z0-9_]*", re.ASCII | re.IGNORECASE)
_KEYWORDS = {"AND", "OR", "NOT", "IN", "IS", "NULL", "TRUE", "FALSE"}
_KINDS = {str: "text", int: "number", float: "number", bool: "boolean"}
_COMPARISONS: Mapping[str, tuple[str, str, Callable[[Any, Any], bool]]] = {
    # By sqlglot's node key: the symbol, the key with the operands swapped, and the function.
    "eq": ("=", "eq", operator.eq),
    "neq": ("<>", "neq", operator.ne),
    "lt": ("<", "gt", operator.lt),
    "lte": ("<=", "gte", operator.le),
    "gt": (">", "lt", operator.gt),
    "gte": (">=", "lte", operator.ge),
}


class EventFields:
    """The parts of an event that filters read. The value is parsed at most once, for any number of filters."""

    def __init__(self, topic: str, key: bytes | None, value: bytes | None, headers: Headers) -> None:
        self.topic = topic
        self.key = key
        self.value = value
        self.headers = headers

    @cached_property
    def document(self) -> object:
        """The value as JSON, or None if it is not valid JSON."""
        try:
            return None if self.value is None else json.loads(self.value, parse_constant=lambda _: None)
        except ValueError, RecursionError:
            return None


class _Term(NamedTuple):
    """A compiled condition: its canonical text, and a function that returns True, False or None for NULL."""

    text: str
    test: Callable[[EventFields], bool | None]


class Filter:
    """A parsed content filter. Filters with the same canonical text are equal."""

    def __init__(self, terms: Mapping[str, _Term]) -> None:
        self._terms = dict(sorted(terms.items()))
        self._tests = [term.test for term in self._terms.values()]
        self.text = " AND ".join(self._terms)
        """The canonical text: normalised spelling, with the top-level AND terms sorted."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a filter.

        Raises:
            SettingsError: The text is not a supported condition, or it exceeds a limit.
            EnvironmentProblem: The extra `filter` is not installed.
        """
        compiler = _Compiler()
        terms = [compiler.condition(node) for node in _operands(_syntax_tree(text), "and")]
        return cls({term.text: term for term in terms})

    def matches(self, *, topic: str, key: bytes | None, value: bytes | None, headers: Headers) -> bool:
        """Return whether an event passes the filter."""
        return self.accepts(EventFields(topic, key, value, headers))

    def accepts(self, fields: EventFields) -> bool:
        """Like `matches`, for callers that evaluate several filters on one event."""
        for test in self._tests:  # noqa: SIM110 (a relay calls this for each view and event, and all() is slower)
            if not test(fields):
                return False
        return True

    def implies(self, other: "Filter") -> bool:
        """Return whether every top-level AND term of `other` is also one of this filter.

        If so, `other` accepts every event that this filter accepts. Other implications are not detected.
        """
        return other._terms.keys() <= self._terms.keys()

    def __and__(self, other: "Filter") -> "Filter":
        return Filter(self._terms | other._terms)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Filter) and self.text == other.text

    def __hash__(self) -> int:
        return hash(self.text)

    def __repr__(self) -> str:
        return f"Filter({self.text!r})"


def _invalid(reason: str, remedy: str = _EXAMPLE) -> SettingsError:
    return SettingsError(f"Invalid filter: {reason}", remedy=remedy)


def _syntax_tree(text: str) -> Any:
    """Check the size limits, then parse the text as one SQL condition."""
    if not isinstance(text, str):
        raise _invalid(f"expected text, got {type(text).__name__}")
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise _invalid("the text is not valid Unicode") from None
    if size > MAX_BYTES:
        raise _invalid(f"it has {size:,} bytes, and the limit is {MAX_BYTES:,}", "Shorten the filter")

    try:
        from sqlglot import Dialect, TokenType, errors, exp
    except ModuleNotFoundError:
        raise missing_extra("filter", "A content filter") from None

    dialect = Dialect()
    try:
        tokens = dialect.tokenize(text)
        depth = 0
        # Only the tokens of this language reach the parser. With others it can backtrack for exponential time.
        allowed = "L_PAREN R_PAREN COMMA DOT DASH AND OR NOT IN IS NULL TRUE FALSE EQ NEQ LT LTE GT GTE"
        syntax = {TokenType[name] for name in allowed.split()}
        operands = {TokenType.NUMBER, TokenType.STRING, TokenType.IDENTIFIER}

        for token, following in zip(tokens, [*tokens[1:], None], strict=False):
            depth += (token.token_type is TokenType.L_PAREN) - (token.token_type is TokenType.R_PAREN)
            if depth > MAX_DEPTH:
                raise _invalid(f"parentheses nest more than {MAX_DEPTH} deep", "Simplify the filter")
            if token.token_type in syntax or token.token_type in operands:
                continue
            if not token.text.isidentifier() or (following and following.token_type is TokenType.L_PAREN):
                raise _invalid(f"{token.text[:40]!r} at column {token.start + 1} is not supported")
            token.token_type = TokenType.IDENTIFIER  # so that fields may be called `order`, `from` or `date`

        trees = dialect.parser().parse_into(exp.Condition, tokens, text) if tokens else []
    except errors.ParseError as error:
        near = error.errors[0].get("highlight") if error.errors else None
        raise _invalid(f"syntax error near {near[:40]!r}" if near else "syntax error") from None
    except errors.TokenError:
        raise _invalid("a quote or comment is not closed") from None
    except RecursionError:
        raise _invalid("it is nested too deeply", "Simplify the filter") from None

    if len(trees) != 1 or trees[0] is None:
        raise _invalid("it is empty")
    return trees[0]


def _unwrapped(node: Any) -> Any:
    while node.key == "paren":
        node = node.this
    return node


def _operands(node: Any, key: str) -> list[Any]:
    """Flatten a chain of ANDs or ORs."""
    node = _unwrapped(node)
    return [*_operands(node.this, key), *_operands(node.expression, key)] if node.key == key else [node]


class _Compiler:
    """Turns sqlglot's nodes into terms, and counts them against the limit."""

    def __init__(self) -> None:
        self._count = 0

    def condition(self, node: Any) -> _Term:
        node = _unwrapped(node)
        if node.key in ("and", "or"):
            return _connective(node.key, [self.condition(operand) for operand in _operands(node, node.key)])
        if node.key == "not":
            return _negation(self.condition(node.this))

        self._count += 1
        if self._count > MAX_TERMS:
            raise _invalid(f"it has more than {MAX_TERMS} terms", "Use IN (...) to compare a field with many values")

        if node.key in _COMPARISONS:
            return _comparison(node)
        if node.key == "in" and node.expressions:
            return _membership(node)
        if node.key == "is" and node.expression.key == "null":
            field = _field(node.this)
            term = _Term(f"{field.text} IS NULL", lambda fields: field.read(fields) is None)
            return _negation(term) if node.args.get("negate") else term
        raise _invalid(f"{node.sql()[:60]!r} is not a comparison, IN or IS NULL")


def _connective(key: str, terms: Sequence[_Term]) -> _Term:
    decisive = key == "or"
    tests = [term.test for term in terms]

    def test(fields: EventFields) -> bool | None:
        result: bool | None = not decisive
        for each in tests:
            found = each(fields)
            if found is decisive:
                return decisive
            if found is None:
                result = None
        return result

    return _Term(f"({f' {key.upper()} '.join(term.text for term in terms)})", test)


def _negation(term: _Term) -> _Term:
    return _Term(f"NOT {term.text}", lambda fields: None if (found := term.test(fields)) is None else not found)


def _comparison(node: Any) -> _Term:
    left = _unwrapped(node.this)
    right = _unwrapped(node.expression)
    key = node.key
    if left.key not in ("column", "dot"):
        left, right, key = right, left, _COMPARISONS[key][1]
    field = _field(left)
    literal = _literal(right, field)
    symbol, _, compare = _COMPARISONS[key]
    kind = _KINDS[type(literal)]

    def test(fields: EventFields) -> bool | None:
        found = field.read(fields)
        return compare(found, literal) if _KINDS.get(type(found)) == kind else None

    return _Term(f"{field.text} {symbol} {_quoted(literal)}", test)


def _membership(node: Any) -> _Term:
    field = _field(node.this)
    literals = [_literal(each, field) for each in node.expressions]
    kind, *others = {_KINDS[type(literal)] for literal in literals}
    if others:
        raise _invalid(f"the IN list of {field.text!r} mixes types", "Use only text, only numbers or only booleans")
    values = frozenset(literals)

    def test(fields: EventFields) -> bool | None:
        found = field.read(fields)
        return found in values if _KINDS.get(type(found)) == kind else None

    return _Term(f"{field.text} IN ({','.join(sorted(set(map(_quoted, literals))))})", test)


class _Field(NamedTuple):
    text: str
    read: Callable[[EventFields], object]
    is_text: bool


def _field(node: Any) -> _Field:
    node = _unwrapped(node)
    names = node.parts if node.key in ("column", "dot") else []
    if not names or any(name.key != "identifier" for name in names):
        raise _invalid(f"expected a field name, got {node.sql()[:60]!r}")

    path: list[str] = [name.name for name in names]
    text = ".".join(name if _is_plain(name) else '"{}"'.format(name.replace('"', '""')) for name in path)
    match path:
        case ["_topic"]:
            return _Field(text, lambda fields: fields.topic, is_text=True)
        case ["_key"]:
            return _Field(text, lambda fields: _decoded(fields.key), is_text=True)
        case ["_headers", name]:
            return _Field(text, lambda fields: _decoded(dict(fields.headers).get(name)), is_text=True)
        case ["_topic" | "_key" | "_headers", *_]:
            raise _invalid(f"{text!r} is not a field", "Use _topic, _key or _headers.NAME")
        case ["_value", *rest]:
            path = rest

    def read(fields: EventFields) -> object:
        found = fields.document
        for step in path:
            found = found.get(step) if isinstance(found, dict) else None
        return found

    return _Field(text, read, is_text=False)


def _is_plain(name: str) -> bool:
    return bool(_PLAIN_NAME.fullmatch(name)) and name.upper() not in _KEYWORDS


def _decoded(data: bytes | None) -> str | None:
    try:
        return None if data is None else data.decode()
    except UnicodeDecodeError:
        return None


def _literal(node: Any, field: _Field) -> _Literal:
    node = _unwrapped(node)
    if node.key == "literal" and node.is_string:
        return str(node.this)
    if node.key == "null":
        raise _invalid("a comparison with NULL never matches", "Use IS NULL or IS NOT NULL")
    if node.key in ("column", "dot"):
        raise _invalid(
            f"{field.text!r} is compared with the field {node.sql()[:60]!r}",
            "Compare a field with a value. Text goes in single quotes: region = 'EU'",
        )
    if field.is_text:
        raise _invalid(f"{field.text!r} is always text", "Put the value in single quotes")
    if node.key == "boolean":
        return bool(node.this)

    digits = node.this if node.key == "neg" else node
    try:
        if digits.key == "literal" and not digits.is_string:
            number = int(digits.this) if digits.this.isdigit() else float(digits.this)
            if isinstance(number, int) or math.isfinite(number):
                return -number if node.key == "neg" else number
    except ValueError:
        pass
    raise _invalid(f"expected text, a number, TRUE or FALSE, got {node.sql()[:60]!r}")


def _quoted(literal: _Literal) -> str:
    if isinstance(literal, str):
        return "'{}'".format(literal.replace("'", "''"))
    return str(literal).upper() if isinstance(literal, bool) else repr(literal)

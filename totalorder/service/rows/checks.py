"""Parses the CHECKs that memory can evaluate, as PostgreSQL prints them and as models declare them.

Such a CHECK has comparisons that are joined by AND, so its parentheses mean nothing.
"""

import operator
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any, NamedTuple

from totalorder.service.rows.groups import is_in, is_number
from totalorder.service.rows.tables import Field

RANGE_KINDS = ("integer", "numeric", "date", "time")
"""Python orders their stored values as the database does."""
_TESTS: dict[str, Callable[[Any, Any], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    "=": operator.eq,
    "<>": operator.ne,
    "!=": operator.ne,
    ">=": operator.ge,
    ">": operator.gt,
}
_CAST_NUMBER = re.compile(r"\((\d+)\)::(?:numeric|bigint)|'(-?\d+(?:\.\d+)?)'::(?:numeric|integer|bigint)")
_CAST_TEXT = re.compile(r"::(?:text|character varying)(?:\[\])?")
_CAST_COLUMN = re.compile(r'(\w+)"?\)+::(?:text|character varying)')
_TEXT_KINDS = ("text", "enum")
_CONSTANT = r"-?\d+(?:\.\d+)?|'[\w-]*'"
_LIST = rf"(?:{_CONSTANT})(?:\s*,\s*(?:{_CONSTANT}))*"
_PART = re.compile(
    rf"""(?P<length>(?:char_)?length\s+)?"?(?P<left>\w+)"?\s*(?:
        (?P<sign>[<>!=]+)\s*(?:(?P<constant>{_CONSTANT})|"?(?P<right>\w+)"?)
        |(?:\bIN\s|=\s*ANY\s+ARRAY\[)\s*(?P<listed>{_LIST})\s*\]?
    )""",
    re.VERBOSE | re.IGNORECASE,
)


class Comparison(NamedTuple):
    """It compares an attribute, or its length, with another attribute or else with a constant."""

    left: str
    takes_length: bool
    test: Callable[[Any, Any], bool]
    right: str | None
    constant: object


def comparisons_in(sql: str, fields: Mapping[str, Field]) -> list[Comparison] | None:
    """Return the parts of an expression, or None if one is of another form. `fields` are the comparable columns."""
    if any(not re.fullmatch(r"[\w.-]*", quoted) for quoted in sql.split("'")[1::2]):
        return None
    converted = [fields.get(name) for name in _CAST_COLUMN.findall(sql)]
    if not all(field is not None and field.codec.kind in _TEXT_KINDS for field in converted):
        return None
    bare = _CAST_TEXT.sub("", _CAST_NUMBER.sub(lambda found: found[1] or found[2], sql))
    parts = re.split(r"(?i)\bAND\b", re.sub("[()]", " ", bare))
    found = [_comparison(part.strip(), fields) for part in parts]
    return None if None in found else [each for each in found if each is not None]


def _comparison(part: str, fields: Mapping[str, Field]) -> Comparison | None:
    found = _PART.fullmatch(part)
    if found is None or (left := fields.get(found["left"])) is None:
        return None
    test = is_in if found["listed"] else _TESTS.get(found["sign"])
    takes_length = bool(found["length"])
    if test is None or (takes_length and left.codec.kind != "text"):
        return None

    if found["right"]:
        right = fields.get(found["right"])
        if right is None or right.codec.kind != left.codec.kind or not left.codec.kind.startswith(RANGE_KINDS):
            return None
        return Comparison(left.name, False, test, right.name, None)

    values = tuple(map(_value_of, re.findall(_CONSTANT, found["listed"] or found["constant"])))
    if takes_length or is_number(left):
        is_known = not any(isinstance(value, str) for value in values)
    else:
        is_equality = test in (operator.eq, operator.ne, is_in)
        is_known = is_equality and left.codec.kind in _TEXT_KINDS and all(isinstance(it, str) for it in values)
    return Comparison(left.name, takes_length, test, None, values if test is is_in else values[0]) if is_known else None


def _value_of(constant: str) -> object:
    if constant.startswith("'"):
        return constant[1:-1]
    return Decimal(constant) if "." in constant else int(constant)

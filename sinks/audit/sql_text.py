"""Scans Spark SQL for its words and parameters, without parsing it."""

import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta

from totalorder.errors import SettingsError

Value = str | bytes | int | datetime | None
"""The value of a parameter. A time without a zone is in UTC."""

_WORDS = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|--[^\n]*|(?<![:\w]):([A-Za-z_]\w*)|(\w+)""", re.DOTALL)
_COMMENT = re.compile(r"/\*.*?\*/", re.DOTALL)
_QUERY_KEYWORDS = ("SELECT", "WITH", "FROM", "VALUES", "TABLE")
_CHANGING = {"INSERT", "DELETE", "UPDATE", "MERGE"}


def parameters_of(sql: str) -> tuple[str, ...]:
    """Returns the names of the SQL's parameters, which are written as `:name`."""
    return tuple(sorted({match[1] for match in _WORDS.finditer(sql) if match[1]}))


def words_of(sql: str) -> set[str]:
    """Returns every word of the SQL in lower case, which includes all table and view names."""
    return {match[2].lower() for match in _WORDS.finditer(sql) if match[2]}


def check_is_query(sql: str, where: str) -> None:
    """Raises SettingsError unless the SQL is a read-only query. The tables are evidence and must not be changed."""
    words = [match[2].upper() for match in _WORDS.finditer(_COMMENT.sub(" ", sql)) if match[2]]
    changing = sorted(set(words) & _CHANGING) if words[:1] in (["WITH"], ["FROM"]) else []
    if words[:1] and words[0] in _QUERY_KEYWORDS and not changing:
        return
    found = f"it contains {changing[0]}" if changing else f"it begins with {words[0]}" if words else "it is empty"
    raise SettingsError(
        f"Only read-only queries are allowed: {where} is not one, because {found}",
        remedy=f"Start with one of {', '.join(_QUERY_KEYWORDS)}. The tables are audit evidence and must not be changed",
    )


def bound(sql: str, values: Mapping[str, Value]) -> str:
    """Returns the SQL with a literal in place of each parameter that has a value."""
    return _WORDS.sub(lambda match: literal(values[match[1]]) if match[1] in values else match[0], sql)


def literal(value: Value) -> str:
    """Returns a value in Spark SQL."""
    if isinstance(value, str):
        text = value.replace("\\", "\\\\").replace("'", "\\'")
        # Spark would replace ${name} with a setting, even in a string.
        return f"'{text}'".replace("${", "\\u0024{")
    if isinstance(value, bytes):
        return f"X'{value.hex()}'"
    if isinstance(value, datetime):
        return f"timestamp_micros({(in_utc(value) - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1)})"
    return "NULL" if value is None else f"({value})"


def in_utc(time: datetime) -> datetime:
    """Returns a time with a zone."""
    return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)

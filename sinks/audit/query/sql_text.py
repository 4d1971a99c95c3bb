"""Scans Spark SQL for its words, parameters and comments, without parsing it."""

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from totalorder.errors import SettingsError

Value = str | bytes | int | datetime | None
"""The value of a parameter. A time without a zone is in UTC."""
MAX_SQL_BYTES = 4_000_000
"""The maximum size of a file with SQL."""

_TOKEN = re.compile(
    r"""
    (?P<comment>--(?:\\\n|[^\r\n])*|/\*)
    | (?P<string>[rR]'[^']*'|[rR]"[^"]*"|'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*")
    | (?P<quoted>`[^`]*`)
    | (?P<parameter>(?<![:\w]):[A-Za-z_]\w*)
    | (?P<word>\w+)
    | (?P<sign>\S)
    """,
    re.DOTALL | re.VERBOSE,
)
_COMMENT_MARK = re.compile(r"/\*(?!\+)|\*/")
_QUERY_KEYWORDS = ("SELECT", "WITH", "FROM", "VALUES", "TABLE")
_CHANGING = {"INSERT", "DELETE", "UPDATE", "MERGE"}


class Token(NamedTuple):
    """A part of the SQL. `kind` is "comment", "string", "quoted" (a name), "parameter", "word" or "sign"."""

    kind: str
    text: str
    start: int

    @property
    def end(self) -> int:
        """The index after the token's last character."""
        return self.start + len(self.text)


def tokens_of(sql: str, *, comments: bool = False) -> Iterator[Token]:
    """Yields the tokens in order, by default without the comments."""
    end = 0
    while match := _TOKEN.search(sql, end):
        end = _comment_end(sql, match.end()) if match[0] == "/*" else match.end()
        if comments or match.lastgroup != "comment":
            yield Token(str(match.lastgroup), sql[match.start() : end], match.start())


def _comment_end(sql: str, start: int) -> int:
    """Returns the end of the block comment whose content starts here. Such comments can be nested."""
    depth = 1
    for mark in _COMMENT_MARK.finditer(sql, start):
        depth += 1 if mark[0] == "/*" else -1
        if not depth:
            return mark.end()
    return len(sql)


def parameters_of(sql: str) -> tuple[str, ...]:
    """Returns the names of the SQL's parameters, which are written as `:name`."""
    return tuple(sorted({token.text[1:] for token in tokens_of(sql) if token.kind == "parameter"}))


def words_of(sql: str) -> set[str]:
    """Returns every word of the SQL in lower case, which includes all table and view names."""
    return {token.text.strip("`").lower() for token in tokens_of(sql) if token.kind in ("word", "quoted")}


def plain_sql(text: str) -> str:
    """Returns the text of a file without its editor's marks, and with line feeds as line ends."""
    return re.sub(r"\r+\n?", "\n", text.lstrip("\ufeff").removesuffix("\x1a"))


def single_statement(sql: str, where: str) -> str:
    """Returns the SQL without a final semicolon and its comments. Raises SettingsError if a statement follows."""
    end = None
    for token in tokens_of(sql):
        if token.text == ";":
            end = token.start if end is None else end
        elif end is not None:
            raise SettingsError(
                f"Only one statement is allowed: {where} continues with {token.text[:40]} after a semicolon",
                remedy="Run each statement by itself",
            )
    return sql[:end]


def without_comments(sql: str) -> str:
    """Returns the SQL without its comments, and without the lines that held only a comment. Hints stay."""
    parts, end = [], 0
    for token in tokens_of(sql, comments=True):
        if token.kind == "comment" and not token.text.startswith("/*+"):
            parts.append(sql[end : token.start].rstrip() + ("" if token.text.startswith("--") else " "))
            end = token.end
    return "".join([*parts, sql[end:]]).strip()


def check_is_query(sql: str, where: str) -> None:
    """Raises SettingsError unless the SQL is a read-only query. The tables are evidence and must not be changed."""
    words = [token.text.upper() for token in tokens_of(sql) if token.kind == "word"]
    changing = sorted(set(words) & _CHANGING) if words[:1] in (["WITH"], ["FROM"]) else []
    if words[:1] and words[0] in _QUERY_KEYWORDS and not changing:
        return
    found = f"it contains {changing[0]}" if changing else f"it begins with {words[0]}" if words else "it is empty"
    raise SettingsError(
        f"Only read-only queries are allowed: {where} is not one, because {found}",
        remedy=f"Start with one of {', '.join(_QUERY_KEYWORDS)}. The tables are audit evidence and must not be changed",
    )


def bound(sql: str, values: Mapping[str, Value]) -> str:
    """Returns the SQL with a literal for each parameter that has a value. Delta's parser drops Spark's bindings."""
    parts, end = [], 0
    for token in tokens_of(sql):
        if token.kind == "parameter" and token.text[1:] in values:
            parts += [sql[end : token.start], literal(values[token.text[1:]])]
            end = token.end
    return "".join([*parts, sql[end:]])


def literal(value: Value) -> str:
    """Returns a value in Spark SQL."""
    if isinstance(value, str):
        text = value.replace("\\", "\\\\").replace("'", "\\'")
        return f"'{text}'".replace("${", "\\u0024{")  # Spark would replace ${name} with a setting, even in a string.
    if isinstance(value, bytes):
        return f"X'{value.hex()}'"
    if isinstance(value, datetime):
        return f"timestamp_micros({(in_utc(value) - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1)})"
    if value is None:
        return "NULL"
    return f"({value})" if value < 0 else str(value)  # After a minus, another one would start a comment.


def in_utc(time: datetime) -> datetime:
    """Returns a time with a zone."""
    return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)

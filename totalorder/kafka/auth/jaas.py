"""Parses `sasl.jaas.config` as Java does, so that all clients log in with the same user and password.

Java's tokenizer accepts words, comments, and single or double quotes with C escapes. An unquoted value must start with
a letter, `_` or `$`, so a number needs quotes.
"""

import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from totalorder.errors import SettingsError

_TOKEN = re.compile(
    r"""(?P<blank>\s+|/\*.*?\*/|/[^\n]*)
    |(?P<quote>["'])(?P<quoted>(?:\\.|(?!(?P=quote))[^\\\r\n])*)(?P=quote)
    |(?P<word>[^\W\d][\w.$-]*|\$[\w.$-]*)
    |(?P<sign>.)""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPE = re.compile(r"\\([0-3]?[0-7]{1,2}|.)", re.DOTALL)
_ESCAPES = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_QUOTED = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\n", "\r": "\\r"})
_MODULE = re.compile(r"(?:[\w$]+\.)*(?:Plain|Scram)LoginModule")
_FLAGS = {"required", "requisite", "sufficient", "optional"}


class _Token(NamedTuple):
    text: str
    is_sign: bool


def user_and_password(line: str) -> tuple[str, str]:
    """Extracts the credentials from `…PlainLoginModule required username="u" password="p";` (or ScramLoginModule).

    Raises SettingsError for any line that Java would reject. The message never quotes the line, which is secret.
    """
    tokens = list(_tokens(line))
    if len(tokens) < 2 or not _MODULE.fullmatch(tokens[0].text):
        raise _not_understood("it does not begin with PlainLoginModule or ScramLoginModule")
    _, options = module_and_options(line)
    for name in ("username", "password"):
        if name not in options:
            raise _not_understood(f"it has no {name}")
    return options["username"], options["password"]


def module_and_options(line: str) -> tuple[str, dict[str, str]]:
    """Returns the login module's class name without its package, and its options. Raises SettingsError."""
    tokens = list(_tokens(line))
    if len(tokens) < 2 or tokens[1].text.lower() not in _FLAGS:
        raise _not_understood("the word required must follow the module")
    return tokens[0].text.rpartition(".")[2], _options(tokens[2:])


def module_of(line: str) -> str:
    """Returns the login module's full class name, which is empty for an empty line."""
    return next((token.text for token in _tokens(line)), "")


def unshaded(name: str) -> str:
    """Returns a class name without the prefix that Databricks gives its copies of Kafka's and MSK's libraries."""
    return name.removeprefix("kafkashaded.").removeprefix("shadedmskiam.")


def jaas_line(module: str, options: Mapping[str, str]) -> str:
    """Returns the line that Java parses as this module with these options."""
    words = [f'{name}="{value.translate(_QUOTED)}"' for name, value in options.items()]
    return " ".join([module, "required", *words]) + ";"


def _options(tokens: list[_Token]) -> dict[str, str]:
    options: dict[str, str] = {}
    at = 0
    while at < len(tokens) and not tokens[at].is_sign:
        name = tokens[at].text
        sign, value = (tokens[at + 1 : at + 3] + [_Token("", True)] * 2)[:2]
        if sign != _Token("=", True) or value.is_sign:
            raise _not_understood(f"{name} must be followed by = and a value, quoted unless it is a single word")
        options[name] = value.text
        at += 3
    if tokens[at:] != [_Token(";", True)]:
        raise _not_understood("it must end with one semicolon after the last value")
    return options


def _tokens(line: str) -> Iterator[_Token]:
    for found in _TOKEN.finditer(line):
        if found["quote"]:
            yield _Token(_ESCAPE.sub(_unescaped, found["quoted"]), False)
        elif not found["blank"]:
            yield _Token(found["word"] or found["sign"], found["word"] is None)


def _unescaped(found: re.Match[str]) -> str:
    code = found[1]
    return chr(int(code, 8)) if code.isdecimal() and code < "8" else _ESCAPES.get(code, code)


def _not_understood(reason: str) -> SettingsError:
    return SettingsError(
        f"Cannot parse kafka.sasl.jaas.config: {reason}",
        remedy='Write the module, then its options. For PlainLoginModule: required username="…" password="…";',
    )

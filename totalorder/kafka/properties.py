"""Reads a Kafka client's properties file, such as the `client.properties` that a provider shows."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from totalorder.errors import SettingsError
from totalorder.kafka.config import DECIDED, plain_names
from totalorder.user_input import expand_locations, read_text

_PAIR = re.compile(r"((?:\\.|[^\\=:\s])*+)\s*+[=:]?\s*+(.*)", re.DOTALL)
_ESCAPE = re.compile(r"\\(u[0-9a-fA-F]{4}|.)", re.DOTALL)
_ESCAPES = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}
_NAME = re.compile(r"[a-z][\w-]*(?:\.[\w-]+)+|acks|retries")
_PLACEHOLDER = re.compile(r"\{\{ *[A-Z_]{3,} *\}\}|<[A-Z_-]{6,}>")
_OF_APPLICATIONS = re.compile(
    r"(?:key|value)\.(?:de)?serializer|interceptor\.classes|application\.id|(?:schema\.registry|basic\.auth|bearer\.auth)\..+"
)
"""Settings for an application's own records or for a schema registry, which providers put in the same file."""


class ClientProperties(NamedTuple):
    """The contents of a file, without the settings that do not apply to totalorder's clients."""

    bootstrap_servers: str | None
    kafka: dict[str, str]


def read_properties(path: str | Path) -> ClientProperties:
    """Reads a file in Java's properties format. Raises SettingsError, which never quotes a value."""
    text = read_text(path, "the Kafka properties file")
    found = {}
    for number, line in _logical_lines(text):
        name, value = _pair(line)
        if not _NAME.fullmatch(name):
            raise SettingsError(
                f"Invalid line in {path}: line {number} does not start with the name of a Kafka setting",
                remedy="Write NAME=VALUE. If a value continues on the next line, end its line with a backslash",
            )
        if _PLACEHOLDER.search(value) and not _OF_APPLICATIONS.fullmatch(name):
            raise SettingsError(f"Placeholder in {path}: {name} on line {number}", remedy="Fill in the real value")
        found[name] = value
    settings = plain_names(found)
    servers = settings.pop("bootstrap.servers", None)
    ignored = {name for name in settings if name in DECIDED or _OF_APPLICATIONS.fullmatch(name)}
    kafka = {name: value for name, value in settings.items() if name not in ignored}
    return ClientProperties(servers, expand_locations(kafka))


def parse_properties(text: str) -> dict[str, str]:
    """Returns all entries of a text in Java's properties format."""
    return dict(_pair(line) for _, line in _logical_lines(text))


def _pair(line: str) -> tuple[str, str]:
    pair = _PAIR.fullmatch(line)
    assert pair is not None
    return _unescaped(pair[1]), _unescaped(pair[2])


def _logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yields each entry with the number of its first line. An odd number of backslashes continues a line."""
    first, parts = 0, list[str]()
    for number, raw in enumerate([*re.split(r"\r\n?|\n", text), ""], 1):
        line = raw.lstrip()
        if not parts:
            if not line or line[0] in "#!":
                continue
            first = number
        continues = (len(line) - len(line.rstrip("\\"))) % 2
        parts.append(line[:-1] if continues else line)
        if not continues:
            yield first, "".join(parts)
            parts = []


def _unescaped(text: str) -> str:
    def character(found: re.Match[str]) -> str:
        return chr(int(found[1][1:], 16)) if len(found[1]) > 1 else _ESCAPES.get(found[1], found[1])

    # Java writes a character outside the basic plane as two escapes.
    return _ESCAPE.sub(character, text).encode("utf-16", "surrogatepass").decode("utf-16", "replace")

"""Reads a Kafka client's properties file, such as the `client.properties` that a provider shows."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import javaproperties

from totalorder.common.user_input import expand_locations, read_text
from totalorder.errors import SettingsError
from totalorder.kafka.config import DECIDED, plain_names

_LINE_END = re.compile(r"\r\n?|\n")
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
    for number, name, value in _entries(text, str(path)):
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
    return {name: value for _, name, value in _entries(text, "the properties")}


def _entries(text: str, where: str) -> Iterator[tuple[int, str, str]]:
    """Yields the number of each entry's first line, its name and its value."""
    number = 1
    try:
        for element in javaproperties.parse(text):
            if isinstance(element, javaproperties.KeyValue):
                yield number, element.key, element.value
            number += len(_LINE_END.findall(element.source))
    except javaproperties.InvalidUEscapeError:  # Its message quotes a part of the value.
        raise SettingsError(
            f"Invalid line in {where}: line {number} has \\u without four hexadecimal digits",
            remedy="Write a backslash as two backslashes",
        ) from None

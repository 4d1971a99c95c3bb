"""Interprets text files as editors save them, and paths and addresses as people type them."""

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO
from urllib.parse import urlsplit

from totalorder.errors import SettingsError

MAX_FILE_BYTES = 1_000_000


def read_text(path: str | os.PathLike[str], what: str, max_bytes: int = MAX_FILE_BYTES) -> str:
    """Returns the text of a user's file. `what` names its kind in errors, such as "the key file".

    Raises:
        SettingsError: The file cannot be read, is too large or is not text. The message never quotes the content.
    """
    where = f"{what} {os.fspath(path)}"
    try:
        with user_path(os.fspath(path)).open("rb") as file:
            return text_of(file, where, max_bytes)
    except OSError as error:
        raise SettingsError(f"Cannot read {where}: {error.strerror}") from error


def text_of(file: BinaryIO, where: str, max_bytes: int = MAX_FILE_BYTES) -> str:
    """Like `read_text`, for an open file such as standard input. It may be in UTF-8, UTF-16 or UTF-32."""
    content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise SettingsError(f"Cannot read {where}: it has more than {max_bytes:,} bytes")

    try:
        return content.decode(json.detect_encoding(content))
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        what = f"Cannot read {where}: line {line} is not {error.encoding.upper()} text"
        raise SettingsError(what, remedy="Save it as UTF-8") from None


def with_line_feeds(chunks: Iterable[bytes], max_bytes: int) -> Iterator[bytes]:
    """Yields the chunks of a text, with every CR replaced by LF if that is how its lines end.

    They end with CR if there is no LF in the text, or in its first `max_bytes`. In any other text, a CR is content.
    """
    rest, head = iter(chunks), bytearray()
    for chunk in rest:
        head += chunk
        if b"\n" in chunk:
            yield bytes(head)
            yield from rest
            return
        if len(head) > max_bytes:
            break
    yield bytes(head).replace(b"\r", b"\n")
    yield from (chunk.replace(b"\r", b"\n") for chunk in rest)


def expand_home(path: str) -> str:
    """Replaces a leading `~` or `~user` with the home directory, as a shell does.

    A path that exists as it is written is not changed, so that data in a directory named `~` stays in use.

    Raises:
        SettingsError: The path starts with `~/`, and the process has no home directory.
    """
    if not path.startswith("~") or os.path.lexists(path):
        return path
    expanded = os.path.expanduser(path)
    if expanded.partition("/")[0] == "~":
        raise SettingsError(f"No home directory: cannot expand {path}", remedy="Set HOME, or write the full path")
    return expanded


def user_path(path: str | Path) -> Path:
    """Returns the path with `expand_home` applied."""
    return Path(expand_home(str(path)))


def expand_locations(kafka: Mapping[str, str]) -> dict[str, str]:
    """Applies `expand_home` to the Kafka client settings that name a file."""
    files = (".location", ".cafile", ".certfile", ".keyfile", ".crlfile")
    return {name: expand_home(value) if name.endswith(files) else value for name, value in kafka.items()}


def parse_address(setting: str, text: object, default_port: int | None = None, *, min_port: int = 0) -> tuple[str, int]:
    """Parses `HOST:PORT` or `[IPV6]:PORT`, and with `default_port` also `HOST`, or `PORT` on loopback.

    Raises SettingsError, naming `setting`.
    """
    if isinstance(text, str):
        address = f"127.0.0.1:{text}" if default_port and text.isdecimal() else text.strip()
        with suppress(ValueError):
            parts = urlsplit(f"//{address}")
            host, port = parts.hostname or "", default_port if parts.port is None else parts.port
            is_url = parts.path or parts.query or parts.username
            if re.fullmatch(r"[\w.:%*-]+", host) and not is_url and port is not None and port >= min_port:
                return host, port
    raise SettingsError(
        f"Invalid {setting} address: {text!r:.80}", remedy="Use HOST:PORT, such as 10.0.0.5:9000 or [::1]:9000"
    )


def format_address(address: tuple[str, int]) -> str:
    """Returns `HOST:PORT`, with an IPv6 address in brackets."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

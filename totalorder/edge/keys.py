"""Group keys and key files."""

import io
import os
import re
import secrets

from totalorder.common.user_input import read_text, text_of
from totalorder.errors import SettingsError

_KEY = re.compile(r"edge1-([0-9a-f]{64})")
_MAX_FILE_BYTES = 4096
_REMEDY = "Create a key with: totalorder edge key > FILE"


def generate_key() -> str:
    """Return a new random key for an edge group, as one line of text."""
    return f"edge1-{secrets.token_hex(32)}"


def parse_keys(text: str | bytes, origin: str = "key") -> list[bytes]:
    """Return the one or two keys in the text of a key file. The first one encrypts; both decrypt.

    Raises:
        SettingsError: The text is not a key file. The message never quotes it.
    """
    if isinstance(text, bytes):
        text = text_of(io.BytesIO(text), "the key")
    if not isinstance(text, str):
        raise SettingsError(f"Invalid key: expected text or a Path, got {type(text).__name__}", remedy=_REMEDY)
    keys = []
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if line and not line.startswith("#"):
            match = _KEY.fullmatch(line)
            if match is None:
                hint = " To name a key file in Python, pass a pathlib.Path." if origin == "key" else ""
                raise SettingsError(
                    f"Invalid key: line {number} of {origin} is not an edge key.{hint}".rstrip("."), remedy=_REMEDY
                )
            keys.append(bytes.fromhex(match[1]))
    if not 1 <= len(keys) <= 2:
        raise SettingsError(f"Invalid key: {origin} has {len(keys)} keys, but must have one or two", remedy=_REMEDY)
    return keys


def read_keys(path: os.PathLike[str]) -> list[bytes]:
    """Return the keys in a key file.

    Raises:
        SettingsError: The file cannot be read or is not a key file.
    """
    try:
        text = read_text(path, "the key file", _MAX_FILE_BYTES)
    except SettingsError as error:
        raise SettingsError(error.what, remedy=error.remedy or _REMEDY) from error
    return parse_keys(text, os.fspath(path))

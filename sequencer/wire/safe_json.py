"""Parses untrusted JSON with bounded memory, by counting its values before creating them.

A list takes 3 bytes of text but 70 bytes of memory, so a size limit alone is not enough. `stamps_codec.unpacked` bounds
the zstd frames of stamps and cuts, and uses this module for their directories.
"""

import json
from typing import Any

import numpy as np

from totalorder.sequencer.wire.limits import MAX_JSON_UNITS

MAX_NUMBER = 2**63 - 1
_CHUNK_BYTES = 1 << 20
_CONTAINER_UNITS = 4
"""A list or object takes as much memory as this many numbers."""
_QUOTE, _COMMA, _LIST, _OBJECT = (ord(char) for char in '",[{')


def parse_json(text: bytes, max_bytes: int) -> Any:
    """Parses UTF-8 JSON.

    Raises ValueError if the text is invalid, is nested too deeply, exceeds `max_bytes` or has more values than any
    totalorder format needs. Size and value count are checked before parsing.
    """
    if len(text) > max_bytes:
        raise ValueError(f"{len(text)} bytes of JSON, and the limit is {max_bytes}")
    if not affordable(text):
        raise ValueError(f"its JSON has more values than the limit of {MAX_JSON_UNITS}")
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("its JSON is nested too deeply") from None


def affordable(text: bytes, max_units: int | None = None) -> bool:
    """Returns whether a JSON text has at most `max_units` values, counting each container as several.

    `max_units` defaults to MAX_JSON_UNITS.
    """
    limit = MAX_JSON_UNITS if max_units is None else max_units
    # This overcounts characters inside strings, but it is nearly always enough to decide.
    if text.count(b",") + _CONTAINER_UNITS * (text.count(b"[") + text.count(b"{")) <= limit:
        return True
    units, inside = 0, False
    # Remove escape sequences first, because one may span two chunks.
    plain = text.replace(rb"\\", b"").replace(rb"\"", b"")
    for at in range(0, len(plain), _CHUNK_BYTES):
        chunk = np.frombuffer(plain, dtype=np.uint8, count=min(_CHUNK_BYTES, len(plain) - at), offset=at)
        in_name = np.logical_xor.accumulate(chunk == _QUOTE) ^ inside
        outside = chunk[~in_name]
        inside = bool(in_name[-1])
        containers = np.count_nonzero(outside == _LIST) + np.count_nonzero(outside == _OBJECT)
        units += int(np.count_nonzero(outside == _COMMA)) + _CONTAINER_UNITS * int(containers)
        if units > limit:
            return False
    return True


def number(value: object) -> int:
    """Returns the value if it is a non-negative int64. Raises ValueError otherwise."""
    if type(value) is not int or not 0 <= value <= MAX_NUMBER:
        raise ValueError(f"{value!r:.60} is not an integer from 0 to {MAX_NUMBER}")
    return value


def text(value: object) -> str:
    """Returns the value if it is a string that UTF-8 can encode, which excludes lone surrogates."""
    if type(value) is not str:
        raise ValueError(f"{value!r:.60} is not text")
    value.encode()
    return value

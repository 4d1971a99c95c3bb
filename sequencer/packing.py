"""The container format for state: magic bytes, version, JSON header, integer arrays and checksum. It holds no code."""

import json
import struct
import zlib
from collections.abc import Iterator, Mapping, Set
from contextlib import contextmanager
from typing import Any

import numpy as np
import numpy.typing as npt

from totalorder.errors import StateError
from totalorder.sequencer.wire.safe_json import affordable

_HEAD = struct.Struct("<4sHI")
_TAIL = struct.Struct("<I")
_REMEDY = "Restore the checkpoint from a backup. Never delete individual files in it"


def pack(magic: bytes, version: int, header: Mapping[str, Any], arrays: Mapping[str, npt.NDArray[np.int64]]) -> bytes:
    """Serializes a header and named int64 arrays. Equal content gives equal bytes."""
    sizes = {name: len(array) for name, array in arrays.items()}
    text = json.dumps({"header": header, "arrays": sizes}, separators=(",", ":")).encode()
    body = b"".join(np.ascontiguousarray(array, dtype="<i8").tobytes() for array in arrays.values())
    content = _HEAD.pack(magic, version, len(text)) + text + body
    return content + _TAIL.pack(zlib.crc32(content))


def unpack(
    magic: bytes, version: int, data: bytes, what: str, fields: Set[str], max_units: int
) -> tuple[dict[str, Any], dict[str, npt.NDArray[np.int64]]]:
    """Returns the header, which must have exactly `fields`, and the arrays.

    Raises StateError if the data is corrupt, is of another kind or version, or has more than `max_units` values in its
    header (safe_json.py).
    """
    if len(data) < _HEAD.size + _TAIL.size:
        raise StateError(f"Corrupt state: the {what} is truncated ({len(data)} bytes)", remedy=_REMEDY)
    found_magic, found_version, length = _HEAD.unpack_from(data)
    if found_magic != magic:
        raise StateError(f"Corrupt state: the {what} has the wrong magic bytes", remedy=_REMEDY)
    if found_version != version:
        raise StateError(
            f"Unsupported state format: the {what} has version {found_version}, but this release reads version "
            f"{version}",
            remedy="Run the release that wrote it, or one whose CHANGELOG says that it converts this version",
        )
    if zlib.crc32(data[: -_TAIL.size]) != _TAIL.unpack_from(data, len(data) - _TAIL.size)[0]:
        raise StateError(f"Corrupt state: the {what} is damaged (checksum)", remedy=_REMEDY)
    with readable(what):
        text = data[_HEAD.size : _HEAD.size + length]
        if not affordable(text, max_units):
            raise ValueError("it has more values than the limit for a state")
        described = json.loads(text)
        if odd := described["header"].keys() ^ fields:
            raise ValueError(f"fields are missing or unknown: {', '.join(sorted(odd))}")
        arrays, at = {}, _HEAD.size + length
        for name, size in described["arrays"].items():
            if type(size) is not int or not 0 <= size <= (len(data) - at) // 8:
                raise ValueError(f"array {name} does not fit")
            arrays[name] = np.frombuffer(data, dtype="<i8", count=size, offset=at).astype(np.int64)
            at += 8 * size
        return described["header"], arrays


@contextmanager
def readable(what: str) -> Iterator[None]:
    """Converts errors from reading malformed content into StateError. Such content can have a valid checksum."""
    try:
        yield
    except (ValueError, KeyError, TypeError, AttributeError, IndexError, OverflowError, RecursionError) as error:
        raise StateError(f"Corrupt state: the {what} is damaged ({error!r:.200})", remedy=_REMEDY) from None

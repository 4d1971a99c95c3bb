"""The kernel's smallest steps, as library calls. The compiled kernel uses those of primitives.pxd instead."""

import zlib
from typing import Any

from crc32c import crc32c as _crc32c


def readable(buffer: Any) -> Any:
    """Returns the bytes of a buffer for indexing. Compiled code gets a pointer, and so checks no index."""
    return buffer


writable = readable


def rows_of(table: Any) -> Any:
    """Returns a table for reading. NumPy's own integers would be slow, and could overflow."""
    return table.tolist()


def put_row(table: Any, row: int, numbers: tuple[int, ...]) -> None:
    """Writes a row. Compiled code has one function for each width."""
    table[row] = numbers


put_batch = put_result = put_row


def integer(data: Any, at: int, end: int) -> int:
    """Returns a signed big-endian number of up to 8 bytes."""
    return int.from_bytes(data[at:end], signed=True)


def wrapping_sum(first: int, second: int) -> int:
    """Adds as Java adds two longs."""
    return (first + second + (1 << 63)) % (1 << 64) - (1 << 63)


def copy(data: Any, at: int, end: int, out: Any, to: int) -> None:
    """Copies bytes to a place that does not overlap them."""
    out[to : to + end - at] = data[at:end]


def is_utf8(data: Any, at: int, end: int) -> bool:
    """Returns whether the bytes are valid UTF-8."""
    try:
        str(data[at:end], "utf-8")
    except UnicodeDecodeError:
        return False
    return True


def crc32(data: Any, at: int, end: int) -> int:
    """Returns the checksum that stamps have of a value."""
    return zlib.crc32(data[at:end])


def crc32c(data: Any, at: int, end: int) -> int:
    """Returns the checksum that Kafka has of a batch."""
    return _crc32c(data[at:end])

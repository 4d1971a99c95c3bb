"""Kafka's encoding of a record's headers: their count, then each name and value after its length."""

import numpy as np
import numpy.typing as npt

_Ints = npt.NDArray[np.int64]
Headers = tuple[tuple[str, bytes | None], ...]


def encode_headers(headers: Headers) -> bytes:
    """Encode the headers of one record."""
    if not headers:
        return b"\0"
    pieces = [encode_varint(len(headers))]
    for name, value in headers:
        raw = name.encode("utf-8", "replace")
        pieces += (encode_varint(len(raw)), raw, encode_varint(-1 if value is None else len(value)), value or b"")
    return b"".join(pieces)


def decode_headers(data: bytes, at: int) -> Headers:
    """Decode the headers that start at index `at`. Their lengths must have been checked."""
    count, at = read_varint(data, at)
    headers = []
    for _ in range(count):
        size, at = read_varint(data, at)
        name = data[at : at + size].decode("utf-8", "replace")
        size, at = read_varint(data, at + size)
        headers.append((name, None if size < 0 else data[at : at + size]))
        at += max(size, 0)
    return tuple(headers)


def encode_varint(number: int) -> bytes:
    """Encode a signed number of up to 64 bits."""
    if 0 <= number < 64:
        return (number << 1).to_bytes()
    number, encoded = number << 1 ^ number >> 63, bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the number that starts at this index, and the index after it."""
    number = shift = 0
    while (byte := data[at]) > 127:
        number, shift, at = number | (byte & 127) << shift, shift + 7, at + 1
    number |= byte << shift
    return number >> 1 ^ -(number & 1), at + 1


def read_varints(data: npt.NDArray[np.uint8], at: _Ints) -> tuple[_Ints, _Ints]:
    """Return the numbers that start at these indexes, and the indexes after them."""
    first = data[at].astype(np.int64)
    numbers, at, longer, shift = (first & 127) >> 1, at + 1, np.flatnonzero(first > 127), 6
    while len(longer):
        byte = data[at[longer]].astype(np.int64)
        numbers[longer] |= (byte & 127) << shift
        at[longer] += 1
        longer, shift = longer[byte > 127], shift + 7
    return numbers ^ -(first & 1), at

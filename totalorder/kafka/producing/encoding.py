"""Encodes Kafka's record batches by column. A record's *body* is its key, value and headers. Does no I/O."""

import struct
from collections.abc import Callable, Iterable, Sequence
from operator import add
from typing import NamedTuple

import numpy as np
from crc32c import crc32c
from kafka import codec

from totalorder.kafka.headers import encode_varint

CODECS: dict[str, Callable[[bytes], bytes]] = {
    "none": bytes,
    "gzip": lambda data: codec.gzip_encode(data, 6),
    "snappy": codec.snappy_encode,
    "lz4": codec.lz4_encode,
    "zstd": codec.zstd_encode,
}
"""In the order of Kafka's numbers for them."""
_FRONT, _CHECKED = struct.Struct(">qiibI"), struct.Struct(">hiqqqhii")
BATCH_BYTES, RECORD_BYTES = _FRONT.size + _CHECKED.size, 21
"""The size of a batch without records, and the most that a record has besides its body."""
_MAGIC, _TRANSACTIONAL = 2, 0x10
_CACHED = 1 << 14


class _Varints(dict[int, bytes]):
    def __missing__(self, number: int) -> bytes:
        encoded = encode_varint(number)
        if -_CACHED < number < _CACHED:
            self[number] = encoded
        return encoded


varint = _Varints().__getitem__


class Author(NamedTuple):
    """The producer id and epoch that the transaction coordinator has issued."""

    id: int = -1
    epoch: int = -1


def sized(column: Sequence[bytes | None]) -> tuple[Iterable[bytes], Iterable[bytes]]:
    """Returns the encoded length of each item, and its bytes."""
    if all(column):
        return map(varint, map(len, filter(None, column))), filter(None, column)
    return [varint(-1 if item is None else len(item)) for item in column], [item or b"" for item in column]


def bodies_of(keys: Sequence[bytes | None], values: Sequence[bytes | None], *headers: Iterable[bytes]) -> list[bytes]:
    """Returns each record's body. Joined by row, `headers` must give their count and then the encoded headers."""
    bodies = list(map(b"".join, zip(*sized(keys), *sized(values), *headers, strict=False)))
    assert len(bodies) == len(keys) == len(values), "a column lacks rows"
    return bodies


def encode_batch(
    bodies: Sequence[bytes], times: Sequence[int], author: Author, sequence: int, compression: str
) -> bytes:
    """Returns a transactional batch with at least one record. It is compressed only if that makes it smaller."""
    deltas, count = (np.array(times, np.int64) - times[0]).tolist(), len(bodies)
    starts = {delta: b"\0" + varint(delta) for delta in set(deltas)}  # A record has no attributes.
    fronts = list(map(add, map(starts.__getitem__, deltas), map(varint, range(count))))
    pieces = [b""] * (3 * count)
    pieces[0::3], pieces[1::3], pieces[2::3] = map(varint, map(add, map(len, fronts), map(len, bodies))), fronts, bodies
    data = b"".join(pieces)
    attributes, packed = _TRANSACTIONAL, CODECS[compression](data)
    if len(packed) < len(data):
        attributes, data = attributes | list(CODECS).index(compression), packed
    checked = _CHECKED.pack(attributes, count - 1, times[0], max(times), *author, sequence, count) + data
    return _FRONT.pack(0, len(checked) + 9, -1, _MAGIC, crc32c(checked)) + checked

"""Encodes Kafka's record batches by column. A record's *body* is its key, value and headers. Does no I/O."""

import struct
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from crc32c import crc32c
from kafka import codec

from totalorder.kafka.block import Ints
from totalorder.kafka.headers import Headers, encode_headers, encode_varint, read_varint
from totalorder.kafka.producing.spans import Spans, joined, sized, varints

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


class Author(NamedTuple):
    """The producer id and epoch that the transaction coordinator has issued."""

    id: int = -1
    epoch: int = -1


class Framed(NamedTuple):
    """The encoded records of one batch."""

    partition: int
    data: bytes
    records: int
    first_ms: int
    latest_ms: int


def body_of(key: bytes | None, value: bytes | None, headers: Headers | bytes) -> bytes:
    """Returns one record's body. The headers may be encoded already."""
    key_size, value_size = -1 if key is None else len(key), -1 if value is None else len(value)
    encoded = headers if isinstance(headers, bytes) else encode_headers(headers)
    return b"".join((encode_varint(key_size), key or b"", encode_varint(value_size), value or b"", encoded))


def bodies_of(keys: Spans, values: Spans, *headers: Spans | bytes) -> Spans:
    """Returns each record's body. Joined by row, `headers` must give their count and then the encoded headers."""
    return joined(*sized(keys), *sized(values), *headers)


def frame(partitions: Ints, bodies: Spans, times: Ints, max_bytes: int) -> list[Framed]:
    """Divides records into batches, in their order for each partition. Only a lone one may exceed `max_bytes`."""
    order = partitions.astype(np.min_scalar_type(partitions.max())).argsort(kind="stable")
    partitions, bodies, times = partitions[order], bodies[order], times[order]
    bounds = _batch_bounds(partitions, bodies.sizes + RECORD_BYTES, max_bytes - BATCH_BYTES)
    firsts = bounds[:-1].repeat(np.diff(bounds))
    delays, offsets = varints(times - times[firsts]), varints(np.arange(len(times)) - firsts)
    lengths = varints(1 + delays.sizes + offsets.sizes + bodies.sizes)
    records = joined(lengths, b"\0", delays, offsets, bodies)  # A record has no attributes.
    view, cuts = memoryview(records.data), np.append(records.starts, len(records.data))
    latest = np.maximum.reduceat(times, bounds[:-1]).tolist()
    return [
        Framed(partitions.item(first), bytes(view[cuts[first] : cuts[end]]), end - first, times.item(first), latest_ms)
        for (first, end), latest_ms in zip(pairwise(bounds.tolist()), latest, strict=True)
    ]


def frame_few(partition: int, bodies: Sequence[bytes], times: Sequence[int]) -> Framed:
    """Makes one batch of a few records, for which a loop is faster than the calls of NumPy in `frame`."""
    pieces: list[bytes] = []
    for offset, (body, time_ms) in enumerate(zip(bodies, times, strict=True)):
        head = b"\0" + encode_varint(time_ms - times[0]) + encode_varint(offset)
        pieces += (encode_varint(len(head) + len(body)), head, body)
    return Framed(partition, b"".join(pieces), len(bodies), times[0], max(times))


def split(framed: Framed, max_bytes: int) -> list[Framed]:
    """Divides a batch's records into smaller batches, like `frame`."""
    rows, end = [], 0
    for _ in range(framed.records):
        length, at = read_varint(framed.data, end)
        end = at + length
        delay_ms, at = read_varint(framed.data, at + 1)  # after the attributes
        _, at = read_varint(framed.data, at)  # the offset
        rows.append((framed.partition, at, end - at, framed.first_ms + delay_ms))
    partitions, starts, sizes, times = np.array(rows, np.int64).T
    return frame(partitions, Spans(framed.data, starts, sizes), times, max_bytes)


def _batch_bounds(partitions: Ints, sizes: Ints, max_bytes: int) -> Ints:
    """Returns the first row of each batch, and then the number of rows."""
    bounds, ends = [0], sizes.cumsum()
    for stop in (np.diff(partitions, append=-1).nonzero()[0] + 1).tolist():
        while (first := bounds[-1]) < stop:
            fitting = int(ends.searchsorted(ends.item(first) - sizes.item(first) + max_bytes, "right"))
            bounds.append(min(stop, max(first + 1, fitting)))
    return np.array(bounds)


def encode_batch(
    framed: Framed, author: Author, sequence: int, compression: str, *, is_transactional: bool = True
) -> bytes:
    """Returns a batch. It is compressed only if that makes it smaller."""
    _, data, count, first_ms, latest_ms = framed
    attributes, packed = _TRANSACTIONAL if is_transactional else 0, CODECS[compression](data)
    if len(packed) < len(data):
        attributes, data = attributes | list(CODECS).index(compression), packed
    checked = _CHECKED.pack(attributes, count - 1, first_ms, latest_ms, *author, sequence, count) + data
    return _FRONT.pack(0, len(checked) + 9, -1, _MAGIC, crc32c(checked)) + checked

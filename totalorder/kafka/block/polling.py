"""Polls any transport for blocks."""

from collections.abc import Sequence
from itertools import groupby, repeat
from operator import countOf, is_, itemgetter
from zlib import crc32

import numpy as np

from totalorder.kafka.block.columns import (
    CRC,
    END_AT,
    KEY_AT,
    KEY_SIZE,
    MANY,
    OFFSET,
    TIMESTAMP,
    VALUE_AT,
    VALUE_SIZE,
    WIDTH,
    Ints,
)
from totalorder.kafka.block.records import RecordBlock
from totalorder.kafka.headers import Headers, encode_headers
from totalorder.kafka.transport import Partition, Record, Transport

_PARTITION = itemgetter(*map(Record._fields.index, ("topic", "partition", "topic_id")))
Fetched = list[tuple[Partition, RecordBlock]]
"""The result of a poll: blocks in log order, none of them empty. A partition may have several."""


def blocks_of(records: Sequence[Record]) -> Fetched:
    """Convert the result of `Transport.poll`."""
    if len(records) < MANY:
        return [(Partition(*at), RecordBlock.of(list(run))) for at, run in groupby(records, _PARTITION)]
    topics, numbers, offsets, keys, values, headers, times, ids = zip(*records, strict=True)
    table, data = _columns(keys, values, headers)
    table[:, OFFSET], table[:, TIMESTAMP] = offsets, times
    found, end = [], 0
    for at, run in groupby(zip(topics, numbers, ids, strict=True)):
        rows = table[end : (end := end + countOf(run, at))].copy()
        own = data[rows.item(0, KEY_AT) : rows.item(-1, END_AT)]
        rows[:, KEY_AT:] -= rows.item(0, KEY_AT)
        found.append((Partition(*at), RecordBlock(rows, own)))
    return found


def _columns(
    keys: Sequence[bytes | None], values: Sequence[bytes | None], headers: Sequence[Headers]
) -> tuple[Ints, bytes]:
    """Do the work of `RecordBlock.of`, except for offsets and timestamps, with loops that run in C."""
    count = len(keys)
    table, pieces = np.empty((count, WIDTH), np.int64), [b"\0"] * (3 * count)
    pieces[0::3], pieces[1::3] = [key or b"" for key in keys], [value or b"" for value in values]
    if any(headers):
        pieces[2::3] = map(encode_headers, headers)
    sizes = np.fromiter(map(len, pieces), np.int64, 3 * count).reshape(-1, 3)
    table[:, VALUE_AT:] = sizes.cumsum().reshape(-1, 3)
    table[:, KEY_AT] = table[:, VALUE_AT] - sizes[:, 0]
    table[:, CRC] = np.fromiter(map(crc32, pieces[1::3]), np.int64, count)
    for column, size, given in ((KEY_SIZE, sizes[:, 0], keys), (VALUE_SIZE, sizes[:, 1], values)):
        table[:, column] = size if size.all() else size - np.fromiter(map(is_, given, repeat(None)), np.bool_, count)
    return table, b"".join(pieces)


def poll_blocks(transport: Transport, timeout_s: float) -> Fetched:
    """Poll any transport for blocks. A wrapper or subclass that replaces only `poll` still sees every record."""
    for owner in (transport, *type(transport).__mro__):
        members = getattr(owner, "__dict__", ())
        if "poll_blocks" in members:
            return transport.poll_blocks(timeout_s)  # type: ignore[attr-defined,no-any-return]
        if "poll" in members:
            break
    records = transport.poll(timeout_s)
    found = blocks_of(records)
    records.clear()  # A timeout in kafka-python leaves the calling frames in a reference cycle, which would keep these.
    return found

"""The keys, values and headers of a block as Arrow arrays. Rows may be in any order, and the arrays own their bytes."""

from typing import Any

import numpy as np
import pyarrow as pa

from totalorder.kafka.block import HEADERS_AT, KEY_AT, KEY_SIZE, VALUE_AT, VALUE_SIZE, Ints, RecordBlock
from totalorder.kafka.headers import read_varints

HEADER = pa.struct([("key", pa.string()), ("value", pa.binary())])


def keys(block: RecordBlock) -> pa.Array:
    """Returns the keys as a binary array."""
    return _gather(block.data, block.table[:, KEY_AT], block.table[:, KEY_SIZE])


def values(block: RecordBlock) -> pa.Array:
    """Returns the values as a binary array."""
    return _gather(block.data, block.table[:, VALUE_AT], block.table[:, VALUE_SIZE])


def headers(block: RecordBlock) -> pa.Array:
    """Returns a list of HEADER for each record. Each round of the loop reads one more header of all records."""
    data = np.frombuffer(block.data, np.uint8)
    counts, at = read_varints(data, block.table[:, HEADERS_AT])
    bounds = np.concatenate(([0], counts.cumsum()))
    spans = np.empty((4, bounds[-1]), np.int64)
    slots, ends = bounds[:-1], bounds[1:]
    while (left := slots < ends).any():
        slots, ends = slots[left], ends[left]
        name_size, name_at = read_varints(data, at[left])
        size, at = read_varints(data, name_at + name_size)
        spans[:, slots] = name_at, name_size, at, size
        slots, at = slots + 1, at + np.maximum(size, 0)
    fields = [_gather(block.data, *spans[:2]).cast(pa.string()), _gather(block.data, *spans[2:])]
    entries = pa.StructArray.from_arrays(fields, fields=list(HEADER))
    return pa.ListArray.from_arrays(_array(pa.int32(), len(bounds), None, bounds.astype(np.int32)), entries)


def _gather(data: bytes, starts: Ints, sizes: Ints) -> pa.Array:
    """Copies spans that are disjoint or equal. Arrow sees the buffer cut at their bounds, and takes the pieces."""
    filled = np.flatnonzero(sizes > 0)
    distinct, ranks = np.unique(starts[filled], return_inverse=True)
    cuts = np.zeros(2 * len(distinct) + 2, np.int64)
    cuts[2::2] = distinct
    cuts[2 * ranks + 3] = (starts + sizes)[filled]
    chosen = np.zeros(len(starts), np.int64)  # Piece 0 is empty.
    chosen[filled] = 2 * ranks + 2
    indexes = _array(pa.int64(), len(chosen), np.packbits(sizes >= 0, bitorder="little"), chosen)
    return _array(pa.large_binary(), len(cuts) - 1, None, cuts, data).take(indexes).cast(pa.binary())


def _array(kind: pa.DataType, length: int, *buffers: Any) -> pa.Array:
    """Unlike `pa.array`, this does not import pandas."""
    return pa.Array.from_buffers(kind, length, [None if each is None else pa.py_buffer(each) for each in buffers])

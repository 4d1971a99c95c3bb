"""Builds the optional columns of `events` from Kafka records: `payload`, `key` and `headers`."""

from collections.abc import Collection

import numpy as np
import pyarrow as pa

from totalorder.kafka import arrow
from totalorder.kafka.block import END_AT, HEADERS_AT, KEY_SIZE, VALUE_SIZE, Ints, RecordBlock

CONTENTS = ("payload", "key", "headers")
"""The columns that hold a record's own bytes."""


def sizes(block: RecordBlock, names: Collection[str]) -> Ints:
    """Returns the bytes of each record in these columns."""
    table = block.table
    header_bytes = table[:, END_AT] - table[:, HEADERS_AT] - 1  # One byte is the count of a record without headers.
    of_column = {"payload": table[:, VALUE_SIZE], "key": table[:, KEY_SIZE], "headers": header_bytes}

    total = np.zeros(len(block), np.int64)
    for name in names:
        total += np.maximum(of_column[name], 0)
    return total


def columns(block: RecordBlock, names: Collection[str]) -> dict[str, pa.Array]:
    """Returns these columns. They do not keep the block's buffer in memory."""
    build = {"payload": arrow.values, "key": arrow.keys, "headers": _headers}
    return {name: build[name](block) for name in names}


def _headers(block: RecordBlock) -> pa.Array:
    try:
        return arrow.headers(block)
    except pa.ArrowInvalid:  # A name is not UTF-8. The slower decoder replaces the invalid bytes.
        return pa.array([list(headers) for headers in block.headers()], pa.list_(arrow.HEADER))

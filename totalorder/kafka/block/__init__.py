"""`RecordBlock`: Kafka records as one byte buffer with integer columns, and a queue of such blocks."""

from totalorder.kafka.block.columns import (
    CRC,
    END_AT,
    HEADERS_AT,
    KEY_AT,
    KEY_SIZE,
    OFFSET,
    ROW_BYTES,
    TIMESTAMP,
    VALUE_AT,
    VALUE_SIZE,
    WIDTH,
    Ints,
)
from totalorder.kafka.block.polling import Fetched, blocks_of, poll_blocks
from totalorder.kafka.block.records import EMPTY, RecordBlock, RecordQueue

__all__ = [
    "CRC",
    "EMPTY",
    "END_AT",
    "HEADERS_AT",
    "KEY_AT",
    "KEY_SIZE",
    "OFFSET",
    "ROW_BYTES",
    "TIMESTAMP",
    "VALUE_AT",
    "VALUE_SIZE",
    "WIDTH",
    "Fetched",
    "Ints",
    "RecordBlock",
    "RecordQueue",
    "blocks_of",
    "poll_blocks",
]

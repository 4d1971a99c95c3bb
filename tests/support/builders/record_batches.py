"""Builds Kafka record batches, and decodes them with the kernel both as Python and compiled."""

import struct
from typing import Any
from unittest.mock import patch
from zlib import crc32

from harness.native import interpreted
from kafka.record import MemoryRecordsBuilder
from kafka.record.default_records import DefaultRecordBase
from kafka.record.legacy_records import LegacyRecordBatchBuilder
from kafka.record.util import calc_crc32c

from totalorder.kafka.decoding import batches, kernel
from totalorder.kafka.decoding.batches import Part, decode
from totalorder.kafka.transport import Partition

ALL, NONE, LOG_APPEND_TIME = 1 << 30, 0, 8


def batch(begin: int, records: list[Any], *, compression: int = NONE, producer: int = -1, attributes: int = 0) -> bytes:
    """Builds a batch from (offsets to skip, timestamp, key, value, headers) tuples."""
    builder = MemoryRecordsBuilder(
        2,
        compression,
        ALL,
        transactional=producer >= 0,
        producer_id=producer,
        producer_epoch=0,
        base_sequence=0,
    )
    for skipped, *record in records:
        builder.skip(skipped)
        assert builder.append(*record) is not None
    builder.close()
    return with_attributes(bytearray(begin.to_bytes(8) + builder.buffer()[8:]), attributes)


def with_attributes(content: bytearray, attributes: int) -> bytes:
    at = DefaultRecordBase.ATTRIBUTES_OFFSET
    (former,) = struct.unpack_from(">h", content, at)
    struct.pack_into(">h", content, at, former | attributes)
    struct.pack_into(">I", content, DefaultRecordBase.CRC_OFFSET, calc_crc32c(memoryview(content)[at:]))
    return bytes(content)


def control(begin: int, producer: int, *, commits: bool) -> bytes:
    record: Any = (0, 7, struct.pack(">hh", 0, commits), bytes(6), [])
    return batch(begin, [record], producer=producer, attributes=0x20)


def old_messages(begin, records, magic, compression):
    """Builds messages of format 0 or 1 from (timestamp, key, value) tuples."""
    builder = LegacyRecordBatchBuilder(magic, compression, ALL)
    for offset, record in enumerate(records, 0 if magic and compression else begin):
        builder.append(offset, *record)
    content = bytearray(builder.build())
    if compression:
        struct.pack_into(">q", content, 0, begin + len(records) - 1)
    return bytes(content)


def resealed(content):
    """Corrects the length and checksum of a damaged batch, so that the decoder reaches the damage."""
    content = bytearray(content.ljust(26, b"\0"))
    struct.pack_into(">i", content, 8, len(content) - 12)
    if content[16] >= 2:
        return with_attributes(content, 0)
    struct.pack_into(">I", content, 12, crc32(content[16:]))
    return bytes(content)


def using_build(*, is_compiled):
    """Returns a context in which the decoder uses this build of the kernel."""
    return patch.multiple(batches, kernel=kernel if is_compiled else interpreted(kernel), _IS_COMPILED=is_compiled)


def decoded(content, offset=0, aborted=(), *, is_compiled):
    """Returns the (offset, key, value, headers, timestamp) of each record, the next offset and the fault."""
    size, outcomes = len(content), []
    parts = [Part(0, size, offset, aborted), Part(size, size, 0), Part(size + 1, 2 * size + 1, offset, aborted)]
    with using_build(is_compiled=is_compiled):
        found = decode(content + b"\xff" + content, parts)
    for block, after, _, fault, _ in found:
        if block:
            assert block.crcs.tolist() == [crc32(value or b"") for value in block.values()]
        outcomes.append(([record[2:7] for record in block.records(Partition("a", 0))] if block else [], after, fault))
    assert outcomes[1:] == [([], 0, ""), outcomes[0]], "the parts of a response are independent"
    return outcomes[0]


def decoded_both_ways(content, offset=0, aborted=()):
    """Only the lz4 library checks the redundant parts of a frame, so it alone may refuse one."""
    plain, compiled = (decoded(content, offset, aborted, is_compiled=each) for each in (False, True))
    assert plain == compiled or "lz4" in plain[2].lower()
    return plain


_RECORDS = [(0, 5, b"key", b"value" * 30, [("h\u20ac", b"x"), ("", None)]), (3, 1 << 40, None, None, [])]
SAMPLES = (
    *(batch(7, _RECORDS, compression=codec) for codec in (0, 0, 1, 2, 3, 3, 4)),
    *(old_messages(7, [(5, b"k", b"v" * 50), (6, None, None)][: 1 + codec], 1, codec) for codec in range(4)),
    old_messages(7, [(5, None, b"v")], 0, 0),
    control(7, 5, commits=False),
)

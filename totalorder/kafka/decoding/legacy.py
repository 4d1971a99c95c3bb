"""Converts the message formats from before Kafka 0.11, which old log segments still hold, to today's records."""

import struct
from collections.abc import Iterator
from typing import NamedTuple
from zlib import crc32

from kafka.errors import CorruptRecordError

from totalorder.kafka.decoding.compression import decompress
from totalorder.kafka.decoding.layout import LZ4, MAX_OFFSET, MIN_BATCH_BYTES
from totalorder.kafka.headers import encode_varint

_HEAD = struct.Struct(">qiIBB")
_CODEC, _APPEND_TIME = 7, 8
_LZ4_HEADER = bytes.fromhex("04224d18607073")
"""A valid frame header. Format 0 computed the header's checksum wrongly."""


class _Message(NamedTuple):
    offset: int
    magic: int
    flags: int
    time: int
    key: bytes | None
    value: bytes | None


def convert(data: bytes) -> tuple[bytearray, int, int]:
    """Returns the records of one message, which may wrap others, with their first offset and their number.

    Timestamps count from 0, and are -1 in format 0. Raises CorruptRecordError or UnsupportedCodecError.
    """
    (outer,) = _messages(data)
    if codec := outer.flags & _CODEC:
        packed = outer.value or b""
        if codec == LZ4 and outer.magic == 0:
            packed = _LZ4_HEADER + packed[len(_LZ4_HEADER) :]
        data = bytes(decompress(codec, packed))
    records, first, last, count = bytearray(), 0, 0, 0
    for message in _messages(data):
        if message.flags & _CODEC:
            raise CorruptRecordError("is compressed twice")
        first, last, count = first if count else message.offset, message.offset, count + 1
        time = outer.time if outer.flags & _APPEND_TIME else message.time
        record = b"\0" + encode_varint(time) + encode_varint(last - first)
        for field in (message.key, message.value):
            record += encode_varint(-1) if field is None else encode_varint(len(field)) + field
        records += encode_varint(len(record) + 1) + record + b"\0"
    if not count or not 0 <= last - first <= outer.offset:
        raise CorruptRecordError("has invalid offsets")
    return records, outer.offset - (last - first) if outer.magic else first, count


def _messages(data: bytes) -> Iterator[_Message]:
    at = 0
    while at < len(data):
        if len(data) - at < MIN_BATCH_BYTES:
            raise CorruptRecordError("is truncated")
        offset, size, crc, magic, flags = _HEAD.unpack_from(data, at)
        body, end = at + _HEAD.size, at + 12 + size
        if not body < end <= len(data) or magic > 1 or not 0 <= offset < MAX_OFFSET:
            raise CorruptRecordError("has an invalid message header")
        if crc32(data[at + 16 : end]) != crc:
            raise CorruptRecordError("fails its checksum")
        time = int.from_bytes(data[body : body + 8], signed=True) if magic else -1
        key, at = _field(data, body + 8 * magic)
        value, at = _field(data, at)
        if at != end:
            raise CorruptRecordError("has a record whose lengths do not add up")
        yield _Message(offset, magic, flags, time, key, value)


def _field(data: bytes, at: int) -> tuple[bytes | None, int]:
    size, at = int.from_bytes(data[at : at + 4], signed=True), at + 4
    return (None, at) if size < 0 else (data[at : at + size], at + size)

"""The loops over record batches. They run as Python on bytes and lists, or compiled on arrays (see `compiler`).

Every length is checked before it is used, and no intermediate value exceeds 64 bits, so both ways agree. All compiled
code is in this file, because numba's cache notices changes only to the file of the function that is called.
"""

from typing import Any
from zlib import crc32

import numpy as np
from crc32c import crc32c

PLAIN, GZIP, SNAPPY, LZ4, ZSTD, LEGACY, CONTROL, ABORTED = range(8)
"""The kinds of batch. The first five are Kafka's codec numbers."""
BAD_LENGTH, BAD_FORMAT, BAD_CHECKSUM, BAD_CODEC, BAD_OFFSETS, BAD_RECORD, BAD_NAME, TOO_MANY = range(-8, 0)
"""Faults, which take the place of a kind."""
BATCH_WIDTH, RESULT_WIDTH = 11, 6
PART, KIND, BEGIN, END, BASE, LAST, COUNT, TIME, IS_APPEND_TIME, EPOCH, PRODUCER = range(BATCH_WIDTH)
"""The columns of the table of batches. BEGIN and END enclose the records. PRODUCER is -1 outside transactions."""
MIN_BATCH_BYTES, MIN_RECORD_BYTES = 26, 7
MAX_RECORDS = 1 << 22
"""The most records in one batch. Their rows take about as much memory as the largest decompressed batch."""
MAX_OFFSET = 1 << 62
_PREFIX_BYTES, _HEADER_BYTES = 12, 61


def scan(data: Any, parts: Any, batches: Any) -> tuple[int, int, int]:
    """Lists and checks the whole batches of each part, which is a row of begin, end and fetch offset.

    Returns the numbers of batches and records, and a bit for each kind that occurs. A fault ends its part.
    """
    found = records = kinds = 0
    for part in range(len(parts)):
        at, limit = parts[part][0], parts[part][1]
        while at + _PREFIX_BYTES <= limit:
            base, end = _integer(data, at, at + 8), at + _PREFIX_BYTES + _integer(data, at + 8, at + 12)
            if end > limit:
                break  # The broker cuts the last batch at the size limit of the fetch.
            kind = _kind(data, at, end) if 0 <= base < MAX_OFFSET else BAD_OFFSETS
            if kind < 0 or kind == LEGACY:
                _put(batches, found, (part, kind, at, end, base, base, 0, 0, 0, -1, -1))
            else:
                flags, epoch = _byte(data, at + 22), _integer(data, at + 12, at + 16)
                last, count = base + _integer(data, at + 23, at + 27), _integer(data, at + 57, at + 61)
                time = _integer(data, at + 35, at + 43) if flags & 8 else _integer(data, at + 27, at + 35)
                producer = _integer(data, at + 43, at + 51) if flags & 16 else -1
                if count < 0 or last < base:
                    kind = BAD_OFFSETS
                elif count > MAX_RECORDS:
                    kind = TOO_MANY
                else:
                    records += count
                at += _HEADER_BYTES
                _put(batches, found, (part, kind, at, end, base, last, count, time, flags & 8, epoch, producer))
            found += 1
            if kind < 0:
                break
            at, kinds = end, kinds | 1 << kind
    return found, records, kinds


def _kind(data: Any, at: int, end: int) -> int:
    if end - at < MIN_BATCH_BYTES:
        return BAD_LENGTH
    magic = _byte(data, at + 16)
    if magic != 2:
        return LEGACY if magic < 2 else BAD_FORMAT
    if end - at < _HEADER_BYTES:
        return BAD_LENGTH
    if _crc32c(data, at + 21, end) != _integer(data, at + 17, at + 21) & 0xFFFFFFFF:
        return BAD_CHECKSUM
    flags = _byte(data, at + 22)
    if flags & 32:
        return BAD_CODEC if flags & 7 else CONTROL
    return BAD_CODEC if flags & 7 > ZSTD else flags & 7


def index(data: Any, parts: Any, batches: Any, rows: Any, results: Any, checks_names: bool) -> None:
    """Writes a block's row for each record of the decompressed batches, from each part's fetch offset on.

    A part's result is the end of its rows, the begin and end of its bytes, its next offset, its last leader epoch, and
    its fault or 0. Its rows count bytes from that begin. With `checks_names`, a header name must be UTF-8.
    """
    row = number = 0
    for part in range(len(parts)):
        wanted = position = parts[part][2]
        first_row, begin, end, epoch, fault = row, 0, 0, -1, 0
        while number < len(batches) and batches[number][PART] == part:
            batch = batches[number]
            number += 1
            if fault:
                continue
            if batch[KIND] < 0:
                fault = batch[KIND]
            elif position > wanted and batch[BASE] < position:
                fault = BAD_OFFSETS
            elif batch[LAST] >= position:
                after = batch[LAST] + 1
                if batch[KIND] < CONTROL:
                    if row == first_row:
                        begin = batch[BEGIN]
                    end = batch[END]
                    row, after, fault = _records(data, batch, position, begin, rows, row, checks_names)
                position, epoch = after, batch[EPOCH]
        _put(results, part, (row, begin, end, position, epoch, fault))


def _records(
    data: Any, batch: Any, wanted: int, origin: int, rows: Any, first_row: int, checks_names: bool
) -> tuple[int, int, int]:
    """Returns the next row, the next offset and a fault or 0. A malformed batch yields none of its records."""
    at, limit, base, row, previous = batch[BEGIN], batch[END], batch[BASE], first_row, -1
    for _ in range(batch[COUNT]):
        size, at, end = _span(data, at, limit)
        if size < 0 or end > limit:
            return first_row, wanted, BAD_RECORD
        delay, at = varint(data, at + 1, end)
        delta, at = varint(data, at, end)
        key_size, key, at = _span(data, at, end)
        value_size, value, headers = _span(data, at, end)
        fault = 0 if headers + 1 == end and _byte(data, headers) == 0 else _check_headers(data, headers, end)
        if fault == BAD_RECORD or row >= len(rows):
            return first_row, wanted, BAD_RECORD
        if not previous < delta <= batch[LAST] - base:
            return first_row, wanted, BAD_OFFSETS
        at, previous, offset = end, delta, base + delta
        if offset >= wanted:
            if fault and checks_names:
                return row, offset, fault
            time = batch[TIME] if batch[IS_APPEND_TIME] else _wrapping_sum(batch[TIME], delay)
            crc = _crc32(data, value, headers)
            key, value, headers, end = key - origin, value - origin, headers - origin, end - origin
            _put(rows, row, (offset, time, crc, key_size, value_size, key, value, headers, end))
            row += 1
    if at != limit:
        return first_row, wanted, BAD_RECORD
    return row, batch[LAST] + 1, 0


def _check_headers(data: Any, at: int, end: int) -> int:
    count, at = varint(data, at, end)
    fault = 0
    for _ in range(count):
        size, name, at = _span(data, at, end)
        if size < 0 or at > end:
            return BAD_RECORD
        if not _is_utf8(data, name, at):
            fault = BAD_NAME
        at = _span(data, at, end)[2]
    return fault if count >= 0 and at == end else BAD_RECORD


def find_header(data: Any, spans: Any, name: Any) -> None:
    """Narrows each span from a record's checked headers to the value of the last one with this name, or to nothing."""
    for row in range(len(spans)):
        end, value = int(spans[row, 1]), (0, 0)
        count, at = varint(data, int(spans[row, 0]), end)
        for _ in range(count):
            size, name_at, at = _span(data, at, end)
            _size, value_at, at = _span(data, at, end)
            same = 0
            while size == len(name) and same < size and data[name_at + same] == name[same]:
                same += 1
            if same == size == len(name):
                value = value_at, at
        _put(spans, row, value)


def varint(data: Any, at: int, end: int) -> tuple[int, int]:
    """Returns a zigzag number and the index after it. That index is beyond `end` if the number is invalid."""
    if at >= end:
        return 0, end + 1
    first = byte = data[at] & 255
    number, shift = (first & 127) >> 1, 6
    while byte > 127:
        at += 1
        if at >= end or (shift == 62 and data[at] > 1):
            return 0, end + 1
        byte = data[at] & 255
        number, shift = number | (byte & 127) << shift, shift + 7
    return number ^ -(first & 1), at + 1


def _span(data: Any, at: int, end: int) -> tuple[int, int, int]:
    """Returns the size (-1 for null), begin and end of bytes after their length. Invalid ones end beyond `end`."""
    size, at = varint(data, at, end)
    if size < 0:
        return -1, at, at
    return size, at, (end + 1 if size > end - at else at + size)


# --- lz4, only compiled: a library call for each small batch would cost more than all the rest ------------------------


def inflate(data: Any, batches: Any, out: Any) -> int:
    """Copies plain batches and decompresses lz4 batches to `out`, and points the table there. Returns the size.

    Returns -1 if they do not fit or a frame is unusual or damaged. The lz4 library then decides.
    """
    size = 0
    for number in range(len(batches)):
        kind, at, end = batches[number, KIND], batches[number, BEGIN], batches[number, END]
        batches[number, BEGIN] = size
        if kind == LZ4:
            size = _lz4_frame(data, at, end, out, size)
        elif kind == PLAIN:
            size = _copy(data, at, end, out, size)
        if size < 0:
            break
        batches[number, END] = size
    return size


def _lz4_frame(data: Any, at: int, end: int, out: Any, to: int) -> int:
    """The batch's CRC-32C covers the frame, so the checksum of the frame's header is not needed."""
    if end - at < 11 or _integer(data, at, at + 4) != 0x04224D18 or _byte(data, at + 4) & ~8 != 0x60:
        return -1
    at += 7 + (_byte(data, at + 4) & 8)
    while at + 4 <= end and to >= 0:
        size, flag = _byte(data, at) | _byte(data, at + 1) << 8 | _byte(data, at + 2) << 16, _byte(data, at + 3)
        at += 4
        if flag & 127 or size > end - at:
            break
        if size == 0:
            return to if at == end else -1
        to = _copy(data, at, at + size, out, to) if flag else _lz4_block(data, at, at + size, out, to)
        at += size
    return -1


def _lz4_block(data: Any, at: int, end: int, out: Any, to: int) -> int:
    start = to
    while at < end:
        token = _byte(data, at)
        size, at = _lz4_length(data, at + 1, end, token >> 4)
        if size > end - at:
            break
        to, at = _copy(data, at, at + size, out, to), at + size
        if at == end or to < 0:
            return to
        if at + 2 > end:
            break
        back = _byte(data, at) | _byte(data, at + 1) << 8
        size, at = _lz4_length(data, at + 2, end, token & 15)
        if not 0 < back <= to - start:
            break
        to = _copy(out, to - back, to - back + size + 4, out, to)
        if to < 0:
            break
    return -1


def _lz4_length(data: Any, at: int, end: int, size: int) -> tuple[int, int]:
    has_more = size == 15
    while has_more and at < end:
        size, has_more, at = size + _byte(data, at), _byte(data, at) == 255, at + 1
    return size, at


def _copy(data: Any, at: int, end: int, out: Any, to: int) -> int:
    if end - at > len(out) - to:
        return -1
    for step in range(end - at):
        out[np.uint64(to + step)] = data[np.uint64(at + step)]
    return to + end - at


# --- primitives: a library call in Python, and a loop when compiled ---------------------------------------------------


def _byte(data: Any, at: int) -> int:
    return int(data[at])


def _byte_compiled(data: Any, at: int) -> Any:
    return np.int64(data[np.uint64(at)])


def _integer(data: Any, at: int, end: int) -> int:
    return int.from_bytes(data[at:end], signed=True)


def _integer_compiled(data: Any, at: int, end: int) -> int:
    number = (_byte(data, at) ^ 128) - 128
    for place in range(at + 1, end):
        number = number << 8 | _byte(data, place)
    return number


def _wrapping_sum(first: int, second: int) -> int:
    return (first + second + (1 << 63)) % (1 << 64) - (1 << 63)


def _wrapping_sum_compiled(first: int, second: int) -> Any:
    return np.int64(np.uint64(first) + np.uint64(second))


def _put(table: Any, row: int, numbers: tuple[int, ...]) -> None:
    table[row] = numbers


def _put_compiled(table: Any, row: int, numbers: tuple[int, ...]) -> None:
    for column in range(len(numbers)):
        table[row, column] = numbers[column]


def _is_utf8(data: Any, at: int, end: int) -> bool:
    try:
        str(data[at:end], "utf-8")
    except UnicodeDecodeError:
        return False
    return True


def _is_utf8_compiled(data: Any, at: int, end: int) -> bool:
    missing, low, high = 0, 0x80, 0xBF
    for place in range(at, end):
        byte = _byte(data, place)
        if missing:
            if not low <= byte <= high:
                return False
            missing, low, high = missing - 1, 0x80, 0xBF
        elif byte > 0x7F:
            if not 0xC2 <= byte <= 0xF4:
                return False
            missing = 1 if byte < 0xE0 else 2 if byte < 0xF0 else 3
            low = 0xA0 if byte == 0xE0 else 0x90 if byte == 0xF0 else 0x80
            high = 0x9F if byte == 0xED else 0x8F if byte == 0xF4 else 0xBF
    return missing == 0


def _crc32(data: Any, at: int, end: int) -> int:
    return crc32(data[at:end])


def _crc32_compiled(data: Any, at: int, end: int) -> int:
    return _crc(_CRC32, data, at, end)


def _crc32c(data: Any, at: int, end: int) -> int:
    return crc32c(data[at:end])


def _crc32c_compiled(data: Any, at: int, end: int) -> int:
    return _crc(_CRC32C, data, at, end)


def _crc(tables: Any, data: Any, at: int, end: int) -> int:
    crc = 0xFFFFFFFF
    while at + 16 <= end:
        mixed = 0
        for lane in range(4, 16):
            mixed ^= tables[15 - lane, _byte(data, at + lane)]
        for lane in range(4):
            mixed ^= tables[15 - lane, (_byte(data, at + lane) ^ crc >> 8 * lane) & 255]
        crc, at = mixed, at + 16
    for place in range(at, end):
        crc = crc >> 8 ^ tables[0, (crc ^ _byte(data, place)) & 255]
    return crc ^ 0xFFFFFFFF


def _crc_tables(polynomial: int) -> Any:
    """Table k holds the contribution of a byte that k more bytes follow."""
    tables, crcs = np.empty((16, 256), np.uint32), np.arange(256)
    for table in tables:
        for _ in range(8):
            crcs = crcs >> 1 ^ polynomial * (crcs & 1)
        table[:] = crcs
    return tables


_CRC32, _CRC32C = _crc_tables(0xEDB88320), _crc_tables(0x82F63B78)
HELPERS = (_kind, _records, _check_headers, varint, _span, _lz4_frame, _lz4_block, _lz4_length, _copy, _crc)
REPLACEMENTS: dict[Any, Any] = {
    _byte: _byte_compiled,
    _integer: _integer_compiled,
    _wrapping_sum: _wrapping_sum_compiled,
    _put: _put_compiled,
    _is_utf8: _is_utf8_compiled,
    _crc32: _crc32_compiled,
    _crc32c: _crc32c_compiled,
}

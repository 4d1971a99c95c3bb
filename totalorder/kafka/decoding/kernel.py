# cython: wraparound=False
"""The loops over record batches. They run as Python, or compiled by Cython with the types in kernel.pxd.

Compiled code does not check an index into `data` or `out`. So every length is checked before it is used, and no
intermediate value exceeds 64 bits, which also makes both builds agree. Run `make fuzz-native` after a change.
"""

from typing import Any

from totalorder.kafka.decoding import primitives
from totalorder.kafka.decoding.layout import (
    BAD_CHECKSUM,
    BAD_CODEC,
    BAD_FORMAT,
    BAD_LENGTH,
    BAD_NAME,
    BAD_OFFSETS,
    BAD_RECORD,
    BASE,
    BEGIN,
    CONTROL,
    COUNT,
    END,
    EPOCH,
    IS_APPEND_TIME,
    KIND,
    LAST,
    LEGACY,
    LZ4,
    MAX_OFFSET,
    MAX_RECORDS,
    MIN_BATCH_BYTES,
    PART,
    PLAIN,
    TIME,
    TOO_MANY,
    ZSTD,
)

_PREFIX_BYTES, _HEADER_BYTES = 12, 61
_LOW_32_BITS = 0xFFFFFFFF


def scan(buffer: Any, parts: Any, batches: Any) -> tuple[int, int, int]:
    """Lists and checks the whole batches of each part, which is a row of begin, end and fetch offset.

    Returns the numbers of batches and records, and a bit for each kind that occurs. A fault ends its part.
    """
    data = primitives.readable(buffer)
    found = records = kinds = 0
    for part in range(len(parts)):
        at, limit = parts[part][0], parts[part][1]
        _check_span(at, limit, len(buffer))
        while at + _PREFIX_BYTES <= limit:
            base = primitives.integer(data, at, at + 8)
            end = at + _PREFIX_BYTES + primitives.integer(data, at + 8, at + 12)
            if end > limit:
                break  # The broker cuts the last batch at the size limit of the fetch.
            kind = _kind(data, at, end) if 0 <= base < MAX_OFFSET else BAD_OFFSETS
            if kind < 0 or kind == LEGACY:
                primitives.put_batch(batches, found, (part, kind, at, end, base, base, 0, 0, 0, -1, -1))
            else:
                flags, epoch = data[at + 22], primitives.integer(data, at + 12, at + 16)
                last = base + primitives.integer(data, at + 23, at + 27)
                count = primitives.integer(data, at + 57, at + 61)
                time_at = at + (35 if flags & 8 else 27)
                time = primitives.integer(data, time_at, time_at + 8)
                producer = primitives.integer(data, at + 43, at + 51) if flags & 16 else -1
                if count < 0 or last < base:
                    kind = BAD_OFFSETS
                elif count > MAX_RECORDS:
                    kind = TOO_MANY
                else:
                    records += count
                at += _HEADER_BYTES
                primitives.put_batch(
                    batches, found, (part, kind, at, end, base, last, count, time, flags & 8, epoch, producer)
                )
            found += 1
            if kind < 0:
                break
            at, kinds = end, kinds | 1 << kind
    return found, records, kinds


def _kind(data: Any, at: int, end: int) -> int:
    if end - at < MIN_BATCH_BYTES:
        return BAD_LENGTH
    magic = data[at + 16]
    if magic != 2:
        return LEGACY if magic < 2 else BAD_FORMAT
    if end - at < _HEADER_BYTES:
        return BAD_LENGTH
    if primitives.crc32c(data, at + 21, end) != primitives.integer(data, at + 17, at + 21) & _LOW_32_BITS:
        return BAD_CHECKSUM
    flags: int = data[at + 22]
    if flags & 32:
        return BAD_CODEC if flags & 7 else CONTROL
    return BAD_CODEC if flags & 7 > ZSTD else flags & 7


def index(buffer: Any, parts: Any, batches: Any, rows: Any, results: Any, checks_names: bool) -> None:
    """Writes a block's row for each record of the decompressed batches, from each part's fetch offset on.

    A part's result is the end of its rows, the begin and end of its bytes, its next offset, its last leader epoch, and
    its fault or 0. Its rows count bytes from that begin. With `checks_names`, a header name must be UTF-8.
    """
    data = primitives.readable(buffer)
    batches = primitives.rows_of(batches)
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
                    _check_span(batch[BEGIN], end, len(buffer))
                    row, after, fault = _records(data, batch, position, begin, rows, row, checks_names)
                position, epoch = after, batch[EPOCH]
        primitives.put_result(results, part, (row, begin, end, position, epoch, fault))


def _records(
    data: Any, batch: Any, wanted: int, origin: int, rows: Any, first_row: int, checks_names: bool
) -> tuple[int, int, int]:
    """Returns the next row, the next offset and a fault or 0. A malformed batch yields none of its records."""
    at, limit, base, row, previous = batch[BEGIN], batch[END], batch[BASE], first_row, -1
    for _ in range(batch[COUNT]):
        size, at, end = _span(data, at, limit)
        if size < 0 or end > limit:
            return first_row, wanted, BAD_RECORD
        delay, at = _varint(data, at + 1, end)
        delta, at = _varint(data, at, end)
        key_size, key, at = _span(data, at, end)
        value_size, value, headers = _span(data, at, end)
        fault = 0 if headers + 1 == end and data[headers] == 0 else _check_headers(data, headers, end)
        if fault == BAD_RECORD or row >= len(rows):
            return first_row, wanted, BAD_RECORD
        if not previous < delta <= batch[LAST] - base:
            return first_row, wanted, BAD_OFFSETS
        at, previous, offset = end, delta, base + delta
        if offset >= wanted:
            if fault and checks_names:
                return row, offset, fault
            time = batch[TIME] if batch[IS_APPEND_TIME] else primitives.wrapping_sum(batch[TIME], delay)
            crc = primitives.crc32(data, value, headers)
            key, value, headers, end = key - origin, value - origin, headers - origin, end - origin
            primitives.put_row(rows, row, (offset, time, crc, key_size, value_size, key, value, headers, end))
            row += 1
    if at != limit:
        return first_row, wanted, BAD_RECORD
    return row, batch[LAST] + 1, 0


def _check_headers(data: Any, at: int, end: int) -> int:
    count, at = _varint(data, at, end)
    fault = 0
    for _ in range(count):
        size, name, at = _span(data, at, end)
        if size < 0 or at > end:
            return BAD_RECORD
        if not primitives.is_utf8(data, name, at):
            fault = BAD_NAME
        at = _span(data, at, end)[2]
    return fault if count >= 0 and at == end else BAD_RECORD


def find_header(buffer: Any, spans: Any, name: Any) -> None:
    """Narrows each span from a record's checked headers to the value of the last one with this name, or to nothing."""
    data = primitives.readable(buffer)
    for row in range(len(spans)):
        at, end = int(spans[row, 0]), int(spans[row, 1])
        _check_span(at, end, len(buffer))
        spans[row, 0] = spans[row, 1] = 0

        count, at = _varint(data, at, end)
        for _ in range(count):
            size, name_at, at = _span(data, at, end)
            _size, value_at, at = _span(data, at, end)
            if at > end:
                break
            same = 0
            while size == len(name) and same < size and data[name_at + same] == name[same]:
                same += 1
            if same == size == len(name):
                spans[row, 0], spans[row, 1] = value_at, at


def varint(buffer: Any, at: int, end: int) -> tuple[int, int]:
    """`_varint` for other modules."""
    _check_span(min(at, end), end, len(buffer))
    return _varint(primitives.readable(buffer), at, end)


def _check_span(begin: int, end: int, size: int) -> None:
    if not 0 <= begin <= end <= size:
        raise ValueError("a span lies outside its buffer")


def _varint(data: Any, at: int, end: int) -> tuple[int, int]:
    """Returns a zigzag number and the index after it. That index is beyond `end` if the number is invalid."""
    if at >= end:
        return 0, end + 1
    first = byte = data[at]
    number, shift = (first & 127) >> 1, 6
    while byte > 127:
        at += 1
        if at >= end or (shift == 62 and data[at] > 1):
            return 0, end + 1
        byte = data[at]
        number, shift = number | (byte & 127) << shift, shift + 7
    return number ^ -(first & 1), at + 1


def _span(data: Any, at: int, end: int) -> tuple[int, int, int]:
    """Returns the size (-1 for null), begin and end of bytes after their length. Invalid ones end beyond `end`."""
    size, at = _varint(data, at, end)
    if size < 0:
        return -1, at, at
    return size, at, (end + 1 if size > end - at else at + size)


# --- lz4, only compiled: a library call for each small batch would cost more than all the rest ------------------------


def inflate(buffer: Any, batches: Any, target: Any) -> int:
    """Copies plain batches and decompresses lz4 batches to `target`, and points the table there. Returns the size.

    Returns -1 if they do not fit or a frame is unusual or damaged. The lz4 library then decides.
    """
    data, out = primitives.readable(buffer), primitives.writable(target)
    size, capacity = 0, len(target)
    for number in range(len(batches)):
        kind, at, end = batches[number, KIND], int(batches[number, BEGIN]), int(batches[number, END])
        if kind >= 0:
            _check_span(at, end, len(buffer))
        batches[number, BEGIN] = size
        if kind == LZ4:
            size = _lz4_frame(data, at, end, out, size, capacity)
        elif kind == PLAIN:
            size = _copy(data, at, end, out, size, capacity)
        if size < 0:
            break
        batches[number, END] = size
    return size


def _lz4_frame(data: Any, at: int, end: int, out: Any, to: int, capacity: int) -> int:
    """The batch's CRC-32C covers the frame, so the checksum of the frame's header is not needed."""
    if end - at < 11 or primitives.integer(data, at, at + 4) != 0x04224D18 or data[at + 4] & ~8 != 0x60:
        return -1
    at += 7 + (data[at + 4] & 8)
    while at + 4 <= end and to >= 0:
        size, flag = data[at] | data[at + 1] << 8 | data[at + 2] << 16, data[at + 3]
        at += 4
        if flag & 127 or size > end - at:
            break
        if size == 0:
            return to if at == end else -1
        if flag:
            to = _copy(data, at, at + size, out, to, capacity)
        else:
            to = _lz4_block(data, at, at + size, out, to, capacity)
        at += size
    return -1


def _lz4_block(data: Any, at: int, end: int, out: Any, to: int, capacity: int) -> int:
    start = to
    while at < end:
        token = data[at]
        size, at = _lz4_length(data, at + 1, end, token >> 4)
        if size > end - at:
            break
        to, at = _copy(data, at, at + size, out, to, capacity), at + size
        if at == end or to < 0:
            return to
        if at + 2 > end:
            break
        back = data[at] | data[at + 1] << 8
        size, at = _lz4_length(data, at + 2, end, token & 15)
        if not 0 < back <= to - start:
            break
        to = _repeat(out, to - back, size + 4, to, capacity)
        if to < 0:
            break
    return -1


def _lz4_length(data: Any, at: int, end: int, size: int) -> tuple[int, int]:
    has_more = size == 15
    while has_more and at < end:
        size, has_more, at = size + data[at], data[at] == 255, at + 1
    return size, at


def _repeat(out: Any, at: int, size: int, to: int, capacity: int) -> int:
    """Appends `size` bytes of earlier output, from `at` on. They may include the bytes that it appends."""
    while size > 0 and to >= 0:
        step = min(size, to - at)
        to = _copy(out, at, at + step, out, to, capacity)
        size -= step
    return to


def _copy(data: Any, at: int, end: int, out: Any, to: int, capacity: int) -> int:
    if end - at > capacity - to:
        return -1
    primitives.copy(data, at, end, out, to)
    return to + end - at

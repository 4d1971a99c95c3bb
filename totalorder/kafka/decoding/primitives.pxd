# The compiled forms of the functions in primitives.py.

from libc.stdint cimport int8_t, int64_t as i64, uint8_t, uint64_t
from libc.string cimport memcpy

ctypedef const uint8_t* Bytes

cdef extern from "checksums.h" nogil:
    i64 crc32 "checksum_crc32"(Bytes data, i64 at, i64 end)
    i64 crc32c "checksum_crc32c"(Bytes data, i64 at, i64 end)


cdef inline Bytes readable(const uint8_t[::1] buffer) except? NULL:
    return &buffer[0] if buffer.shape[0] else <Bytes>b""


cdef inline uint8_t* writable(uint8_t[::1] buffer) except NULL:
    return &buffer[0]


cdef inline i64[:, ::1] rows_of(i64[:, ::1] table):
    return table


cdef inline int put_row(i64[:, ::1] table, i64 row, (i64, i64, i64, i64, i64, i64, i64, i64, i64) numbers) except -1:
    return _put(table, row, &numbers, 9)


cdef inline int put_batch(
    i64[:, ::1] table, i64 row, (i64, i64, i64, i64, i64, i64, i64, i64, i64, i64, i64) numbers
) except -1:
    return _put(table, row, &numbers, 11)


cdef inline int put_result(i64[:, ::1] table, i64 row, (i64, i64, i64, i64, i64, i64) numbers) except -1:
    return _put(table, row, &numbers, 6)


cdef inline int _put(i64[:, ::1] table, i64 row, const void* numbers, i64 width) except -1:
    if not 0 <= row < table.shape[0] or width != table.shape[1]:
        raise IndexError("the row does not fit the table")
    memcpy(&table[row, 0], numbers, width * sizeof(i64))
    return 0


cdef inline i64 integer(Bytes data, i64 at, i64 end) noexcept nogil:
    cdef uint64_t number = <int8_t>data[at]
    cdef i64 place
    for place in range(at + 1, end):
        number = number << 8 | data[place]
    return <i64>number


cdef inline i64 wrapping_sum(i64 first, i64 second) noexcept nogil:
    return <i64>(<uint64_t>first + <uint64_t>second)


cdef inline void copy(Bytes data, i64 at, i64 end, uint8_t* out, i64 to) noexcept nogil:
    memcpy(out + to, data + at, end - at)


cdef inline bint is_utf8(Bytes data, i64 at, i64 end) noexcept nogil:
    cdef int byte, missing = 0, low = 0x80, high = 0xBF
    cdef i64 place
    for place in range(at, end):
        byte = data[place]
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

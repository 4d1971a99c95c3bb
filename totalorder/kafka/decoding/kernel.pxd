# The C types of kernel.py. `nogil` makes Cython refuse a function that would use a Python object.

cimport cython
from libc.stdint cimport int64_t as i64, uint8_t

from totalorder.kafka.decoding cimport primitives
from totalorder.kafka.decoding.primitives cimport Bytes

cdef i64 PLAIN, LZ4, ZSTD, LEGACY, CONTROL
cdef i64 BAD_LENGTH, BAD_FORMAT, BAD_CHECKSUM, BAD_CODEC, BAD_OFFSETS, BAD_RECORD, BAD_NAME, TOO_MANY
cdef i64 PART, KIND, BEGIN, END, BASE, LAST, COUNT, TIME, IS_APPEND_TIME, EPOCH
cdef i64 MIN_BATCH_BYTES, MAX_RECORDS, MAX_OFFSET, _PREFIX_BYTES, _HEADER_BYTES, _LOW_32_BITS

@cython.locals(
    data=Bytes, found=i64, records=i64, kinds=i64, part=i64, at=i64, limit=i64, base=i64, end=i64, kind=i64, flags=i64,
    epoch=i64, last=i64, count=i64, time_at=i64, time=i64, producer=i64,
)
cpdef tuple scan(const uint8_t[::1] buffer, parts, i64[:, ::1] batches)

@cython.locals(magic=i64, flags=i64)
cdef i64 _kind(Bytes data, i64 at, i64 end) noexcept nogil

@cython.locals(
    data=Bytes, row=i64, number=i64, part=i64, wanted=i64, position=i64, first_row=i64, begin=i64, end=i64, epoch=i64,
    fault=i64, after=i64, batch=i64[::1],
)
cpdef index(
    const uint8_t[::1] buffer, parts, i64[:, ::1] batches, i64[:, ::1] rows, i64[:, ::1] results, bint checks_names
)

@cython.locals(
    at=i64, limit=i64, base=i64, row=i64, previous=i64, _=i64, size=i64, end=i64, delay=i64, delta=i64, key_size=i64,
    key=i64, value_size=i64, value=i64, headers=i64, fault=i64, offset=i64, time=i64, crc=i64,
)
cdef (i64, i64, i64) _records(
    Bytes data, i64[::1] batch, i64 wanted, i64 origin, i64[:, ::1] rows, i64 first_row, bint checks_names
)

@cython.locals(count=i64, fault=i64, _=i64, size=i64, name=i64)
cdef i64 _check_headers(Bytes data, i64 at, i64 end) noexcept nogil

@cython.locals(
    data=Bytes, row=i64, at=i64, end=i64, count=i64, _=i64, size=i64, name_at=i64, _size=i64, value_at=i64, same=i64
)
cpdef find_header(const uint8_t[::1] buffer, i64[:, ::1] spans, const uint8_t[::1] name)

cpdef tuple varint(const uint8_t[::1] buffer, i64 at, i64 end)

cdef _check_span(i64 begin, i64 end, i64 size)

@cython.locals(first=i64, byte=i64, number=i64, shift=i64)
cdef (i64, i64) _varint(Bytes data, i64 at, i64 end) noexcept nogil

@cython.locals(size=i64)
cdef (i64, i64, i64) _span(Bytes data, i64 at, i64 end) noexcept nogil

@cython.locals(data=Bytes, out=cython.p_uchar, capacity=i64, size=i64, number=i64, kind=i64, at=i64, end=i64)
cpdef inflate(const uint8_t[::1] buffer, i64[:, ::1] batches, uint8_t[::1] target)

@cython.locals(size=i64, flag=i64)
cdef i64 _lz4_frame(Bytes data, i64 at, i64 end, uint8_t* out, i64 to, i64 capacity) noexcept nogil

@cython.locals(start=i64, token=i64, size=i64, back=i64)
cdef i64 _lz4_block(Bytes data, i64 at, i64 end, uint8_t* out, i64 to, i64 capacity) noexcept nogil

@cython.locals(has_more=bint)
cdef (i64, i64) _lz4_length(Bytes data, i64 at, i64 end, i64 size) noexcept nogil

@cython.locals(step=i64)
cdef i64 _repeat(uint8_t* out, i64 at, i64 size, i64 to, i64 capacity) noexcept nogil

cdef i64 _copy(Bytes data, i64 at, i64 end, uint8_t* out, i64 to, i64 capacity) noexcept nogil

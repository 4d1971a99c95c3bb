# The C types of records.py.

cimport cython
from libc.stdint cimport int64_t as i64

from totalorder.kafka.block cimport primitives

cdef i64 OFFSET, TIMESTAMP, KEY_SIZE, VALUE_SIZE, KEY_AT, VALUE_AT, END_AT, ROW_BYTES, _BLOCK_BYTES


@cython.final
@cython.no_gc
cdef class RecordBlock:
    cdef readonly object table, first_offset, end_offset
    cdef readonly bytes data
    cdef readonly i64 count, memory

    cpdef count_below(self, offset)


@cython.final
cdef class RecordQueue:
    cdef readonly object blocks
    cdef readonly i64 count, memory

    cpdef append(self, RecordBlock block)

    @cython.locals(block=RecordBlock)
    cpdef list take(self, i64 count)

    @cython.locals(block=RecordBlock)
    cpdef list between(self, begin, end)

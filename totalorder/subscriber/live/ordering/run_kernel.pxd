# The C types of run_kernel.py.

cimport cython
from libc.stdint cimport int64_t as i64

cdef i64 RECORD_OFFSET, TIMESTAMP, TIME, TAU, RANK, UNKNOWN, PARTITION, OFFSET

@cython.locals(
    row=i64, is_sorted=bint, last_ms=i64, last_tau=i64, index=i64, rank=i64, partition=i64, count=i64, ranges=list,
    stop=i64, end=i64, time_ms=i64, tau=i64,
)
cpdef bint fill_keys(const i64[:, :] records, list parts, i64[:] source, i64[:, :] keys)

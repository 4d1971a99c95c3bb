# The C types of kernel.py.

cimport cython
from libc.stdint cimport int64_t as i64, uint64_t as u64

ctypedef const i64[:] Column
ctypedef const i64[:, :] Table

cdef i64 _SPARE_SLOTS

@cython.locals(slots=Column, lowest=i64, size=i64, counts=i64[::1], lasts=i64[::1], row=i64, slot=i64)
cpdef list tally(Column column)

@cython.locals(slots=Column, lowest=i64, size=i64, ends=i64[::1], row=i64, slot=i64, place=i64, start=i64)
cpdef list group(Column column, i64[::1] order, i64[::1] places)

@cython.locals(lowest=i64, highest=i64, row=i64, value=i64)
cdef tuple _slots(Column column)

@cython.locals(before=i64[::1], row=i64)
cpdef steps_within(Column values, Column groups, i64 size, i64[::1] steps)

@cython.locals(count=i64, row=i64, gate=i64, target=i64[:, ::1])
cpdef take_gates(Column starts, Column topics, Column ns, Column at, i64[::1] new_starts)

@cython.locals(begin=i64, end=i64, count=i64, row=i64, gate=i64)
cpdef keep_gates(Column topic, i64[::1] starts, i64[:, ::1] gates, const i64[::1] ids)

@cython.locals(row=i64, gate=i64)
cpdef i64 count_open(Column topic, Column starts, Table gates, const i64[::1] ids, i64[::1] clock) except -1

@cython.locals(row=i64, index=i64)
cpdef i64 count_consecutive(Column topic, Column n, const i64[::1] ids, i64[::1] clock) except -1

@cython.locals(row=i64)
cpdef i64 count_rising(Column column, i64 before) except -1

@cython.locals(low=i64, high=i64, guess=i64, middle=i64)
cdef i64 _index(const i64[::1] ids, i64 value) except -1

@cython.locals(base=u64, spread=u64, prime=u64, row=i64, offset=u64, rest=u64)
cpdef fold(u64 checksum, tuple factors, Column terms, Column offsets, Column crcs, i64[::1] found)

# The C types of slice_kernel.py.

cimport cython
from libc.stdint cimport int64_t as i64

ctypedef const i64[:] Column
ctypedef const i64[:, :] Table

cdef i64 _NUMBER, _BEGIN, _END, _TIME, _TAU, _RANK, _PARTITION, _OFFSET, _UNKNOWN

@cython.locals(size=i64, at=i64)
cpdef renumber(i64[:, :] ranges, Column numbers, i64 counted)

@cython.locals(at=i64)
cpdef tuple own_ranges(Table ranges, Column is_own, list sources)

@cython.locals(at=i64, floor=i64)
cpdef bint are_own_below(Table ranges, Column is_own, list sources, dict floors) except -1

@cython.locals(at=i64)
cpdef copy_ends(Table ranges, i64[:] offsets)

@cython.locals(at=i64)
cpdef bint lies_below(Table ranges, Column offsets) except -1

@cython.locals(at=i64)
cpdef tuple range_of(Table ranges, i64 number)

@cython.locals(count=i64, at=i64)
cpdef count_below(Table ranges, Column offsets)

@cython.locals(row=i64)
cpdef raise_ends(Column number, Column offset, i64[::1] offsets)

@cython.locals(current=i64[::1], following=i64[::1], at=i64, row=i64)
cpdef locate(Table ranges, i64 partitions, Column number, Column offset, i64[::1] found)

@cython.locals(
    located=Column, offsets=Column, timestamps=Column, numbers=Column, begins=Column, times=Column, ranks=Column,
    partitions=Column, unknown_to=i64[::1], row=i64, at=i64, offset=i64, number=i64, reached=i64, tau=i64,
)
cpdef fill_keys(i64[:, ::1] keys, tuple events, tuple ranges, i64[::1] known_to, i64[::1] taus, latest)

@cython.locals(row=i64, column=i64)
cpdef bint are_ascending(Table keys) except -1

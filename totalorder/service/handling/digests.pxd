# The C types of digests.py. No product of two numbers exceeds 63 bits.

cimport cython
from libc.stdint cimport int64_t as i64

cdef i64 _MASK, _SHORT, _MAX_DEPTH, _INSERTED, _DELETED, _NULL, _REJECTED

cpdef i64 of_result(result) except -1

@cython.locals(total=i64)
cpdef i64 of_changes(list changes) except -1

@cython.locals(total=i64, fields=dict)
cdef i64 _of_result(result, i64 depth) except -1

@cython.locals(row=dict, key=i64, values=i64, seed=i64, is_key=bint)
cdef i64 _of_change(list seeds, dict before, dict after) except -1

@cython.locals(number=i64, text=str, digest=i64, character=Py_UCS4)
cpdef i64 of_value(value) except -1

@cython.locals(mixed=i64)
cpdef i64 mix(i64 first, i64 second) noexcept

# The C types of open_rows.py.

cimport cython

cdef object _UNKNOWN, _new

cdef class OpenRows:
    cdef readonly object _run, _workspace
    cdef readonly dict _by_class, _open, _written
    cdef readonly set _replaced
    cdef readonly list _effects

    @cython.locals(opened=list)
    cpdef get(self, model, key)

    @cython.locals(opened=list, values=dict)
    cpdef add(self, row)

    @cython.locals(changes=list)
    cpdef list _changes(self)

    cpdef list _finish(self)

    cpdef _end(self, list changes)

# The C types of open_rows.py.

cimport cython

cdef object _UNKNOWN, _new

@cython.final
cdef class OpenTable:
    cdef readonly object rows, table, row_class, key_name, key_type, stored, changed
    cdef readonly dict open, known, updates
    cdef readonly bint shows, completes
    cdef list _all_open

    @cython.locals(opened=OpenRow)
    cpdef open_row(self, key, row, dict stored)

@cython.final
@cython.freelist(16)
cdef class OpenRow:
    cdef public OpenTable owner
    cdef public object key, row
    cdef public dict stored

cdef class OpenRows:
    cdef readonly object _run, _workspace
    cdef readonly dict _tables, _written
    cdef readonly set _replaced
    cdef readonly list _open, _effects

    @cython.locals(own=OpenTable, opened=OpenRow, values=dict)
    cpdef get(self, model, key)

    @cython.locals(own=OpenTable, opened=OpenRow, values=dict)
    cpdef add(self, row)

    @cython.locals(changes=list, own=OpenTable, opened=OpenRow, before=dict, after=dict)
    cpdef list _changes(self)

    cpdef list _finish(self)

    @cython.locals(opened=OpenRow, values=dict)
    cpdef _end(self, list changes)

# The compiled forms of the functions in primitives.py. Most blocks are small, so NumPy's cost for each call dominates.

from cpython.buffer cimport PyBUF_STRIDES, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport int64_t as i64
from libc.string cimport memcpy

cdef enum:  # See columns.py.
    KEY_AT = 5
    END_AT = 8
    WIDTH = 9

cdef struct Cells:
    char* start
    i64 rows, row_step, column_step


cdef inline Cells _cells(table) except *:
    # The result is valid while the caller holds the table. A typed memoryview would take ten times as long to create.
    cdef Py_buffer view
    PyObject_GetBuffer(table, &view, PyBUF_STRIDES)
    try:
        if view.ndim != 2 or view.itemsize != sizeof(i64) or view.shape[1] != WIDTH:
            raise ValueError("the array is not the table of a block")
        return Cells(<char*>view.buf, view.shape[0], view.strides[0], view.strides[1])
    finally:
        PyBuffer_Release(&view)


cdef inline i64* _at(Cells cells, i64 row, i64 column) noexcept:
    return <i64*>(cells.start + row * cells.row_step + column * cells.column_step)


cdef inline i64 cell(table, i64 row, i64 column) except? -1:
    cdef Cells cells = _cells(table)
    if not 0 <= row < cells.rows:
        raise IndexError("the block has no such row")
    return _at(cells, row, column)[0]


cdef inline i64 payload(table) except? -1:
    cdef Cells cells = _cells(table)
    cdef i64 row, size = 0
    for row in range(cells.rows):
        size += _at(cells, row, END_AT)[0] - _at(cells, row, KEY_AT)[0]
    return size


cdef inline const char* _span(bytes data, i64 at, i64 size) except NULL:
    if at < 0 or not 0 <= size <= len(data) - at:
        raise IndexError("a record lies outside the buffer of its block")
    return <const char*>data + at


cdef inline list pieces(table, bytes data, i64 starts, i64 sizes):
    cdef Cells cells = _cells(table)
    cdef list found = [None] * cells.rows
    cdef i64 row, size
    for row in range(cells.rows):
        size = _at(cells, row, sizes)[0]
        if size >= 0:
            found[row] = PyBytes_FromStringAndSize(_span(data, _at(cells, row, starts)[0], size), size)
    return found


cdef inline bytes join(list tables, list buffers, out):
    cdef Cells cells, target = _cells(out)
    cdef i64 number, row, column, begin, size, shift, rows = 0, total = 0
    cdef list spans = []
    for number in range(len(tables)):
        cells = _cells(tables[number])
        if not 0 < cells.rows <= target.rows - rows:
            raise IndexError("a block is empty, or does not fit the table")
        begin = _at(cells, 0, KEY_AT)[0]
        size = _at(cells, cells.rows - 1, END_AT)[0] - begin
        _span(buffers[number], begin, size)
        spans.append((begin, size))

        shift = total - begin
        for row in range(cells.rows):
            for column in range(KEY_AT):
                _at(target, rows + row, column)[0] = _at(cells, row, column)[0]
            for column in range(KEY_AT, WIDTH):
                _at(target, rows + row, column)[0] = _at(cells, row, column)[0] + shift
        rows += cells.rows
        total += size

    cdef bytes data = PyBytes_FromStringAndSize(NULL, total)
    cdef char* to = data
    for number in range(len(spans)):
        begin, size = spans[number]
        memcpy(to, _span(buffers[number], begin, size), size)
        to += size
    return data

"""Helpers for integer columns: numbering distinct values, and encoding them as byte planes.

Byte planes store the lowest byte of every value first, then every second byte, and so on, which zstd compresses well.
Values are in two's complement and all have the width of the largest. The reader must know the count and the width.
"""

import numpy as np
import numpy.typing as npt

Ints = npt.NDArray[np.int64]
_WORD = 8
_SPARSE = 16
"""If the range is this many times larger than the number of values, sorting is cheaper than scanning the range."""


def present(*columns: Ints, size: int) -> Ints:
    """Returns the sorted distinct values of the columns, which must be from 0 to `size` - 1."""
    if sum(map(len, columns)) * _SPARSE < size:
        return np.unique(np.concatenate(columns))
    occurs = np.zeros(size, dtype=np.bool_)
    for column in columns:
        occurs[column] = True
    return np.flatnonzero(occurs)


def numbered(column: Ints, *, size: int) -> tuple[Ints, Ints]:
    """Returns the sorted distinct values of the column, and each element's index among them."""
    if len(column) * _SPARSE < size:
        return np.unique(column, return_inverse=True)
    distinct = present(column, size=size)
    index = np.zeros(size, dtype=np.int64)
    index[distinct] = np.arange(len(distinct))
    return distinct, index[column]


def sorted_order(column: Ints, *, size: int) -> Ints:
    """Returns the indexes that stably sort the column, whose values must be below `size`."""
    # NumPy uses radix sort for integers of up to 16 bits, which is much faster.
    narrow = np.uint8 if size <= 1 << 8 else np.uint16 if size <= 1 << 16 else np.int64
    return column.astype(narrow).argsort(kind="stable")


def differences(column: Ints, before: int) -> Ints:
    """Returns each value minus its predecessor, with `before` as the predecessor of the first."""
    found = np.empty_like(column)  # np.diff with `prepend` takes eight times as long on short columns
    found[:1] = column[:1] - before
    np.subtract(column[1:], column[:-1], out=found[1:])
    return found


def decreases(column: Ints, starts: Ints) -> Ints:
    """Returns the indexes at which the value decreases within a run. `starts` are the runs' first indexes."""
    is_lower = np.empty(len(column), dtype=np.bool_)
    np.less(column[1:], column[:-1], out=is_lower[1:])
    is_lower[starts] = False
    return is_lower.nonzero()[0]


def running_max(column: Ints, starts: Ints) -> None:
    """Replaces each value with the running maximum since the last of `starts`. Most runs are already sorted."""
    if not len(lower := decreases(column, starts)):
        return
    bounds = np.append(starts, len(column))
    for number in set(np.searchsorted(starts, lower, side="right").tolist()):
        one = column[bounds[number - 1] : bounds[number]]
        np.maximum.accumulate(one, out=one)


def spans(starts: Ints, lengths: Ints) -> Ints:
    """Concatenates `range(start, start + length)` for each start and length."""
    found: Ints = (starts + lengths - lengths.cumsum()).repeat(lengths)
    return found + np.arange(len(found), dtype=np.int64)


def check_within(name: str, column: Ints, minimum: int, maximum: int | None = None) -> None:
    """Raises ValueError if a value in the column is below `minimum` or above `maximum`."""
    if not len(column):
        return
    # On a short column, `min` and `max` take several times as long.
    if column[column.argmin()] < minimum or (maximum is not None and column[column.argmax()] > maximum):
        raise ValueError(f"{name} is out of range")


def width_of(column: Ints) -> int:
    """Returns the number of bytes, 1 to 8, needed for the column's widest value."""
    if not len(column):
        return 1
    low, high = int(column.min()), int(column.max())
    return max(1, -(-(max(high, ~low).bit_length() + 1) // 8))


def to_planes(column: Ints, width: int) -> bytes:
    """Encodes the column as `width` planes with one byte per value."""
    values = np.ascontiguousarray(column, dtype="<i8")
    return values.view(np.uint8).reshape(-1, _WORD)[:, :width].T.tobytes()


def from_planes(data: memoryview, count: int, width: int) -> tuple[Ints, memoryview]:
    """Decodes the first column in `data` and returns it with the rest. Raises ValueError if `data` is too short."""
    if not 1 <= width <= _WORD or not 0 <= count * width <= len(data):
        raise ValueError("a column does not fit its data")
    column = np.frombuffer(data, np.int8, count, count * (width - 1)).astype(np.int64)
    for plane in reversed(range(width - 1)):
        column <<= 8
        column |= np.frombuffer(data, np.uint8, count, count * plane)
    return column, data[count * width :]

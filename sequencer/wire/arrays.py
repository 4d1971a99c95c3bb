"""Integer columns: numbering within groups, and their encoding as byte planes.

Byte planes hold all lowest bytes first, then all second bytes, and so on, which zstd compresses well. Each value takes
as many bytes as the largest needs, in two's complement; the reader knows the count and the width.
"""

import numpy as np
import numpy.typing as npt

Ints = npt.NDArray[np.int64]
_WORD = 8
_SPARSE = 16
"""Where there are so many times more numbers than values, sorting these is less than going through all numbers."""


def present(*columns: Ints, size: int) -> Ints:
    """The numbers from 0 to `size` - 1 that occur in any of the columns, ascending."""
    if sum(map(len, columns)) * _SPARSE < size:
        return np.unique(np.concatenate(columns))
    occurs = np.zeros(size, dtype=np.bool_)
    for column in columns:
        occurs[column] = True
    return np.flatnonzero(occurs)


def numbered(column: Ints, *, size: int) -> tuple[Ints, Ints]:
    """The numbers that occur, ascending, and for each value of the column its place among them."""
    if len(column) * _SPARSE < size:
        return np.unique(column, return_inverse=True)
    distinct = present(column, size=size)
    place = np.zeros(size, dtype=np.int64)
    place[distinct] = np.arange(len(distinct))
    return distinct, place[column]


def sorted_order(column: Ints, *, size: int) -> Ints:
    """The places of the column's values, numbers below `size`, by value; equal ones stay in order."""
    # numpy sorts 16-bit numbers by radix, in a fraction of the time.
    narrow = np.uint16 if size <= 1 << 16 else np.int64
    return np.argsort(column.astype(narrow), kind="stable")


def differences(column: Ints, before: int) -> Ints:
    """The difference of each value to the one before it, and of the first one to `before`."""
    found = np.empty_like(column)  # np.diff with `prepend` takes eight times as long for few values
    found[:1] = column[:1] - before
    np.subtract(column[1:], column[:-1], out=found[1:])
    return found


def spans(starts: Ints, lengths: Ints) -> Ints:
    """The numbers of all spans, one span after another: from its start on, as many as its length."""
    before = np.cumsum(lengths) - lengths
    return np.repeat(starts - before, lengths) + np.arange(lengths.sum(), dtype=np.int64)


def check_within(name: str, column: Ints, least: int, most: int | None = None) -> None:
    """ValueError where a number of the column is less than `least`, or more than `most`."""
    if len(column) and (column.min() < least or (most is not None and column.max() > most)):
        raise ValueError(f"{name} is out of range")


def width_of(column: Ints) -> int:
    """Bytes that each value of the column needs: 1 to 8."""
    if not len(column):
        return 1
    low, high = int(column.min()), int(column.max())
    return max(1, -(-(max(high, ~low).bit_length() + 1) // 8))


def to_planes(column: Ints, width: int) -> bytes:
    """`width` planes of one byte a value."""
    values = np.ascontiguousarray(column, dtype="<i8")
    return values.view(np.uint8).reshape(-1, _WORD)[:, :width].T.tobytes()


def from_planes(data: memoryview, count: int, width: int) -> tuple[Ints, memoryview]:
    """The column that the data begin with, and what follows it; ValueError when they are too short."""
    if not 1 <= width <= _WORD or not 0 <= count * width <= len(data):
        raise ValueError("a column does not fit its data")
    planes = np.frombuffer(data[: count * width], dtype=np.uint8).reshape(width, count)
    column = planes[-1].view(np.int8).astype(np.int64)
    for plane in planes[-2::-1]:
        column <<= 8
        column |= plane
    return column, data[count * width :]

"""`Spans`: a column of byte strings without a Python object for each, and how to join such columns by row."""

from binascii import hexlify
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from totalorder.kafka.block import Ints
from totalorder.kafka.headers import encode_varint

Buffer = bytes | bytearray
_FEW = 8
"""Up to this many rows, a loop is faster than the calls of NumPy."""
_DECIMAL_LIMITS, _HEXADECIMAL_LIMITS = 10 ** np.arange(1, 19), 16 ** np.arange(1, 16)


@dataclass(slots=True, eq=False)
class Spans:
    """Item r has `sizes[r]` bytes from `data[starts[r]]`. The size of a null item is -1."""

    data: Buffer
    starts: Ints
    sizes: Ints

    @classmethod
    def of(cls, items: Sequence[bytes | None]) -> "Spans":
        """Converts items."""
        sizes = np.fromiter([-1 if item is None else len(item) for item in items], np.int64, len(items))
        filled = np.maximum(sizes, 0)
        return cls(b"".join(filter(None, items)), filled.cumsum() - filled, sizes)

    def __len__(self) -> int:
        return len(self.sizes)

    def __getitem__(self, rows: slice | Ints | npt.NDArray[np.bool_]) -> "Spans":
        """Returns some of the items. They share the buffer."""
        return Spans(self.data, self.starts[rows], self.sizes[rows])

    def items(self) -> list[bytes]:
        """Returns the items. A null one is empty."""
        spans = zip(self.starts.tolist(), self.sizes.tolist(), strict=True)
        return [bytes(self.data[at : at + size]) if size > 0 else b"" for at, size in spans]

    def copy_to(self, out: bytearray, at: Ints) -> None:
        """Copies each item to its index in `out`. There must be an item.

        NumPy copies pieces of equal width. An item of up to twice that width is two pieces, which may overlap.
        """
        shortest, longest = int(self.sizes.min()), int(self.sizes.max())
        width = max(1, shortest)
        while width <= longest:
            is_all = width <= shortest and longest <= 2 * width
            rows = slice(None) if is_all else ((width <= self.sizes) & (self.sizes <= 2 * width)).nonzero()[0]
            source, target, starts, places = _pieces(self.data, width), _pieces(out, width), self.starts[rows], at[rows]
            target[places] = source[starts]
            if width < longest:
                rest = self.sizes[rows] - width
                target[places + rest] = source[starts + rest]
            width = 2 * width + 1


def _pieces(data: Buffer, width: int) -> npt.NDArray[Any]:
    """Returns a view whose element i is the `width` bytes from index i."""
    return np.ndarray((len(data) - width + 1,), f"V{width}", data, strides=(1,))


def concatenated(parts: Sequence[Spans]) -> Spans:
    """Returns the items of all parts."""
    if len(parts) == 1:
        return parts[0]
    shifts = np.cumsum([0, *(len(part.data) for part in parts[:-1])])
    starts = np.concatenate([part.starts + shift for part, shift in zip(parts, shifts, strict=True)])
    return Spans(b"".join(part.data for part in parts), starts, np.concatenate([part.sizes for part in parts]))


def joined(*given: Spans | bytes) -> Spans:
    """Joins the columns by row. Bytes are the same in every row. The rows of the result are adjacent in its buffer."""
    columns: list[Spans | bytes] = []
    for column in given:
        if columns and isinstance(last := columns[-1], bytes) and isinstance(column, bytes):
            columns[-1] = last + column
        else:
            columns.append(column)
    count = next(len(column) for column in columns if isinstance(column, Spans))
    if count <= _FEW:
        items = [[column] * count if isinstance(column, bytes) else column.items() for column in columns]
        return Spans.of(list(map(b"".join, zip(*items, strict=True))))
    widths: list[Any] = [len(each) if isinstance(each, bytes) else np.maximum(each.sizes, 0) for each in columns]
    sizes: Any = sum(widths)
    at = starts = sizes.cumsum() - sizes
    out = bytearray(int(sizes.sum()))
    for column, width in zip(columns, widths, strict=True):
        if isinstance(column, Spans):
            column.copy_to(out, at)
        elif column:
            _pieces(out, width)[at] = _pieces(column, width)
        at = at + width
    return Spans(out, starts, sizes)


def varints(numbers: Ints) -> Spans:
    """Returns `encode_varint` of each number."""
    rest: npt.NDArray[Any] = (numbers << 1 ^ numbers >> 63).view(np.uint64)
    sizes, width = np.ones(len(rest), np.int64), (int(rest.max(initial=1)).bit_length() + 6) // 7
    table = np.empty((len(rest), width), np.uint8)
    for column in table.T[:-1]:
        sizes += (has_more := rest > 127)
        column[:], rest = rest.astype(np.uint8) | has_more * np.uint8(128), rest >> 7
    table[:, -1] = rest
    return Spans(table.tobytes(), np.arange(0, table.size, width), sizes)


def decimals(numbers: Ints) -> Spans:
    """Returns the decimal digits of each number. None may be negative."""
    sizes = _DECIMAL_LIMITS.searchsorted(numbers, "right") + 1
    table = np.empty((len(numbers), width := sizes.max(initial=1)), np.uint8)
    for column in table.T[::-1]:
        tens = numbers // 10
        column[:], numbers = numbers - 10 * tens, tens
    return Spans((table + ord("0")).tobytes(), np.arange(width, table.size + 1, width) - sizes, sizes)


def hexadecimals(numbers: Ints) -> Spans:
    """Returns the hexadecimal digits of each number, in lower case. None may be negative."""
    sizes = _HEXADECIMAL_LIMITS.searchsorted(numbers, "right") + 1
    return Spans(hexlify(numbers.astype(">i8").tobytes()), np.arange(1, len(numbers) + 1) * 16 - sizes, sizes)


def sized(column: Spans) -> tuple[Spans | bytes, Spans]:
    """Returns the columns of Kafka's encoding of byte strings: the length, and the bytes."""
    is_uniform = len(column) and (column.sizes == column.sizes[0]).all()
    return encode_varint(column.sizes.item(0)) if is_uniform else varints(column.sizes), column

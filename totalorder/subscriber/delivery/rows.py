"""Pending stamps in columnar form: the part of a batch of stamps that one subscription needs."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from totalorder.sequencer.wire.arrays import sorted_order, spans

Ints = npt.NDArray[np.int64]
NEVER = 2**63 - 1
"""Greater than any global sequence number."""
_FEW = 16
_CLOSE = 8
"""For a range of fewer values than this, searching for each value is faster than sorting the column."""


@dataclass(frozen=True, slots=True, eq=False)
class Rows:
    """Stamps as NumPy arrays. Stamp r is `table[:, r]`, and its gates are `gates[:, starts[r] : starts[r + 1]]`.

    The first axis of `table` is topic id, n, g, event partition number, offset, crc32 and batch mark number. That of
    `gates` is topic id and n: the stamp's entries for topics of the set that is active at the stamp. Using a single
    table keeps slicing and joining to a few NumPy calls.
    """

    table: Ints
    starts: Ints
    gates: Ints

    @classmethod
    def empty(cls) -> "Rows":
        """Return an empty table."""
        return cls(np.zeros((7, 0), np.int64), np.zeros(1, np.int64), np.zeros((2, 0), np.int64))

    @classmethod
    def joined(cls, parts: Sequence["Rows"]) -> "Rows":
        """Concatenate the parts."""
        if len(parts) == 1:
            return parts[0]
        if not parts:
            return cls.empty()
        gates = [part.gates[:, part.starts[0] : part.starts[-1]] for part in parts]
        shifts = np.cumsum([0] + [each.shape[1] for each in gates])
        starts = [part.starts[:-1] - part.starts[0] + shift for part, shift in zip(parts, shifts[:-1], strict=True)]
        return cls(
            np.concatenate([part.table for part in parts], axis=1),
            np.concatenate([*starts, shifts[-1:]]),
            np.concatenate(gates, axis=1),
        )

    def __len__(self) -> int:
        return int(self.table.shape[1])

    def _line(self, number: int) -> Ints:
        line: Ints = self.table[number]
        return line

    @property
    def topic(self) -> Ints:
        """Topic ids."""
        return self._line(0)

    @property
    def n(self) -> Ints:
        """Topic sequence numbers."""
        return self._line(1)

    @property
    def g(self) -> Ints:
        """Global sequence numbers."""
        return self._line(2)

    @property
    def source(self) -> Ints:
        """Event partition numbers, as assigned by EventBuffers."""
        return self._line(3)

    @property
    def offset(self) -> Ints:
        """Offsets in the event partitions."""
        return self._line(4)

    @property
    def crc(self) -> Ints:
        """crc32 of the values."""
        return self._line(5)

    @property
    def mark(self) -> Ints:
        """The mark numbers of the rows' batches."""
        return self._line(6)

    def part(self, start: int, end: int) -> "Rows":
        """Return the rows `start:end` as a view. `end` may exceed the length."""
        return Rows(self.table[:, start:end], self.starts[start : end + 1], self.gates)

    def take(self, at: Ints) -> "Rows":
        """Return the rows at these indexes."""
        begins = self.starts[:-1][at]
        lengths = self.starts[1:][at] - begins
        starts = np.zeros(len(at) + 1, np.int64)
        np.cumsum(lengths, out=starts[1:])
        # table[:, at] would not be contiguous per field, so every search would have to copy the field first.
        return Rows(self.table.take(at, axis=1), starts, self.gates.take(spans(begins, lengths), axis=1))

    def entries(self, names: Mapping[int, str]) -> list[dict[str, int]]:
        """Return the gates of each row, by topic name."""
        first = self.starts.item(0)
        topics, ns = self.gates[:, first : self.starts.item(-1)].tolist()
        if not topics:
            return [{} for _ in range(len(self))]
        gates = list(zip(map(names.__getitem__, topics), ns, strict=True))
        return [dict(gates[start:end]) for start, end in pairwise((self.starts - first).tolist())]

    def each_gates(self) -> Iterator[list[tuple[int, int]]]:
        """Yield the gates of each row as (topic id, n)."""
        first = int(self.starts[0])
        topics, ns = self.gates[:, first : self.starts[-1]].tolist()
        gates = list(zip(topics, ns, strict=True))
        for start, end in pairwise((self.starts - first).tolist()):
            yield gates[start:end]


class BySource:
    """Rows that are sorted by event partition, so that the work for one partition is a slice of a column.

    Attributes:
        order: The indexes of the rows. Those of one partition are adjacent and ascend.
        spans: The number of each partition, with its start and end in `order`.
        offset: The offsets in that order.
    """

    def __init__(self, rows: Rows) -> None:
        counts = np.bincount(rows.source)
        numbers = counts.nonzero()[0]
        ends = counts[numbers].cumsum().tolist()
        self.rows, self.order = rows, sorted_order(rows.source, size=len(counts))
        self.spans: list[tuple[int, int, int]] = list(zip(numbers.tolist(), [0, *ends], ends, strict=False))
        self.offset: Ints = rows.offset[self.order]

    def pending(self) -> tuple[Ints, bool]:
        """Return the offsets, topic ids and g in `order`, and whether offsets and g rise within every partition."""
        table = self.rows.table[[4, 0, 2]].take(self.order, axis=1)
        rises = (table[0, 1:] > table[0, :-1]) & (table[2, 1:] > table[2, :-1])
        rises[[end - 1 for _, _, end in self.spans[:-1]]] = True
        return table, bool(rises.all())


def groups(column: Ints) -> Iterator[tuple[int, Ints | slice]]:
    """Yield each distinct value of a non-empty column with its indexes, which are in ascending order."""
    if len(column) <= _FEW:
        yield from _few_groups(column.tolist())
        return
    if bool((column == column[0]).all()):
        yield int(column[0]), slice(None)
        return
    lowest, highest = int(column.min()), int(column.max())
    if highest - lowest < _CLOSE:
        found = ((number, (column == number).nonzero()[0]) for number in range(lowest, highest + 1))
        yield from ((number, indexes) for number, indexes in found if len(indexes))
        return
    order = sorted_order(column, size=highest + 1)
    ordered = column[order]
    bounds = np.flatnonzero(ordered[1:] != ordered[:-1]) + 1
    for start, end in pairwise([0, *bounds.tolist(), len(column)]):
        yield int(ordered[start]), order[start:end]


def _few_groups(column: list[int]) -> Iterator[tuple[int, Ints | slice]]:
    """Group a short column with a loop, which is faster than NumPy calls at this size."""
    indexes: dict[int, list[int]] = {}
    for at, number in enumerate(column):
        indexes.setdefault(number, []).append(at)
    for number, found in indexes.items():
        yield number, slice(None) if len(indexes) == 1 else np.array(found)


def among(column: Ints, numbers: Collection[int]) -> npt.NDArray[np.bool_]:
    """Return which values of a column are in `numbers`."""
    if len(column) <= _FEW:
        return np.array([number in numbers for number in column.tolist()], dtype=np.bool_)
    if bool((column == column[0]).all()):
        return np.full(len(column), int(column[0]) in numbers)
    return np.isin(column, np.fromiter(numbers, dtype=np.int64, count=len(numbers)))


def counts(column: Ints) -> Iterator[tuple[int, int]]:
    """Yield each distinct value of a column with its count."""
    for number, at in groups(column):
        yield number, len(column[at])

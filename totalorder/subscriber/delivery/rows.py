"""Pending stamps in columnar form: the part of a batch of stamps that one subscription needs."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.sequencer.wire.arrays import Ints
from totalorder.sequencer.wire.loops import kernel

NEVER = 2**63 - 1
"""Greater than any global sequence number."""
_FEW = 16
FIELDS = 7
TOPIC, N, G, SOURCE, OFFSET, CRC, MARK = range(FIELDS)
"""The lines of `Rows.table`."""


class Row(NamedTuple):
    """One stamp of `Rows`, without its gates."""

    topic: int
    n: int
    g: int
    source: int
    offset: int
    crc: int
    mark: int


@dataclass(frozen=True, slots=True, eq=False)
class Rows:
    """Stamps as NumPy arrays. Stamp r is `table[:, r]`, and its gates are `gates[:, starts[r] : starts[r + 1]]`.

    The first axis of `table` has the fields of `Row`. That of `gates` is topic id and n: the stamp's entries for topics
    of the set that is active at the stamp. Using a single table keeps slicing and joining to a few NumPy calls.
    """

    table: Ints
    starts: Ints
    gates: Ints

    @classmethod
    def empty(cls) -> "Rows":
        """Return an empty table."""
        return cls(np.zeros((FIELDS, 0), np.int64), np.zeros(1, np.int64), np.zeros((2, 0), np.int64))

    @classmethod
    def joined(cls, parts: Sequence["Rows"]) -> "Rows":
        """Concatenate the parts."""
        if len(parts) == 1:
            return parts[0]
        if not parts:
            return cls.empty()
        gates = [part.gates[:, part.starts[0] : part.starts[-1]] for part in parts]
        shifts = list(accumulate((each.shape[1] for each in gates), initial=0))
        starts = [part.starts[:-1] + (shift - part.starts[0]) for part, shift in zip(parts, shifts[:-1], strict=True)]
        return cls(
            np.concatenate([part.table for part in parts], axis=1),
            np.concatenate([*starts, shifts[-1:]]),
            np.concatenate(gates, axis=1),
        )

    def __len__(self) -> int:
        return int(self.table.shape[1])

    @property
    def topic(self) -> Ints:
        """Topic ids."""
        return self.table[TOPIC, :]

    @property
    def n(self) -> Ints:
        """Topic sequence numbers."""
        return self.table[N, :]

    @property
    def g(self) -> Ints:
        """Global sequence numbers."""
        return self.table[G, :]

    @property
    def source(self) -> Ints:
        """Event partition numbers, as assigned by EventBuffers."""
        return self.table[SOURCE, :]

    @property
    def offset(self) -> Ints:
        """Offsets in the event partitions."""
        return self.table[OFFSET, :]

    @property
    def crc(self) -> Ints:
        """crc32 of the values."""
        return self.table[CRC, :]

    @property
    def mark(self) -> Ints:
        """The mark numbers of the rows' batches."""
        return self.table[MARK, :]

    def row(self, index: int) -> Row:
        """Return one stamp."""
        return Row(*self.table[:, index].tolist())

    def lists(self, *fields: int) -> list[list[int]]:
        """Return some lines of the table."""
        return [self.table[field].tolist() for field in fields]

    def part(self, start: int, end: int) -> "Rows":
        """Return the rows `start:end` as a view. `end` may exceed the length."""
        return Rows(self.table[:, start:end], self.starts[start : end + 1], self.gates)

    def take(self, at: Ints) -> "Rows":
        """Return the rows at these indexes."""
        starts = np.empty(len(at) + 1, np.int64)
        topics, ns = self.gates
        gates = kernel.take_gates(self.starts, topics, ns, at, starts)
        # table[:, at] would not be contiguous per field, so every search would have to copy the field first.
        return Rows(self.table.take(at, axis=1), starts, gates)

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
        places: The index of each row in `order`.
        spans: The number of each partition, with its start and end in `order`.
        offset: The offsets in that order.
    """

    def __init__(self, rows: Rows) -> None:
        self.rows = rows
        self.order = np.empty(len(rows), np.int64)
        self.places = np.empty(len(rows), np.int64)
        self.spans = kernel.group(rows.source, self.order, self.places)
        self.offset: Ints = rows.offset[self.order]

    def pending(self) -> tuple[Ints, bool]:
        """Return the offsets, topic ids and g in `order`, and whether offsets and g rise within every partition."""
        offset = self.offset
        g = self.rows.g[self.order]
        table = np.array((offset, self.rows.topic[self.order], g))
        rises = (offset[1:] > offset[:-1]) & (g[1:] > g[:-1])
        rises[[end - 1 for _, _, end in self.spans[:-1]]] = True
        return table, bool(rises.all())


def groups(column: Ints) -> Iterator[tuple[int, Ints | slice]]:
    """Yield each distinct value of a non-empty column with its indexes, which are in ascending order."""
    if len(column) <= _FEW:
        yield from _few_groups(column.tolist())
        return
    order = np.empty(len(column), np.int64)
    spans = kernel.group(column, order, np.empty_like(order))
    for number, start, end in spans:
        yield number, slice(None) if len(spans) == 1 else order[start:end]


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
    for number, count, _ in kernel.tally(column):
        yield number, count


def renumber(column: Ints, number_of: Callable[[int], int]) -> Ints:
    """Map the values of a non-empty column, with one call for each distinct value."""
    values = [value for value, _, _ in kernel.tally(column)]
    numbers = np.array(list(map(number_of, values)), np.int64)
    if values[-1] > len(column):
        return numbers[np.searchsorted(values, column)]
    table = np.empty(values[-1] + 1, np.int64)
    table[values] = numbers
    return table[column]


def topic_runs(topic: Ints) -> list[tuple[int, int, int]]:
    """Return the value, start and end of each run of equal values."""
    if not len(topic):
        return []
    bounds = [0, *((topic[1:] != topic[:-1]).nonzero()[0] + 1).tolist(), len(topic)]
    return [(topic.item(start), start, end) for start, end in pairwise(bounds)]


def are_next(n: Ints, expected: int) -> bool:
    """Return whether a non-empty column counts up from `expected`."""
    return n.item(-1) == expected + len(n) - 1 and kernel.count_rising(n, expected - 1) == len(n)


def clock_columns(clock: Mapping[int, int], *topics: Ints) -> tuple[Ints, Ints]:
    """Return sorted topic ids and their n. Of a large clock, only the topics in the given columns are converted."""
    ids = sorted(clock if len(clock) <= _FEW else {topic for column in topics for topic, _ in counts(column)})
    return np.array(ids, np.int64), np.array([clock[topic] for topic in ids], np.int64)

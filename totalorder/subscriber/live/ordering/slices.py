"""The slices in the live machine's queue, and the offsets of all partitions, as arrays by partition number.

Only a reader's own partitions also get an entry in a dict, so the others cost little however many they are.
"""

from collections.abc import Collection, Mapping, Sequence
from functools import cached_property

import numpy as np

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.arrays import sorted_order
from totalorder.sequencer.wire.slices.log import Slice
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.live.ordering.checkpoints import CONTROL

CONTROL_NUMBER = 1
"""Number 0 stands for every partition that has none."""


class PartitionTable:
    """Numbers the partitions for good, whatever the layout. An array is replaced when a partition is added.

    Attributes:
        first: The offset at which the part of the log that was read begins, or -1 if that lacks the partition.
        ends: The end of the last slice that was read.
        passed: The end of the last slice that has left the queue.
        stamped: The ends of all checkpoints. One without landmarks leaves the slices that it covers in the queue.
        landmarks: The newest landmarks of a checkpoint, or 0.
        is_own: 1 for a partition that can hold a barrier or an event of the selected topics, and otherwise 0.
    """

    def __init__(self) -> None:
        self.sources = [CONTROL, CONTROL]
        self.numbers = {CONTROL: CONTROL_NUMBER}
        self._table = np.zeros((6, 0), np.int64)
        self._grow()

    def _grow(self) -> None:
        added = np.zeros((6, len(self.sources) - self._table.shape[1]), np.int64)
        added[0] = -1
        self._table = np.concatenate((self._table, added), axis=1)
        self.first, self.ends, self.passed, self.stamped, self.landmarks, self.is_own = self._table

    def numbers_of(self, sources: Collection[Source]) -> Ints:
        """Return the numbers of partitions, and add those that are new."""
        if new := [source for source in sources if source not in self.numbers]:
            self.numbers.update(zip(new, range(len(self.sources), len(self.sources) + len(new)), strict=True))
            self.sources += new
            self._grow()
        return np.fromiter(map(self.numbers.__getitem__, sources), np.int64, len(sources))

    def column_of(self, offsets: Mapping[Source, int]) -> Ints:
        """Return these offsets by partition number, with 0 for the other partitions."""
        numbers = self.numbers_of(offsets)
        column = np.zeros(len(self.sources), np.int64)
        column[numbers] = list(offsets.values())
        return column

    def forget_log(self) -> None:
        """Forget all that the slice log has shown."""
        self.first[:], self.ends[:], self.passed[:], self.is_own[:] = -1, 0, 0, 0


class QueuedSlice:
    """A Slice by partition numbers. `numbers` are those of its layout's partitions.

    Attributes:
        table: The number, first offset and end offset of each partition that advanced, as three rows.
        begins: The first offset of each own partition, as of the last `narrow`. `ends` has the same keys and order.
        size: The number of offsets.
        positions: The most positions that its records can take. A request can start a lease, whose expiry takes one.
    """

    def __init__(self, piece: Slice, numbers: Ints) -> None:
        self.offset, self.time_ms, self.layout = piece.offset, piece.time_ms, piece.layout
        self.table: Ints = piece.table.copy()
        self.table[0] = numbers[piece.indexes]
        self.numbers: Ints = self.table[0]
        self.begins: dict[Source, int] = {}
        self.ends: dict[Source, int] = {}
        self.size = self.positions = piece.size
        self.is_backlog, self.has_events = piece.is_backlog, piece.size > 0
        for at in (self.numbers == CONTROL_NUMBER).nonzero()[0].tolist():
            self.positions += self.table.item(2, at) - self.table.item(1, at)
            self.has_events = len(self.numbers) > 1

    def narrow(self, partitions: PartitionTable) -> None:
        """List the own partitions in `begins` and `ends`."""
        numbers, begins, ends = self.table.take(partitions.is_own[self.numbers].nonzero()[0], axis=1).tolist()
        self.begins = dict(zip(map(partitions.sources.__getitem__, numbers), begins, strict=True))
        self.ends = dict(zip(self.begins, ends, strict=True))

    @cached_property
    def ends_by_number(self) -> dict[int, int]:
        """The end offsets of all partitions that advanced."""
        return dict(zip(*self.table[::2].tolist(), strict=True))

    def count_below(self, offsets: Ints) -> int:
        """Return the number of offsets that lie below those of their partitions."""
        return int((np.minimum(offsets[self.numbers], self.table[2]) - self.table[1]).clip(0).sum())

    def starts_below(self, offsets: Ints) -> bool:
        """Return whether any record lies below its partition's offset."""
        return bool(np.count_nonzero(self.table[1] < offsets[self.numbers]))

    def lies_below(self, offsets: Ints) -> bool:
        """Return whether all records lie below their partitions' offsets."""
        return not np.count_nonzero(self.table[2] > offsets[self.numbers])


def locate(slices: Sequence[QueuedSlice], number: Ints, offset: Ints) -> tuple[Ints, Ints]:
    """Return the index of each record's slice, or -1 if it has none, and the first offset of its range there.

    `number` is that of its partition. The slices are consecutive, and one of them is not a heartbeat.
    """
    numbers, begins, ends = np.concatenate([each.table for each in slices], axis=1)
    order = sorted_order(numbers, size=int(numbers.max()) + 1)
    # NumPy compares complex numbers as pairs, and they hold every offset up to MAX_OFFSET exactly.
    at = order.take((numbers + 1j * ends)[order].searchsorted(number + 1j * offset, side="right"), mode="clip")
    owners, begins = np.arange(len(slices)).repeat([len(each.numbers) for each in slices]), begins[at]
    return np.where((numbers[at] == number) & (begins <= offset) & (offset < ends[at]), owners[at], -1), begins

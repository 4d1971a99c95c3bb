"""The slices in the live machine's queue, and the offsets of all partitions, as arrays by partition number.

Only a reader's own partitions also get an entry in a dict, so the others cost little however many they are.
"""

from collections.abc import Collection, Iterator, Mapping

import numpy as np

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.slices.log import Slice
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.live.ordering import slice_kernel
from totalorder.subscriber.live.ordering.checkpoints import CONTROL

CONTROL_NUMBER = 1
"""Number 0 stands for every partition that has none."""
NUMBER, BEGIN, END = range(3)
"""The rows of `QueuedSlice.table`."""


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
        self.first[:] = -1
        self.ends[:] = 0
        self.passed[:] = 0
        self.is_own[:] = 0


class QueuedSlice:
    """A Slice by partition numbers. `numbers` are those of its layout's partitions.

    Attributes:
        table: The number, first offset and end offset of each partition that advanced, as three rows.
        size: The number of offsets.
        positions: The most positions that its records can take. A request can start a lease, whose expiry takes one.
    """

    def __init__(self, piece: Slice, numbers: Ints, partitions: PartitionTable) -> None:
        self._partitions = partitions
        self.offset = piece.offset
        self.time_ms = piece.time_ms
        self.layout = piece.layout
        self.table: Ints = piece.table.copy()
        requests = slice_kernel.renumber(self.table, numbers, CONTROL_NUMBER)
        self.size = piece.size
        self.positions = piece.size + requests
        self.is_backlog = piece.is_backlog
        self.has_events = piece.size > requests
        self._ends: dict[Source, int] | None = None

    @property
    def numbers(self) -> Ints:
        """The numbers of the partitions that advanced."""
        return self.table[NUMBER, :]

    @property
    def ends(self) -> dict[Source, int]:
        """The end offset of each own partition that advanced."""
        if self._ends is None:
            partitions = self._partitions
            self._begins, self._ends = slice_kernel.own_ranges(self.table, partitions.is_own, partitions.sources)
        return self._ends

    @property
    def begins(self) -> Iterator[tuple[Source, int]]:
        """The first offset of each of them."""
        return zip(self.ends, self._begins, strict=True)

    def forget_own(self) -> None:
        """Note that other partitions are the reader's own now."""
        self._ends = None

    def end_of(self, number: int) -> int:
        """Return the end offset of any partition, or 0 if it did not advance."""
        _, end = slice_kernel.range_of(self.table, number)
        return end

    def copy_ends(self, offsets: Ints) -> None:
        """Set the offset of each partition that advanced to its end."""
        slice_kernel.copy_ends(self.table, offsets)

    def count_below(self, offsets: Ints) -> int:
        """Return the number of offsets that lie below those of their partitions."""
        return slice_kernel.count_below(self.table, offsets)

    def starts_below(self, offsets: Ints) -> bool:
        """Return whether any record lies below its partition's offset."""
        return bool(np.count_nonzero(self.table[BEGIN] < offsets[self.numbers]))

    def are_own_below(self, floors: dict[Source, int]) -> bool:
        """Return whether all records of the reader's own partitions lie below these offsets."""
        return slice_kernel.are_own_below(self.table, self._partitions.is_own, self._partitions.sources, floors)

    def lies_below(self, offsets: Ints) -> bool:
        """Return whether all records lie below their partitions' offsets."""
        return slice_kernel.lies_below(self.table, offsets)

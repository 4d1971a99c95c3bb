"""The slices in the live machine's queue, and the search for the slices of many records at once."""

from collections.abc import Mapping, Sequence
from itertools import chain, repeat
from operator import le, lt

import numpy as np

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.arrays import sorted_order
from totalorder.sequencer.wire.slices.log import Slice
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.live.checkpoints import CONTROL


class QueuedSlice:
    """A Slice by partitions. `sources` are those of its layout, with CONTROL for the control topic.

    Attributes:
        begins: The first offset of each partition that advanced. `ends` has the same keys in the same order.
        size: The number of offsets.
        positions: The most positions that its records can take. A request can start a lease, whose expiry takes one.
    """

    __slots__ = ("begins", "ends", "is_backlog", "layout", "offset", "positions", "size", "time_ms")

    def __init__(self, piece: Slice, sources: Sequence[Source]) -> None:
        self.offset, self.time_ms, self.layout = piece.offset, piece.time_ms, piece.layout
        self.begins = dict(zip(map(sources.__getitem__, piece.indexes), piece.begins, strict=True))
        self.ends = dict(zip(self.begins, piece.ends, strict=True))
        self.size, self.is_backlog = sum(piece.ends) - sum(piece.begins), piece.is_backlog
        self.positions = self.size + self.ends.get(CONTROL, 0) - self.begins.get(CONTROL, 0)

    def starts_below(self, offsets: Mapping[Source, int]) -> bool:
        """Return whether any record lies below its partition's offset."""
        return any(map(lt, self.begins.values(), map(offsets.get, self.begins, repeat(0))))

    def lies_below(self, offsets: Mapping[Source, int]) -> bool:
        """Return whether all records lie below their partitions' offsets."""
        return all(map(le, self.ends.values(), map(offsets.get, self.ends, repeat(0))))


def locate(slices: Sequence[QueuedSlice], sources: Sequence[Source], source: Ints, offset: Ints) -> tuple[Ints, Ints]:
    """Return the index of each record's slice, or -1 if it has none, and the first offset of its range there.

    `source` indexes `sources`. The slices are consecutive, and one of them is not a heartbeat.
    """
    number_of = dict(zip(sources, range(len(sources)), strict=True))
    named = chain.from_iterable([each.ends for each in slices])
    numbers = np.fromiter(map(number_of.get, named, repeat(len(sources))), np.int64)
    begins = np.fromiter(chain.from_iterable([each.begins.values() for each in slices]), np.int64)
    ends = np.fromiter(chain.from_iterable([each.ends.values() for each in slices]), np.int64)
    order = sorted_order(numbers, size=len(sources) + 1)
    # NumPy compares complex numbers as pairs, and they hold every offset up to MAX_OFFSET exactly.
    at = order.take((numbers + 1j * ends)[order].searchsorted(source + 1j * offset, side="right"), mode="clip")
    owners, begins = np.arange(len(slices)).repeat([len(each.ends) for each in slices]), begins[at]
    return np.where((numbers[at] == source) & (begins <= offset) & (offset < ends[at]), owners[at], -1), begins

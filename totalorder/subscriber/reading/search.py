"""Binary search in a stamps partition for the last batch that ends before a given point."""

from collections.abc import Callable
from dataclasses import dataclass

from totalorder.sequencer.wire.position import StampsMark
from totalorder.sequencer.wire.stamps import StampedBatch

_NEAR_END = 32
_BACK = 16
"""Reading starts this many records before the result, because parts of consecutive batches may be interleaved."""


@dataclass(frozen=True, kw_only=True)
class StampsProbe:
    """A probed stamps record: its offset, its part number, and the fields that all parts of its batch share."""

    offset: int
    part: int
    batch: int
    g: int
    time_ms: int
    partitions: int
    cut: int = 0

    @classmethod
    def at(cls, offset: int, part: int, batch: StampedBatch) -> "StampsProbe":
        """Create the probe for the record at `offset`."""
        return cls(
            offset=offset,
            part=part,
            batch=batch.batch,
            g=batch.g,
            time_ms=batch.time_ms,
            partitions=batch.partitions,
            cut=batch.cut,
        )

    @property
    def first_whole(self) -> int:
        """The first batch that is complete in a log that starts with this record."""
        return self.batch + (self.part > 0)


class Search:
    """Searches offsets `begin:end` for the last record that satisfies `before`.

    Read the first record at or after `offset` and pass it to `found`; repeat until `offset` is None. Batches are in log
    order except for duplicates. If a duplicate misleads the search, the result is another batch that ends before the
    target, and reading on from there detects a gap.
    """

    def __init__(self, begin: int, end: int, before: Callable[[StampsProbe], bool]) -> None:
        self.begin = begin
        self.end = end
        self._before = before
        self._low, self._high = begin, end
        self.last: StampsProbe | None = None
        """The last record found that satisfies `before`, if any."""
        self.first: StampsProbe | None = None
        """The first record known not to satisfy it."""
        self.offset: int | None = end - 1 if begin < end else None
        """The offset to probe next."""

    def found(self, looked: StampsProbe | None) -> None:
        """Process the first record at or after `offset`, or None if there is none before the end."""
        assert self.offset is not None
        left = self._high - self._low
        if looked is None or looked.offset >= self._high:
            self._high = self.offset
        elif self._before(looked):
            self.last, self._low = looked, looked.offset + 1
        else:
            self.first, self._high = looked, self.offset
        assert self._high - self._low < left, "each probe must shrink the search range"
        middle = (self._low + self._high) // 2
        if self.last is None and self._high == self.end - 1:  # most searches are for a recent point
            middle = max(middle, self.end - _NEAR_END)
        self.offset = middle if self._low < self._high else None

    def mark(self, after_batch: int) -> StampsMark:
        """Return where to start reading, given that all batches up to number `after_batch` end before the target."""
        if self.last is None:
            return StampsMark(offset=self.begin, batch=after_batch)
        offset = max(self.begin, self.last.offset + 1 - _BACK)
        return StampsMark(offset=offset, batch=max(after_batch, self.last.batch))

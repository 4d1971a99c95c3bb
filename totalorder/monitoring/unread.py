"""Finds out from the stamps since when a subscription's events have waited, and whether Kafka has deleted any.

Offsets alone cannot tell, because the offsets after a saved position also hold transaction markers, aborted records and
events of other topics. Neither can the events' timestamps, which producers choose. This module does no I/O.
"""

from collections.abc import Collection, Mapping

import numpy as np

from totalorder.sequencer.wire.position import AcknowledgedProgress
from totalorder.sequencer.wire.stamps import Source, StampedBatch

MAX_RECORDS = 2_000
"""The most records of one stamps partition that an observation reads for one subscription. The next one continues."""


class UnreadStamps:
    """A summary of the stamps after a saved position. Add the records of each stamps partition in order.

    Attributes:
        progress: The saved position.
        offsets: The next offset to read in each stamps partition that can have stamps of the subscription.
        has_gap: Whether Kafka has deleted stamps after the saved position.
    """

    def __init__(self, progress: AcknowledgedProgress, starts: Mapping[int, int]) -> None:
        """`starts` has the oldest offset that Kafka still has in each stamps partition."""
        self.progress, self._starts = progress, starts
        saved = {number: mark.offset for number, mark in progress.stamps.items() if number in starts}
        # A reshard moves topics only to the partitions that it adds.
        saved |= {number: 0 for number in starts if number >= progress.stamps_partitions}
        self.offsets = {number: max(offset, starts[number]) for number, offset in saved.items()}
        self.has_gap, self._saved = self.offsets != saved, saved
        self._topics = np.array(sorted(progress.clock), np.int64)
        self._clocks = np.array([progress.clock[topic] for topic in sorted(progress.clock)], np.int64)
        self._ranges: dict[Source, tuple[int, int]] = {}
        self._first_ms: dict[Source, int] = {}
        self._last_ms: dict[int, int] = {}

    def is_current(self, progress: AcknowledgedProgress, starts: Mapping[int, int]) -> bool:
        """Whether the position is the same, and Kafka has not deleted stamps after it since."""
        if progress != self.progress or starts.keys() != self._starts.keys():
            return False
        return all(starts[number] <= max(offset, self._starts[number]) for number, offset in self._saved.items())

    def add(self, partition: int, offset: int, time_ms: int, part: StampedBatch) -> None:
        """Adds a record of the stamps topic."""
        self.offsets[partition], self._last_ms[partition], rows = offset + 1, time_ms, part.rows
        own = np.flatnonzero(np.isin(rows.topic, self._topics))
        unread = own[rows.n[own] > self._clocks[np.searchsorted(self._topics, rows.topic[own])]]
        for index in np.unique(rows.source[unread]).tolist():
            offsets, source = rows.offset[unread[rows.source[unread] == index]], part.sources[index]
            begin, end = int(offsets.min()), int(offsets.max()) + 1
            known = self._ranges.get(source, (begin, end))
            self._ranges[source] = min(begin, known[0]), max(end, known[1])
            self._first_ms[source] = min(time_ms, self._first_ms.get(source, time_ms))

    def needs_more(self, partition: int, doubtful: Collection[Source]) -> bool:
        """Whether a partition may still have an older unread stamp, or the first one of a doubtful source."""
        if self.since_ms is None or any(source not in self._first_ms for source in doubtful):
            return True
        return self._last_ms.get(partition, -1) < max(map(self._first_ms.__getitem__, doubtful), default=self.since_ms)

    @property
    def since_ms(self) -> int | None:
        """When the oldest unread event was stamped, or None if none has been found."""
        return min(self._first_ms.values(), default=None)

    @property
    def read_to_ms(self) -> int | None:
        """The time up to which the stamps have been read, or None if none have."""
        return min(self._last_ms.values(), default=None)

    def lost(self, starts: Mapping[Source, int], *, is_complete: bool) -> dict[Source, int]:
        """Returns the number of deleted offsets from the first unread event on, for each source that has lost one.

        Args:
            starts: The oldest offset that Kafka has, for each source in which that is after the saved position.
            is_complete: Whether all stamps have been read. If not, only a single deleted offset gets the benefit of the
                doubt, because a transaction marker is likely.
        """
        lost = {}
        for source, start in starts.items():
            if source in self._ranges:
                lost[source] = start - self._ranges[source][0]
            elif not is_complete and (count := start - self.progress.sources.get(source, start)) > 1:
                lost[source] = count
        return {source: count for source, count in lost.items() if count > 0}

    def counts(self) -> dict[Source, int]:
        """Returns the number of offsets from the first to the last unread event that was found in each source."""
        return {source: end - begin for source, (begin, end) in self._ranges.items()}

    def unordered(self, ends: Mapping[Source, int]) -> dict[Source, int]:
        """Returns the number of unread offsets before `ends` whose stamps Kafka has deleted, for each source."""
        saved = self.progress.sources
        found = {each: self._ranges.get(each, (end,))[0] - saved.get(each, 0) for each, end in ends.items()}
        return {source: count for source, count in found.items() if count > 0 and self.has_gap}

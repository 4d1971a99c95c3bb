"""Finds offsets by time from the timestamps of one partition's records, where Kafka's lookup is misleading. Pure."""

import numpy as np

from totalorder.sequencer.wire.arrays import Ints

MAX_MISDATED = 1_000
"""After this many misdated records in a row, they and the rest of the partition count as published now."""
_NEVER_MS = np.iinfo(np.int64).max


class Scan:
    """The running timestamps of a partition's offsets from `begin` on. Earlier records do not count.

    A record is *misdated* if its timestamp is `horizon_ms` or later. It takes the time of the next record that is not.
    An offset without a record takes the time of the previous one.

    Attributes:
        end: The offset after those that have been read.
        time_ms: The running timestamp there. No later record is older.
        first_ms: The running timestamp of the first record, or None until it is known.
        breaks: The running timestamp and offset of each record that directly follows misdated ones.
    """

    def __init__(self, begin: int, *, horizon_ms: int) -> None:
        self.end, self.time_ms = begin, -1
        self.first_ms: int | None = None
        self.breaks: list[tuple[int, int]] = []
        self._horizon_ms = horizon_ms
        self._times = self._starts = self._misdated = np.zeros(0, np.int64)
        """Each running timestamp, its first offset, and the offsets of the misdated records at the end."""

    def add(self, offsets: Ints, timestamps_ms: Ints) -> None:
        """Takes the next records. There must be at least one."""
        offsets = np.concatenate([self._misdated, offsets])
        timestamps_ms = np.concatenate([np.full(len(self._misdated), _NEVER_MS), timestamps_ms])

        # A group is a record with a plausible timestamp, and the misdated ones directly before it.
        lasts = np.flatnonzero(timestamps_ms < self._horizon_ms)
        firsts = np.concatenate([[0], lasts + 1])
        times = np.append(timestamps_ms[lasts], _NEVER_MS)
        is_long = np.append(lasts, len(offsets)) - firsts >= MAX_MISDATED
        times[is_long] = _NEVER_MS
        times = np.maximum.accumulate(np.maximum(times, self.time_ms))

        broken = np.flatnonzero(firsts[:-1] < lasts)
        self.breaks += zip(times[broken].tolist(), offsets[lasts[broken]].tolist(), strict=True)
        if is_long[-1]:
            self._misdated = offsets[:0]
        else:  # The time of the last group is not known yet.
            self._misdated, firsts, times = offsets[firsts[-1] :], firsts[:-1], times[:-1]
        self._extend(times, offsets[firsts])
        self.end = int(offsets[-1]) + 1

    def _extend(self, times: Ints, starts: Ints) -> None:
        if not len(times):
            return
        rises = times > np.concatenate([[self.time_ms], times[:-1]])
        self._times = np.concatenate([self._times, times[rises]])
        self._starts = np.concatenate([self._starts, starts[rises]])
        self.time_ms = int(times[-1])
        if self.first_ms is None:
            self.first_ms = int(times[0])

    def offset_at(self, time_ms: int) -> int:
        """Returns the first offset with at least this running timestamp, or else the first whose time is unknown."""
        row = int(self._times.searchsorted(time_ms))
        if row < len(self._starts):
            return int(self._starts[row])
        return int(self._misdated[0]) if len(self._misdated) else self.end

    def forget(self, begin: int) -> None:
        """Frees what only the offsets before `begin` need."""
        row = max(0, int(self._starts.searchsorted(begin, side="right")) - 1)
        self._times, self._starts = self._times[row:], self._starts[row:]
        self.breaks = [(time_ms, offset) for time_ms, offset in self.breaks if offset > begin]

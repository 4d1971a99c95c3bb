"""Cuts one large slice into parts in time order, although some records have timestamps that lie ahead. Pure.

Kafka's lookup returns the first record of the whole partition with at least a given timestamp. One record that is dated
ahead therefore hides the times of all records after it. The splitter *scans* such a partition: it reads the timestamps.

1. One lookup finds the partitions with a misdated record (see `Scan`). They are scanned.
2. A search finds the end of the next part, with lookups in the other partitions.
3. The part ends directly after misdated records, because within a slice they would delay the rest of their partition.
4. If a record from before the slice has hidden older ones from the lookups, its partition is scanned too. Go to 2.

A scan reads each record once, and stays within a few times the limit of the part's start.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

import numpy as np

from totalorder.sequencer.wire.arrays import Ints
from totalorder.streaming.source.by_time.scan import Scan
from totalorder.streaming.source.by_time.search import Backlog, Times, TimeSearch

CLOCK_TOLERANCE_MS = 60_000
"""A record is misdated if its timestamp is further ahead of the present."""
MAX_BREAKS = 20
"""At most this many parts of a slice end early at misdated records, because each part of a backlog costs a batch."""
MAX_SEARCHES = 3
"""The last search for a part scans all partitions that are still in doubt."""
_LEAST_READ = 100
"""The fewest offsets that are read from a partition at once."""


class Records(Times, Protocol):
    """Looks up offsets by timestamp, and reads timestamps."""

    def timestamps(self, ranges: Mapping[int, range]) -> Iterable[tuple[int, Ints, Ints]]:
        """Yields an index with the offsets and timestamps of committed records in its range, in offset order."""


@dataclass(frozen=True, kw_only=True)
class Part:
    """The end offsets of a part, and the number of times that its searches tried."""

    ends: Ints
    requests: int = 0


@dataclass(frozen=True, kw_only=True)
class _Split:
    """A proposed end of a part: the records before `time_ms`, and with `is_tie` some at that time.

    `time_ms` is None if the part takes all that is left. `hints` are for the next search.
    """

    ends: Ints
    time_ms: int | None = None
    is_tie: bool = False
    is_break: bool = False
    hints: Backlog | None = None
    requests: int = 0


class Splitter:
    """Splits the offsets from `begins` to `ends`. Equal timestamps are taken by `ranks`, and then by index.

    Attributes:
        origins: The offsets at which the first part starts. Running timestamps start there.
        reached: The end offsets of the latest part.
    """

    def __init__(self, begins: Ints, ends: Ints, *, ranks: Ints, now_ms: int) -> None:
        self.origins = self.reached = begins
        self._ends, self._ranks = ends, ranks
        self._horizon_ms = now_ms + CLOCK_TOLERANCE_MS
        self._is_checked = False
        self._doubted = begins < ends
        """The partitions that are not scanned, and in which an earlier record may hide the slice's."""
        self._heads: dict[int, Scan] = {}
        """The first records of some of those."""
        self._scans: dict[int, Scan] = {}
        self._hints: tuple[Backlog, int] | None = None
        """Where the previous search ended, and the size of its part."""
        self._breaks = 0

    def continues(self, begins: Ints, ends: Ints) -> bool:
        """Returns whether these are the offsets that are left."""
        return np.array_equal(begins, self.reached) and np.array_equal(ends, self._ends)

    def next_part(self, records: Records, *, limit: int, now_ms: int, may_break: bool = True) -> Part:
        """Returns the oldest of the remaining offsets: at least one, and at most `limit`.

        `may_break` enables step 3. Errors from `records` propagate, and the splitter must not be used after one.
        """
        if not self._is_checked:
            self._find_misdated(records)

        searches = requests = 0
        while True:
            split = self._search(records, limit, now_ms)
            searches, requests = searches + 1, requests + split.requests
            if may_break and self._breaks < MAX_BREAKS:
                split = self._until_break(records, split, now_ms)
            if not (hidden := self._hidden(records, split)):
                break
            self._start_scans(hidden if searches < MAX_SEARCHES - 1 else np.flatnonzero(self._doubted).tolist())

        self._take(split)
        return Part(ends=split.ends, requests=requests)

    def _take(self, split: _Split) -> None:
        taken = int((split.ends - self.reached).sum())
        assert taken > 0, "a part is empty"
        self.reached, self._breaks = split.ends, self._breaks + split.is_break
        self._hints = None if split.hints is None else (split.hints, taken)
        for index, scan in self._scans.items():
            scan.forget(int(split.ends[index]))

    def _find_misdated(self, records: Records) -> None:
        indexes = np.flatnonzero(self._doubted)
        found = records.offsets_at(indexes.tolist(), self._horizon_ms)
        self._start_scans(indexes[(found >= 0) & (found < self._ends[indexes])].tolist())
        self._is_checked = True

    def _search(self, records: Records, limit: int, now_ms: int) -> _Split:
        ends = self._read_ahead(records, limit, now_ms)
        if (ends - self.reached).sum() <= limit:
            return _Split(ends=ends)

        search = TimeSearch(self.reached, ends, limit=limit, now_ms=now_ms, times=_Combined(records, self._scans))
        if self._hints is not None:
            search.resume(*self._hints)
        found, hints = search.run(self._ranks), search.backlog()
        return _Split(ends=found, time_ms=hints.time_ms, is_tie=hints.is_tie, hints=hints, requests=search.requests)

    def _hidden(self, records: Records, split: _Split) -> list[int]:
        """Returns the partitions whose first record belongs in the part, although the lookup may not have shown it."""
        if split.time_ms is None:
            return []
        indexes = np.flatnonzero(self._doubted & ((split.ends == self.reached) | split.is_tie))
        answers = records.offsets_at(indexes.tolist(), max(0, split.time_ms)) if len(indexes) else indexes
        suspects = indexes[(answers >= 0) & (answers < self.origins[indexes])].tolist()

        unread = {index: self._new_scan(index) for index in suspects if index not in self._heads}
        self._read(records, unread, dict.fromkeys(unread, _LEAST_READ))
        self._heads |= unread

        firsts = {index: self._heads[index].first_ms for index in suspects}
        until_ms = split.time_ms + split.is_tie
        hidden = [index for index, first_ms in firsts.items() if first_ms is None or first_ms < until_ms]
        if not hidden:  # Later parts split at later times, which the other partitions' earlier records cannot reach.
            self._doubted[:] = False
            self._doubted[suspects] = True
        return hidden

    def _until_break(self, records: Records, split: _Split, now_ms: int) -> _Split:
        """Shortens a part so that it ends after its first misdated records."""
        ends = split.ends
        breaks = [
            (time_ms, int(self._ranks[index]), index, offset)
            for index, scan in self._scans.items()
            for time_ms, offset in scan.breaks[:1]
            if offset < ends[index] and time_ms < now_ms
        ]
        if not breaks:
            return split
        time_ms, rank, index, offset = min(breaks)

        is_tied_before = (self._ranks < rank) | ((self._ranks == rank) & (np.arange(len(ends)) < index))
        shortened = np.where(
            is_tied_before, self._ends_at(records, time_ms + 1, ends), self._ends_at(records, time_ms, ends)
        )
        shortened[index] = offset
        return replace(split, ends=shortened, time_ms=time_ms, is_tie=True, is_break=True, hints=None)

    def _ends_at(self, records: Records, time_ms: int, ends: Ints) -> Ints:
        """Returns the end offsets of the records of a part that are older than a time."""
        result, indexes = self.reached.copy(), np.flatnonzero(self.reached < ends)
        if time_ms >= 0:
            found = _Combined(records, self._scans).offsets_at(indexes.tolist(), time_ms)
            result[indexes] = np.clip(np.where(found < 0, ends[indexes], found), result[indexes], ends[indexes])
        return result

    # --- scans --------------------------------------------------------------------------------------------------------

    def _new_scan(self, index: int) -> Scan:
        return Scan(int(self.origins[index]), horizon_ms=self._horizon_ms)

    def _start_scans(self, indexes: list[int]) -> None:
        for index in indexes:
            self._scans[index] = self._heads.pop(index) if index in self._heads else self._new_scan(index)
        self._doubted[indexes] = False
        self._hints = None

    def _read_ahead(self, records: Records, limit: int, now_ms: int) -> Ints:
        """Reads until the scans have passed the end of the next part. Returns the offsets up to which to search."""
        while scans := self._unfinished(now_ms):
            # No unread record can precede the last one read from the partition that is furthest back in time.
            time_ms, *tie = min((scan.time_ms, int(self._ranks[index]), index) for index, scan in scans.items())
            settled = {
                index: self._count_before(index, time_ms + ([int(self._ranks[index]), index] <= tie))
                for index in self._scans
            }
            if sum(settled.values()) > limit:
                break

            # Doubling a partition's share keeps the number of reads small if one partition has most of the records.
            least = max(_LEAST_READ, limit // (2 * len(scans)))
            sizes = {index: max(least, settled[index]) for index in scans}
            due = {index: size for index, size in sizes.items() if self._count_read(index) - settled[index] < size}
            self._read(records, scans, due | {tie[1]: sizes[tie[1]]})

        ends = self._ends.copy()
        for index, scan in scans.items():
            ends[index] = self.reached[index] + self._count_before(index, scan.time_ms + 1)
        return ends

    def _unfinished(self, now_ms: int) -> dict[int, Scan]:
        """Times are capped at the present, so a scan that has reached it needs no further records."""
        return {at: scan for at, scan in self._scans.items() if scan.end < self._ends[at] and scan.time_ms < now_ms}

    def _count_before(self, index: int, time_ms: int) -> int:
        return max(0, self._scans[index].offset_at(time_ms) - int(self.reached[index])) if time_ms >= 0 else 0

    def _count_read(self, index: int) -> int:
        return self._scans[index].end - int(self.reached[index])

    def _read(self, records: Records, scans: Mapping[int, Scan], sizes: Mapping[int, int]) -> None:
        """Extends scans by the given numbers of offsets."""
        ranges = {
            index: range(scans[index].end, min(scans[index].end + size, int(self._ends[index])))
            for index, size in sizes.items()
        }
        for index, offsets, timestamps_ms in records.timestamps(ranges) if ranges else ():
            scans[index].add(offsets, timestamps_ms)
        for index, wanted in ranges.items():
            scans[index].end = wanted.stop


@dataclass(frozen=True)
class _Combined:
    """Implements `Times` with the scans, and with lookups in the other partitions."""

    lookups: Times
    scans: Mapping[int, Scan]

    def offsets_at(self, indexes: Sequence[int], time_ms: int) -> Ints:
        if not self.scans:
            return self.lookups.offsets_at(indexes, time_ms)

        found = {index: self.scans[index].offset_at(time_ms) for index in indexes if index in self.scans}
        if others := [index for index in indexes if index not in found]:
            found |= zip(others, self.lookups.offsets_at(others, time_ms).tolist(), strict=True)
        return np.array([found[index] for index in indexes], np.int64)

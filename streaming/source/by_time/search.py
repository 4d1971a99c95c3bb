"""Finds a time that splits ranges of offsets, with Kafka's lookup of offsets by timestamp.

Records are compared by *running timestamp*: the largest timestamp so far in their partition, capped at the present.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import isqrt
from typing import Protocol

import numpy as np

from totalorder.sequencer.wire.arrays import Ints

MAX_REQUESTS = 45
"""The maximum number of timestamp lookups per search. A binary search over all times since 1970 needs 41."""
_ENOUGH = 0.8
"""The search stops at a timestamp that fills this fraction of the limit."""
_AIM = 0.9


class Times(Protocol):
    """Looks up Kafka offsets by timestamp."""

    def offsets_at(self, indexes: Sequence[int], time_ms: int) -> Ints:
        """Returns, for each partition, the first offset whose record has at least this timestamp, or -1.

        `indexes` refer to the arrays of the search. `time_ms` is never negative.
        """


@dataclass(frozen=True, kw_only=True)
class Point:
    """A split point in a slice: the records older than `time_ms` end at the offsets `ends`, one per partition."""

    time_ms: int
    ends: Ints


@dataclass(frozen=True, kw_only=True)
class Backlog:
    """Describes where a search ended within a slice, so that the search for the next part needs fewer lookups.

    Attributes:
        slice_ends: The end offsets of the slice.
        time_ms: All records older than this have been taken.
        is_tie: Whether some records with exactly that timestamp were taken too.
        width_ms: The time between the end of the previous part and `time_ms`, or None if unknown.
        later: The known split points at later times, in ascending order.
    """

    slice_ends: Ints
    time_ms: int
    is_tie: bool
    width_ms: int | None
    later: tuple[Point, ...]


class TimeSearch:
    """Approximates the latest time before which at most `limit` of the offsets from `begins` to `ends` lie.

    There must be more than `limit` in all. The search narrows two points: the records before `low` fit in the limit,
    and those before `high` do not. They start at time -1, which no record precedes, and now + 1, which every running
    timestamp precedes.
    """

    def __init__(self, begins: Ints, ends: Ints, *, limit: int, now_ms: int, times: Times) -> None:
        self._begins = begins
        self._slice_ends = ends
        self._limit = limit
        self._now_ms = now_ms
        self._times = times
        self._low = Point(time_ms=-1, ends=begins)
        self._high = Point(time_ms=now_ms + 1, ends=self._slice_ends)
        self._halved = True
        self._later: list[Point] = []
        self._guesses_ms: list[int] = []
        self._resumed_ms: int | None = None
        self.requests = 0

    def resume(self, backlog: Backlog, taken: int) -> None:
        """Continues from where the previous part of the same slice ended, and guesses a similar time span."""
        if backlog.time_ms > self._now_ms or not np.array_equal(backlog.slice_ends, self._slice_ends):
            return
        self._resumed_ms = backlog.time_ms
        self._low = Point(time_ms=backlog.time_ms, ends=self._begins)
        for point in backlog.later:
            if point.time_ms <= self._now_ms:
                self._narrow(Point(time_ms=point.time_ms, ends=np.maximum(point.ends, self._begins)))
        self._later = list(backlog.later)
        if backlog.is_tie:
            self._guesses_ms.append(backlog.time_ms + 1)
        if backlog.width_ms:
            self._guesses_ms.append(backlog.time_ms + int(backlog.width_ms * _AIM * self._limit / taken))

    def run(self, ranks: Ints) -> Ints:
        """Returns the end offset of each partition. Equal timestamps are taken by `ranks`, and then by index."""
        while self._count(self._low) < _ENOUGH * self._limit and not self._is_exact():
            self._probe(self._next_ms())
        return self._with_ties(ranks) if self._is_exact() else self._low.ends

    def backlog(self) -> Backlog:
        """Returns the hints for the next part. Call this after `run`."""
        time_ms = self._low.time_ms
        later = sorted((point for point in self._later if point.time_ms > time_ms), key=lambda point: point.time_ms)
        return Backlog(
            slice_ends=self._slice_ends,
            time_ms=time_ms,
            is_tie=self._is_exact(),
            width_ms=None if self._resumed_ms is None else time_ms - self._resumed_ms,
            later=tuple(later[:MAX_REQUESTS]),
        )

    def _count(self, point: Point) -> int:
        return int((point.ends - self._begins).sum())

    def _is_exact(self) -> bool:
        return self._high.time_ms - self._low.time_ms == 1

    def _next_ms(self) -> int:
        """Chooses the next time to look up: an estimate, or the midpoint every other time and when lookups run low."""
        low_ms, high_ms = self._low.time_ms, self._high.time_ms
        middle_ms = (low_ms + high_ms) // 2
        if MAX_REQUESTS - self.requests <= (high_ms - low_ms - 1).bit_length():
            return middle_ms
        while self._guesses_ms:
            guess_ms = self._guesses_ms.pop(0)
            if low_ms < guess_ms < high_ms:
                return guess_ms
        if low_ms == -1 or (self._resumed_ms is None and high_ms == self._now_ms + 1):
            return self._by_age()
        self._halved = not self._halved
        return middle_ms if self._halved else self._by_density()

    def _by_age(self) -> int:
        """Bisects the logarithm of the age, because the backlog could be a second or a year old."""
        beyond_ms = self._now_ms + 2
        return self._inside(beyond_ms - isqrt((beyond_ms - self._low.time_ms) * (beyond_ms - self._high.time_ms)))

    def _by_density(self) -> int:
        """Interpolates, assuming that the records between `low` and `high` are evenly spread in time."""
        low, high = self._count(self._low), self._count(self._high)
        gap_ms = self._high.time_ms - self._low.time_ms
        return self._inside(self._low.time_ms + int(gap_ms * (_AIM * self._limit - low) / (high - low)))

    def _inside(self, time_ms: int) -> int:
        return min(max(time_ms, self._low.time_ms + 1), self._high.time_ms - 1)

    def _probe(self, time_ms: int) -> None:
        low, high = self._low.ends, self._high.ends
        open_ = np.flatnonzero(low < high)
        answers = self._times.offsets_at(open_.tolist(), time_ms)
        self.requests += 1
        ends = low.copy()
        ends[open_] = np.clip(np.where(answers < 0, high[open_], answers), low[open_], high[open_])
        point = Point(time_ms=time_ms, ends=ends)
        self._later.append(point)
        self._narrow(point)

    def _narrow(self, point: Point) -> None:
        if self._count(point) <= self._limit:
            self._low = max(self._low, point, key=lambda known: known.time_ms)
        else:
            self._high = min(self._high, point, key=lambda known: known.time_ms)

    def _with_ties(self, ranks: Ints) -> Ints:
        """Returns the offsets at `low`, plus as many records with exactly that time as fit, in tie-breaking order."""
        order = ranks.argsort(kind="stable")
        tied = (self._high.ends - self._low.ends)[order]
        room = self._limit - self._count(self._low) - (np.cumsum(tied) - tied)
        ends = self._low.ends.copy()
        ends[order] += np.clip(room, 0, tied)
        return ends

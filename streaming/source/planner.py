"""Decides where the next batch ends: at the end of a slice or, in a backlog, at a timestamp.

See "The cut" in docs/internals/protocol.md.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from math import isqrt
from typing import Protocol

import numpy as np

from totalorder.jobs.reading.chunk import Ints
from totalorder.streaming.checkpoint.offset_log import BatchEnd, SampleColumns
from totalorder.streaming.source.slice_queue import PendingSlices

MAX_REQUESTS = 45
"""The maximum number of timestamp lookups per batch. A binary search over all times since 1970 needs 41."""
_ENOUGH = 0.8
"""The search stops at a timestamp that fills this fraction of the batch limit."""
_AIM = 0.9


class Times(Protocol):
    """Looks up Kafka offsets by timestamp."""

    def offsets_at(self, indexes: Sequence[int], time_ms: int) -> Ints:
        """Returns, for each partition, the first offset whose record has at least this timestamp, or -1.

        `indexes` refer to `PendingSlices.sources`. `time_ms` is never negative.
        """


@dataclass(frozen=True, kw_only=True)
class PlannedBatch:
    """The result of planning a batch.

    Attributes:
        end: The end of the batch, or its start if nothing is pending.
        waiting: The number of pending offsets.
        taken: The number of those offsets that the batch includes.
        requests: The number of timestamp lookups that planning needed.
        backlog: Hints for the next batch, if this one ends within a slice.
    """

    end: BatchEnd
    waiting: int = 0
    taken: int = 0
    requests: int = 0
    backlog: "Backlog | None" = None


@dataclass(frozen=True, kw_only=True)
class Point:
    """A split point in a slice: the records older than `time_ms` end at the offsets `ends`, one per partition."""

    time_ms: int
    ends: Ints


@dataclass(frozen=True, kw_only=True)
class Backlog:
    """Describes how a batch ended within a slice, so that the next batch needs fewer lookups.

    Attributes:
        slice_ends: The end offsets of the slice.
        time_ms: All records older than this have been taken.
        is_tie: Whether some records with exactly that timestamp were taken too.
        width_ms: The time between the end of the previous batch and `time_ms`, or None if unknown.
        later: The known split points at later times, in ascending order.
    """

    slice_ends: Ints
    time_ms: int
    is_tie: bool
    width_ms: int | None
    later: tuple[Point, ...]


def plan(
    begin: BatchEnd,
    waiting: PendingSlices,
    *,
    limit: int,
    times: Times,
    now_ms: int,
    tie_order: Sequence[int] = (),
    last: PlannedBatch | None = None,
) -> PlannedBatch:
    """Plans the batch after `begin`. It has at least one offset if any is pending.

    The batch takes as many whole slices of `waiting` as fit in `limit` offsets. If the first slice alone is too large
    and is a backlog, a few lookups in `times` find a split time, and the batch takes the older records of each
    partition. Any other slice is taken whole, because live subscribers may have delivered it.

    Records are compared by running timestamp: the largest timestamp so far in their partition, capped at `now_ms`.
    Equal running timestamps are taken by topic, then partition, then offset. The topics in `tie_order` come first, and
    the others follow by number.

    A slice is therefore consumed in running timestamp order: no event in a later batch is older than one in this batch.

    Passing the previous result as `last` usually reduces the search to one lookup. Errors from `times` propagate.
    """
    assert limit > 0, f"the limit must be positive, got {limit}"
    assert now_ms >= 0, f"the time must not be negative, got {now_ms}"
    total = int(waiting.counts.sum())
    if not total:
        return PlannedBatch(end=begin)
    bounds = list(accumulate(waiting.sizes.tolist(), initial=0))
    whole = int(np.searchsorted(np.cumsum(np.add.reduceat(waiting.counts, bounds[:-1])), limit, side="right"))
    if whole or not waiting.is_backlog:
        whole = max(whole, 1)
        end = end_at(begin, waiting, waiting.ends_after(whole), _first_samples(waiting, whole - 1))
        return PlannedBatch(end=end, waiting=total, taken=int(waiting.counts[: bounds[whole]].sum()))
    search = _Search(waiting, limit=limit, now_ms=now_ms, times=times)
    if last is not None and last.backlog is not None and last.end == begin:
        search.resume(last.backlog, last.taken)
    ends = search.run(tie_order)
    return PlannedBatch(
        end=end_at(begin, waiting, ends, SampleColumns()),
        waiting=total,
        taken=int((ends - waiting.begins).sum()),
        requests=search.requests,
        backlog=search.backlog(),
    )


def end_at(begin: BatchEnd, waiting: PendingSlices, ends: Ints, looks: SampleColumns) -> BatchEnd:
    """Builds the end of the batch after `begin` from a flat array of end offsets."""
    flat = tuple(ends.tolist())
    bounds = pairwise(accumulate(waiting.topics.values(), initial=0))
    by_topic = {number: flat[first:last] for number, (first, last) in zip(waiting.topics, bounds, strict=True)}
    times = waiting.times[: len(looks) + 1] or (begin.times or (0,))[-1:]
    return BatchEnd(cut=begin.cut + 1, ends=by_topic, looks=looks, times=times, topic_order=waiting.topic_order)


def _first_samples(waiting: PendingSlices, count: int) -> SampleColumns:
    """Returns the first `count` samples."""
    sizes = waiting.sizes[:count]
    advances = int(sizes.sum())
    return SampleColumns(sizes=sizes, places=waiting.indexes[:advances], counts=waiting.counts[:advances])


class _Search:
    """Approximates the latest time before which the first slice has at most `limit` offsets.

    The search narrows two points: the records before `low` fit in the batch, and those before `high` do not. They start
    at time -1, which no record precedes, and now + 1, which every running timestamp precedes.
    """

    def __init__(self, waiting: PendingSlices, *, limit: int, now_ms: int, times: Times) -> None:
        self._waiting = waiting
        self._slice_ends = waiting.ends_after(1)
        self._limit = limit
        self._now_ms = now_ms
        self._times = times
        self._low = Point(time_ms=-1, ends=waiting.begins)
        self._high = Point(time_ms=now_ms + 1, ends=self._slice_ends)
        self._halved = True
        self._later: list[Point] = []
        self._guesses_ms: list[int] = []
        self._resumed_ms: int | None = None
        self.requests = 0

    def resume(self, backlog: Backlog, taken: int) -> None:
        """Continues from where the previous batch ended in the same slice, and guesses a similar time span."""
        if backlog.time_ms > self._now_ms or not np.array_equal(backlog.slice_ends, self._slice_ends):
            return
        self._resumed_ms = backlog.time_ms
        self._low = Point(time_ms=backlog.time_ms, ends=self._waiting.begins)
        for point in backlog.later:
            if point.time_ms <= self._now_ms:
                self._narrow(Point(time_ms=point.time_ms, ends=np.maximum(point.ends, self._waiting.begins)))
        self._later = list(backlog.later)
        if backlog.is_tie:
            self._guesses_ms.append(backlog.time_ms + 1)
        if backlog.width_ms:
            self._guesses_ms.append(backlog.time_ms + int(backlog.width_ms * _AIM * self._limit / taken))

    def run(self, tie_order: Sequence[int]) -> Ints:
        """Runs the search and returns the end offset of each partition."""
        while self._count(self._low) < _ENOUGH * self._limit and not self._is_exact():
            self._probe(self._next_ms())
        return self._with_ties(tie_order) if self._is_exact() else self._low.ends

    def backlog(self) -> Backlog:
        """Returns the hints for the next batch. Call this after `run`."""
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
        return int((point.ends - self._waiting.begins).sum())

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

    def _with_ties(self, tie_order: Sequence[int]) -> Ints:
        """Returns the offsets at `low`, plus as many records with exactly that time as fit, in tie-breaking order."""
        rank = {number: i - len(tie_order) for i, number in enumerate(tie_order)}
        order = sorted(
            range(len(self._low.ends)), key=lambda index: (rank.get(self._waiting.sources[index][0], 0), index)
        )
        tied = (self._high.ends - self._low.ends)[order]
        room = self._limit - self._count(self._low) - (np.cumsum(tied) - tied)
        ends = self._low.ends.copy()
        ends[order] += np.clip(room, 0, tied)
        return ends

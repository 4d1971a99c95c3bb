"""Decides where the next batch ends: at the end of a slice or, in a backlog, at a timestamp.

See "The cut" in docs/internals/protocol.md.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

import numpy as np

from totalorder.jobs.reading.chunk import Ints
from totalorder.streaming.checkpoint.offset_log import BatchEnd, SampleColumns
from totalorder.streaming.source.by_time.splitter import Records, Splitter
from totalorder.streaming.source.slice_queue import PendingSlices


@dataclass(frozen=True, kw_only=True)
class PlannedBatch:
    """The result of planning a batch.

    Attributes:
        end: The end of the batch, or its start if nothing is pending.
        waiting: The number of pending offsets.
        taken: The number of those offsets that the batch includes.
        requests: The number of times that its searches tried, each with at most one lookup.
        splitter: The state for the next batch, if this one ends within a slice.
    """

    end: BatchEnd
    waiting: int = 0
    taken: int = 0
    requests: int = 0
    splitter: Splitter | None = None


def plan(
    begin: BatchEnd,
    waiting: PendingSlices,
    *,
    limit: int,
    times: Records,
    now_ms: int,
    tie_order: Sequence[int] = (),
    last: PlannedBatch | None = None,
) -> PlannedBatch:
    """Plans the batch after `begin`. It has at least one offset if any is pending.

    The batch takes as many whole slices of `waiting` as fit in `limit` offsets. If the first slice alone is too large
    and is a backlog, a `Splitter` finds a split time, and the batch takes the older records of each partition. Any
    other slice is taken whole, because live subscribers may have delivered it.

    Equal running timestamps (see `by_time.search`) are taken by topic, then partition, then offset. The topics in
    `tie_order` come first, and the others follow by number.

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
    is_begun = last is not None and last.splitter is not None
    if waiting.is_backlog and (is_begun or not whole):  # A rest that fits may still have to end at misdated records.
        splitter = _splitter(waiting, now_ms, tie_order, last)
        part = splitter.next_part(times, limit=limit, now_ms=now_ms)
        if (part.ends < waiting.ends_after(1)).any():
            end, taken = end_at(begin, waiting, part.ends, SampleColumns()), int((part.ends - waiting.begins).sum())
            return PlannedBatch(end=end, waiting=total, taken=taken, requests=part.requests, splitter=splitter)

    whole = max(whole, 1)
    end = end_at(begin, waiting, waiting.ends_after(whole), _first_samples(waiting, whole - 1))
    return PlannedBatch(end=end, waiting=total, taken=int(waiting.counts[: bounds[whole]].sum()))


def _splitter(waiting: PendingSlices, now_ms: int, tie_order: Sequence[int], last: PlannedBatch | None) -> Splitter:
    """Returns the previous batch's splitter if the first slice is its rest, and otherwise a new one."""
    begins, ends = waiting.begins, waiting.ends_after(1)
    if last is not None and last.splitter is not None and last.splitter.continues(begins, ends):
        return last.splitter

    rank = {number: i - len(tie_order) for i, number in enumerate(tie_order)}
    return Splitter(begins, ends, ranks=np.array([rank.get(number, 0) for number, _ in waiting.sources]), now_ms=now_ms)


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

"""Computes the total order, π, of a batch (see docs/internals/protocol.md)."""

import numpy as np
import numpy.typing as npt

from totalorder.sequencer.wire.arrays import differences

Ints = npt.NDArray[np.int64]
_NONE = np.iinfo(np.int64).min
"""A value that matches no rank and no partition."""


class SliceFalls(ValueError):
    """The record in this row is in an earlier slice than a record with a lower offset in the same partition."""

    def __init__(self, row: int) -> None:
        super().__init__(row)
        self.row = row


def pi_order(
    *, slice_: Ints, rank: Ints, precedence: Ints, partition: Ints, offset: Ints, timestamp_ms: Ints, time_ms: int
) -> Ints:
    """Returns a batch's row numbers in total order: sorted by (slice, τ, precedence, rank, partition, offset).

    τ is the running maximum of the record timestamps in the row's partition, across all slices of the batch. It is
    capped at the batch time, so a producer whose clock is years ahead cannot move its partition after all others.
    `precedence` and `rank` belong to the row's Kafka topic, and `rank` is unique to it. The result does not depend on
    the order of the rows.

    The order always preserves offset order within a partition. Raises SliceFalls if the slices contradict that.
    """
    topic = (rank, precedence) if _varies(precedence) else (rank,)
    in_partition = np.lexsort((offset, partition, *topic))
    new_rank = differences(rank[in_partition], _NONE) != 0
    starts = np.flatnonzero(new_rank | (differences(partition[in_partition], _NONE) != 0))
    tau = np.minimum(timestamp_ms[in_partition], time_ms)
    _let_none_fall(tau, starts)
    # The sort is stable, so ties stay ordered by topic, partition and offset.
    by_tau = np.argsort(tau, kind="stable")
    if not _varies(slice_):
        return in_partition[by_tau]
    slices = slice_[in_partition]
    falls = _falls(slices, starts)
    if len(falls):
        raise SliceFalls(int(in_partition[falls[0]]))
    return in_partition[by_tau[np.argsort(slices[by_tau], kind="stable")]]


def _varies(column: Ints) -> bool:
    return bool((column != column[:1]).any())


def _falls(column: Ints, starts: Ints) -> Ints:
    """Returns the indexes at which the value decreases within a partition. `starts` are the partitions' first rows."""
    falls = np.empty(len(column), dtype=np.bool_)
    np.less(column[1:], column[:-1], out=falls[1:])
    falls[starts] = False
    return np.flatnonzero(falls)


def _let_none_fall(tau: Ints, starts: Ints) -> None:
    """Replaces each value with the running maximum of its partition. Most partitions are already sorted."""
    bounds = np.append(starts, len(tau))
    for number in set(np.searchsorted(starts, _falls(tau, starts), side="right").tolist()):
        one = tau[bounds[number - 1] : bounds[number]]
        np.maximum.accumulate(one, out=one)

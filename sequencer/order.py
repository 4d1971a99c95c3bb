"""Computes the total order, π, of a batch (see docs/internals/protocol.md)."""

from collections.abc import Sequence

import numpy as np

from totalorder.sequencer.wire.arrays import Ints, decreases, differences, running_max
from totalorder.sequencer.wire.stamps import KafkaTopic

_NONE = np.iinfo(np.int64).min
"""A value that matches no rank and no partition."""


class SliceFalls(ValueError):
    """The record in this row is in an earlier slice than a record with a lower offset in the same partition."""

    def __init__(self, row: int) -> None:
        super().__init__(row)
        self.row = row


def pi_order(
    *,
    slice_: Ints,
    rank: Ints,
    precedence: Ints,
    partition: Ints,
    offset: Ints,
    timestamp_ms: Ints,
    time_ms: int | None = None,
) -> Ints:
    """Returns a batch's row numbers in total order: sorted by (slice, τ, precedence, rank, partition, offset).

    τ is the running maximum of the record timestamps in the row's partition and slice. `precedence` and `rank` belong
    to the row's Kafka topic, and `rank` is unique to it. The result does not depend on the order of the rows.

    `time_ms` selects the rule of version 1 cuts: τ runs across all slices of the batch, and is capped at that time.

    The order always preserves offset order within a partition. Raises SliceFalls if the slices contradict that.
    """
    topic = (rank, precedence) if _varies(precedence) else (rank,)
    in_partition = np.lexsort((offset, partition, *topic))
    new_rank = differences(rank[in_partition], _NONE) != 0
    starts = np.flatnonzero(new_rank | (differences(partition[in_partition], _NONE) != 0))
    slices, tau = slice_[in_partition], timestamp_ms[in_partition]
    has_slices = _varies(slice_)
    if has_slices and len(falls := decreases(slices, starts)):
        raise SliceFalls(int(in_partition[falls[0]]))
    if time_ms is not None:
        tau = np.minimum(tau, time_ms)
    elif has_slices:
        starts = np.union1d(starts, np.flatnonzero(differences(slices, _NONE)))
    running_max(tau, starts)
    # The sorts are stable, so ties stay ordered by topic, partition and offset.
    by_tau = np.argsort(tau, kind="stable")
    return in_partition[by_tau[np.argsort(slices[by_tau], kind="stable")] if has_slices else by_tau]


def ranks_by_name(topics: Sequence[KafkaTopic]) -> Ints:
    """Returns each topic's rank in byte order of name and id, which anyone can compute without the job's state."""
    rank_of = {topic: rank for rank, topic in enumerate(sorted(set(topics)))}
    return np.array([rank_of[topic] for topic in topics], dtype=np.int64)


def _varies(column: Ints) -> bool:
    return bool((column != column[:1]).any())

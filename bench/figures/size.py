"""Computes timestamp size as in the paper's figures 7 and 8, and the size when only changed entries are written."""

from dataclasses import dataclass

import numpy as np

from totalorder.bench.workload import Groups, Ints, Workload, co_subscriptions, sequencing_groups


@dataclass(frozen=True, kw_only=True)
class TimestampSize:
    """Sizes in entries: the mean and standard deviation of |SG_T| over all topics, and an event's mean delta."""

    mean: float
    std: float
    delta_entries: float


def timestamp_sizes(workload: Workload, subscribers: int, size: int, events: int) -> dict[int, TimestampSize]:
    """Returns the sizes for m = 2 (the paper's definition of sequencing groups) and m = 1 (totalorder's default).

    Deltas are averaged over the second half of the events, excluding the first event of each topic.
    """
    together = co_subscriptions(workload.subscriptions(subscribers, size), workload.topics)
    return {m: _size(sequencing_groups(together, m), workload.events(events)) for m in (2, 1)}


def _size(groups: Groups, events: Ints) -> TimestampSize:
    sizes = groups.sum(axis=1)
    late = delta_entries(groups, events)[len(events) // 2 :]
    return TimestampSize(mean=float(sizes.mean()), std=float(sizes.std()), delta_entries=float(late[late >= 0].mean()))


def delta_entries(groups: Groups, events: Ints) -> Ints:
    """Counts, for each event, the topics in its group that advanced since its topic's previous event (-1 if none)."""
    others = [np.flatnonzero(row) for row in groups]
    last = np.full(len(groups), -1)
    found = np.full(len(events), -1)
    for g, topic in enumerate(events.tolist()):
        if last[topic] >= 0:
            found[g] = np.count_nonzero(last[others[topic]] > last[topic])
        last[topic] = g
    return found

"""Derives sequencing groups from co-subscription counts (paper §3.3, supplement fig. 1; docs/internals/protocol.md).

Topic X is in the sequencing group of topic T if at least `min_subscriptions` live subscriptions include both. When X
joins or leaves the group, T's next event must carry an entry for X, even if X has not advanced. The joining entry sets
the baseline. The closing entry preserves the order for subscribers that still buffer events from before the change.

With `min_subscriptions` = 2, a subscription that replaces T with X also needs opening entries: X's next event carries
an entry for every topic that shares any subscription with X. Without them, the only subscriber to both topics could
deliver X's event before an earlier event of T.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from totalorder.sequencer.wire.arrays import Ints

Counts = Mapping[int, Mapping[int, int]]
_NOBODY: frozenset[int] = frozenset()


@dataclass(frozen=True, kw_only=True)
class GroupChange:
    """The effect of one subscription change on the sequencing groups.

    Attributes:
        counts: The new rows of the affected topics. An empty row removes the topic.
        owed: The entries that each topic's next event must carry.
        shrunk: The topics whose group lost a member. Their next event is a keyframe.
        opened: The topics added to the subscription, if `min_subscriptions` is 2.
    """

    counts: Counts
    owed: Mapping[int, frozenset[int]]
    shrunk: frozenset[int]
    opened: frozenset[int]


def change(
    counts: Mapping[int, dict[int, int]],
    *,
    former: frozenset[int],
    topics: frozenset[int],
    min_subscriptions: int,
) -> GroupChange:
    """Replaces one subscription's topics, `former`, with `topics`.

    Updates the rows in place, because copying a popular topic's row for each subscription would dominate the cost.
    """
    rows: dict[int, dict[int, int]] = {}
    owed: dict[int, frozenset[int]] = {}
    shrunk, opened = set(), set()
    added, dropped = topics - former, former - topics
    for topic in former | topics:
        if topic not in former:
            more, less = topics, _NOBODY
        elif topic not in topics:
            more, less = _NOBODY, former
        else:
            more, less = added, dropped
        row = counts.get(topic, {})
        joined = _raise(row, topic, more, min_subscriptions)
        left = _lower(row, topic, less, min_subscriptions)
        if more or less:
            rows[topic] = row
        if joined or left:
            owed[topic] = frozenset((*joined, *left))
        if left:
            shrunk.add(topic)
        if min_subscriptions > 1 and topic in added:
            opened.add(topic)
    return GroupChange(counts=rows, owed=owed, shrunk=frozenset(shrunk), opened=frozenset(opened))


def _raise(row: dict[int, int], topic: int, peers: Iterable[int], min_subscriptions: int) -> list[int]:
    """Increments the topic's count with each other peer, and returns the peers that join its group."""
    joined = []
    counted = row.get
    for peer in peers:
        if peer != topic:
            row[peer] = count = counted(peer, 0) + 1
            if count == min_subscriptions:
                joined.append(peer)
    return joined


def _lower(row: dict[int, int], topic: int, peers: Iterable[int], min_subscriptions: int) -> list[int]:
    """Decrements the topic's count with each other peer, and returns the peers that leave its group."""
    left = []
    for peer in peers:
        if peer == topic:
            continue
        row[peer] = count = row[peer] - 1
        if count == min_subscriptions - 1:
            left.append(peer)
        if count == 0:
            del row[peer]
    return left


def members(row: Mapping[int, int], min_subscriptions: int) -> Ints:
    """Returns the other members of a topic's sequencing group, sorted by id, given the topic's row of counts."""
    return np.array(sorted(peer for peer, count in row.items() if count >= min_subscriptions), dtype=np.int64)

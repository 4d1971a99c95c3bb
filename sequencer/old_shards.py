"""Merges the states that releases up to 0.12 stored for a domain with several shards.

A shard stamped the stamps partitions whose number modulo the number of shards was its own. Its state has the digests of
those partitions, and the pending entries and co-subscription counts of their topics. The rest is equal in all shards.
"""

from collections.abc import Sequence
from dataclasses import fields, replace

import numpy as np

from totalorder.sequencer.state import Cold, Hot, Shard, State

_OWN = ("digests", "owed", "rekey", "opening")
"""The fields of the hot state that differ between shards."""


def merge(shards: Sequence[Shard]) -> State:
    """Returns the state that the shards make up. Raises ValueError if one is missing or they do not belong together."""
    first = shards[0].state
    for number, shard in enumerate(shards):
        if (shard.number, shard.shards) != (number, len(shards)):
            raise ValueError(f"shard {number} of {len(shards)} has the state of shard {shard.number} of {shard.shards}")
        _check_common(shard.state, first)
        _check_own(shard)

    hots = [shard.state.hot for shard in shards]
    hot = replace(
        first.hot,
        digests=dict(sorted(item for each in hots for item in each.digests.items())),
        owed={topic: peers for each in hots for topic, peers in each.owed.items()},
        rekey=frozenset(topic for each in hots for topic in each.rekey),
        opening=frozenset(topic for each in hots for topic in each.opening),
    )
    counts = {topic: row for shard in shards for topic, row in shard.state.cold.counts.items()}
    return State(hot=hot, cold=replace(first.cold, counts=counts))


def _check_common(state: State, first: State) -> None:
    for field in fields(Hot):
        if field.name not in _OWN and not _are_equal(getattr(state.hot, field.name), getattr(first.hot, field.name)):
            raise ValueError(f"shards disagree on {field.name}")
    for field in fields(Cold):
        if field.name != "counts" and getattr(state.cold, field.name) != getattr(first.cold, field.name):
            raise ValueError(f"shards disagree on {field.name}")


def _check_own(shard: Shard) -> None:
    """Checks that a shard has nothing of another one's. The merged state's own validation covers unknown topics."""
    hot, cold = shard.state.hot, shard.state.cold
    if any(partition % shard.shards != shard.number for partition in hot.digests):
        raise ValueError("a stamps partition has its digest in the wrong shard")

    pending = (topic for topic in (*hot.owed, *hot.rekey, *hot.opening) if topic < len(cold.topics))
    if any(cold.partition_of[topic] % shard.shards != shard.number for topic in pending):
        raise ValueError("a topic has pending entries in the wrong shard")


def _are_equal(one: object, other: object) -> bool:
    if isinstance(one, tuple) and isinstance(other, tuple):
        return len(one) == len(other) and all(map(_are_equal, one, other))
    if isinstance(one, np.ndarray) and isinstance(other, np.ndarray):
        return np.array_equal(one, other)
    return one == other

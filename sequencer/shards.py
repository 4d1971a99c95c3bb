"""Merges and redistributes a domain's state across shards and stamps partitions."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from totalorder.sequencer.groups import Counts
from totalorder.sequencer.state import EngineConfig, State, Subscription


def with_counts(state: State) -> State:
    """Returns the state with its shard's co-subscription counts recomputed from the subscriptions."""
    cold, config = state.cold, state.cold.config
    counts = {
        topic: row
        for topic, row in counts_of(cold.subscriptions.values()).items()
        if cold.partition_of[topic] % config.shards == config.shard
    }
    return replace(state, cold=replace(cold, counts=counts))


def split(state: State, partitions: int) -> State:
    """Splits the stamps partitions of a single-shard state into a multiple of their number.

    Each new partition continues the digest chain of the partition that held its topics.
    """
    config = state.cold.config
    assert config.shards == 1, "shards must be merged before a split"
    assert not partitions % config.stamps_partitions, "a split must multiply the number of partitions"
    if partitions == config.stamps_partitions:
        return state
    digests = {part: state.hot.digests[part % config.stamps_partitions] for part in range(partitions)}
    cold = replace(state.cold, config=replace(config, stamps_partitions=partitions))
    return State(hot=replace(state.hot, digests=digests), cold=cold)


def of_shards(states: Sequence[State], config: EngineConfig) -> tuple[State, ...]:
    """Redistributes the states of all existing shards over the shards of `config`."""
    first = states[0]
    digests = {part: digest for state in states for part, digest in state.hot.digests.items()}
    owed = {topic: peers for state in states for topic, peers in state.hot.owed.items()}
    rekey = {topic for state in states for topic in state.hot.rekey}
    opening = {topic for state in states for topic in state.hot.opening}
    counts = {topic: row for state in states for topic, row in state.cold.counts.items()}
    shard_of = [partition % config.shards for partition in first.cold.partition_of]

    def share(shard: int) -> State:
        own = replace(config, shard=shard)
        hot = replace(
            first.hot,
            digests={part: digests[part] for part in own.own_partitions()},
            owed={topic: peers for topic, peers in owed.items() if shard_of[topic] == shard},
            rekey=frozenset(topic for topic in rekey if shard_of[topic] == shard),
            opening=frozenset(topic for topic in opening if shard_of[topic] == shard),
        )
        mine = {topic: row for topic, row in counts.items() if shard_of[topic] == shard}
        return State(hot=hot, cold=replace(first.cold, config=own, counts=mine))

    return tuple(map(share, range(config.shards)))


def counts_of(subscriptions: Iterable[Subscription]) -> Counts:
    """Counts the subscriptions that include each pair of topics (see groups.py). Ended subscriptions have no topics."""
    rows: dict[int, dict[int, int]] = {}
    for one in subscriptions:
        if len(one.topics) < 2:
            continue
        for topic in one.topics:
            row = rows.setdefault(topic, {})
            for peer in one.topics:
                row[peer] = row.get(peer, 0) + 1
    for topic, row in rows.items():
        del row[topic]
    return rows

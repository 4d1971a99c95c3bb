"""Decides from the metadata which broker serves each partition. Does no I/O."""

from typing import NamedTuple

from kafka.errors import for_code

from totalorder.kafka.connection.protocol import Address, Cluster
from totalorder.kafka.errors import ABSENT_CODES, is_outage
from totalorder.kafka.fetching.buffers import Buffers, Flow


class Route(NamedTuple):
    """Where a partition is fetched, and under which topic id and leader epoch."""

    address: Address
    topic_id: str
    leader_epoch: int
    is_follower: bool


def expected_id(buffers: Buffers, flow: Flow, cluster: Cluster) -> str | None:
    """Returns the id of the partition's topic, or None if the metadata has no such topic."""
    topic = cluster.topics.get(flow.at.topic)
    if topic is None:
        return None
    expected = flow.partition.topic_id or buffers.ids.setdefault(flow.at.topic, topic.topic_id)
    return expected if expected == topic.topic_id else None


def route_of(buffers: Buffers, flow: Flow, cluster: Cluster, now: float) -> Route | None:
    """Returns None if no broker is known to serve the partition."""
    name, number = flow.at
    if (topic_id := expected_id(buffers, flow, cluster)) is None or number >= len(cluster.topics[name].leaders):
        return None
    leader, epoch = cluster.topics[name].leaders[number], cluster.topics[name].epoch(number)
    follows = now < flow.replica_until and flow.replica in cluster.brokers and not needs_check(flow, epoch)
    address = cluster.brokers.get(flow.replica if follows else leader)
    return None if address is None else Route(address, topic_id, epoch, follows and flow.replica != leader)


def needs_check(flow: Flow, leader_epoch: int) -> bool:
    """Returns whether this leader may lack records that were fetched from an earlier one (KIP-320)."""
    return flow.epoch >= 0 and leader_epoch > flow.checked_epoch


def is_transient(code: int) -> bool:
    """Returns whether new metadata may resolve an error. For a missing topic, it tells whether that was deleted."""
    return code in _UNCERTAIN or is_outage(for_code(code)())


_UNCERTAIN = (*ABSENT_CODES, -1, 9, 100, 103)
"""The last four are UNKNOWN_SERVER_ERROR, REPLICA_NOT_AVAILABLE, UNKNOWN_TOPIC_ID and INCONSISTENT_TOPIC_ID."""

"""Fetches topic ids for a worker after it has read a batch. The connection lasts as long as the worker's process."""

from collections.abc import Mapping

from totalorder.jobs.reading.ranges import ReadPlan
from totalorder.kafka.connection.metadata import MetadataClient

_Key = tuple[str, frozenset[tuple[str, str]]]
_kept: dict[_Key, MetadataClient] = {}


def present_ids(plan: ReadPlan) -> Mapping[str, str | None]:
    """Returns the current ids of the plan's topics, with None for a deleted topic. Can raise BrokerUnavailable.

    If any leader of a topic's partitions reports an id that differs from the planned one, that id is returned.
    """
    wanted = {part.topic: part.topic_id for part in plan.ranges}
    reported = _client(plan).reported_ids(wanted)
    return {name: next(iter(reported[name] - {topic_id}), topic_id) for name, topic_id in wanted.items()}


def _client(plan: ReadPlan) -> MetadataClient:
    """Returns the cached client. A plan with different connection settings replaces it and closes the old one."""
    key = (plan.bootstrap_servers, frozenset(plan.kafka.items()))
    if key not in _kept:
        while _kept:
            _kept.popitem()[1].close()
        _kept[key] = MetadataClient(plan.bootstrap_servers, plan.kafka, timeout_s=plan.silence_s)
    return _kept[key]

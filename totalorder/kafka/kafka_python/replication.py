"""The replication rules for topics whose records must survive the loss of a broker. It does no I/O."""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from totalorder.kafka.kafka_python.topic_creation import NewTopic

MAX_REPLICAS = 3
IN_SYNC, UNCLEAN = "min.insync.replicas", "unclean.leader.election.enable"


def min_in_sync(replicas: int) -> int:
    """Two copies survive the loss of a broker, but requiring all replicas would stop writes during every restart."""
    return 2 if replicas >= MAX_REPLICAS else 1


def durable(topic: NewTopic, brokers: int, replicas: int | None = None) -> NewTopic:
    """Returns the topic with the replication for a cluster of this size. Its own configs and `replicas` override it."""
    replicas = replicas or min(MAX_REPLICAS, brokers)
    rules = {UNCLEAN: "false"} | ({IN_SYNC: str(min_in_sync(replicas))} if replicas > 0 else {})
    # As for a domain's topics, a broker's policy first costs the segment configs, and then the election rule.
    optional = (*topic.optional[:1], () if UNCLEAN in topic.configs else (UNCLEAN,), *topic.optional[1:])
    return replace(topic, replicas=replicas, configs={**rules, **topic.configs}, optional=optional)


def weaknesses(configs: Mapping[str, str], replicas: int, brokers: int) -> Iterator[str]:
    """Yields the changes without which a topic can lose records that a cluster of this size could keep."""
    if replicas < (wanted := min(MAX_REPLICAS, brokers)):
        yield f"Reassign its partitions to {wanted} replicas"
    if int(configs.get(IN_SYNC) or 1) < min_in_sync(replicas):
        yield f"Set {IN_SYNC}={min_in_sync(replicas)}"
    if configs.get(UNCLEAN) == "true" and replicas > 1:
        yield f"Set {UNCLEAN}=false"

"""Creates topics on a benchmark's broker, and measures their logs."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from kafka import TopicPartition
from kafka.admin import OffsetSpec

from totalorder.bench.harness.lifecycle import wait_until
from totalorder.errors import BrokerUnavailable
from totalorder.kafka.kafka_python import clients

TOPICS = ("a", "b", "c", "d")
"""The usual event topics."""
_CREATE_MS = 600_000
"""An idle broker needs about ten seconds to create a thousand partitions."""


def create_topics(servers: str, topics: Sequence[str], partitions: int = 1, **configs: str) -> None:
    """Creates topics with `partitions` each, and waits for them. The names in `configs` use underscores for dots."""
    given = {name.replace("_", "."): value for name, value in configs.items()}
    with clients.kafka_errors(servers), clients.admin(servers) as admin:
        admin.create_topics({name: {"num_partitions": partitions, "configs": given} for name in topics})
        admin.wait_for_topics(topics, timeout_ms=_CREATE_MS)

        def are_open() -> bool:  # The metadata names a leader long before that broker has created its log.
            with suppress(BrokerUnavailable), clients.kafka_errors(servers):
                return records_in(admin, topics, partitions) >= 0
            return False

        wait_until(are_open, "Opening the partitions", _CREATE_MS / 1_000)


def records_in(admin: Any, topics: Sequence[str], partitions: int = 1) -> int:
    """Returns the sum of the end offsets. It includes one marker per transaction, which is negligible."""
    ends = {TopicPartition(topic, at): OffsetSpec.LATEST for topic in topics for at in range(partitions)}
    return sum(end.offset for end in admin.list_partition_offsets(ends).values())


def log_bytes(admin: Any, *names: str) -> int:
    """Returns the bytes that the brokers store for all partitions of these topics."""
    return sum(
        partition["partition_size"]
        for broker in admin.describe_log_dirs(list(names))
        for directory in broker["log_dirs"]
        for topic in directory["topics"]
        if topic["name"] in names
        for partition in topic["partitions"]
    )

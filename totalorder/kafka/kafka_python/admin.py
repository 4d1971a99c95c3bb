"""Requests about topic configs and offsets, in plain types.

The functions take an admin client and raise kafka-python's errors, so call them within `clients.kafka_errors`.
"""

import time
from collections.abc import Collection, Iterable, Mapping

from kafka import KafkaAdminClient, TopicPartition
from kafka.admin import ConfigResource, ConfigResourceType
from kafka.errors import UnknownError

type Admin = KafkaAdminClient
EARLIEST, LATEST = -2, -1
"""Kafka's special timestamps for the start and the end of a log."""
_LOOKUP_S, _RETRY_S = 3.0, 0.1


def topic_configs(admin: Admin, topics: Collection[str], keys: list[str] | None = None) -> dict[str, dict[str, str]]:
    """Returns each topic's configs, limited to `keys` if given.

    They are empty if the topic does not exist or ACLs hide them, because kafka-python reports neither.
    """
    resources = [ConfigResource(ConfigResourceType.TOPIC, name, keys) for name in topics]
    found = admin.describe_configs(resources, config_filter="all")["topic"] if topics else {}
    return {name: {key: entry["value"] for key, entry in found.get(name, {}).items()} for name in topics}


def set_topic_configs(
    admin: Admin, topics: Iterable[str], configs: Mapping[str, str], *, check: bool = False
) -> dict[str, str]:
    """Changes configs, and returns the reason for each topic that is refused. With `check`, nothing changes."""
    resources = [ConfigResource(ConfigResourceType.TOPIC, name, dict(configs)) for name in topics]
    results = admin.alter_configs(resources, validate_only=check)["topic"]
    return {name: str(result) for name, result in results.items() if result != "OK"}


def offsets[P: tuple[str, int]](
    admin: Admin, partitions: Collection[P], time_ms: int, *, committed: bool = False
) -> dict[P, int]:
    """Returns each partition's first offset with at least this timestamp, or -1 if it has none.

    With `committed`, LATEST is the last stable offset, which an open transaction holds back.
    """
    asked = {TopicPartition(*at): time_ms for at in partitions}
    isolation, deadline = "read_committed" if committed else "read_uncommitted", time.monotonic() + _LOOKUP_S
    while True:
        try:
            found = admin.list_partition_offsets(asked, isolation) if asked else {}
            return {at: found[at].offset for at in partitions}
        except UnknownError:  # Tiered storage may be busy. To look up many partitions by time, use MetadataClient.
            if time.monotonic() >= deadline:
                raise
        time.sleep(_RETRY_S)


def trim[P: tuple[str, int]](admin: Admin, before: Mapping[P, int]) -> None:
    """Deletes the records before an offset from each partition."""
    admin.delete_records({TopicPartition(*at): offset for at, offset in before.items()})

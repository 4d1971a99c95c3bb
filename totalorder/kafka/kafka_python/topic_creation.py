"""Creates topics, and adapts their configs to a broker's policy. All of totalorder creates its topics here.

The functions take an admin client and raise kafka-python's errors, so call them within `clients.kafka_errors`.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from kafka import KafkaAdminClient
from kafka.errors import (
    ClusterAuthorizationFailedError,
    InvalidConfigurationError,
    InvalidReplicationFactorError,
    PolicyViolationError,
    TopicAlreadyExistsError,
    TopicAuthorizationFailedError,
)

from totalorder.errors import Error
from totalorder.kafka.errors import raise_for_code

TIMESTAMP_TYPE, APPEND_TIME = "message.timestamp.type", "LogAppendTime"
"""With this config, the broker's clock decides which records a topic accepts and when they expire, not a writer's."""
SEGMENT_BYTES = 64 << 20
"""Kafka frees and compacts only whole segments, so small ones help. Confluent Cloud requires at least 50 MiB."""
FORBIDDEN = (TopicAuthorizationFailedError.errno, ClusterAuthorizationFailedError.errno)
BAD_CONFIG = (PolicyViolationError.errno, InvalidConfigurationError.errno)
BAD_REPLICAS = InvalidReplicationFactorError.errno


@dataclass(frozen=True, kw_only=True)
class NewTopic:
    """A topic that has to be created.

    Attributes:
        replicas: The replication factor, or -1 for the broker's default.
        optional: Groups of configs, in the order in which they are given up if the broker refuses the topic.
    """

    name: str
    partitions: int
    configs: Mapping[str, str] = field(default_factory=dict)
    replicas: int = -1
    optional: tuple[tuple[str, ...], ...] = ()

    @property
    def command(self) -> str:
        """The command that creates the topic, without the options that connect it to a cluster."""
        words = ["kafka-topics.sh --create --topic", self.name, "--partitions", str(self.partitions)]
        words += ["--replication-factor", str(self.replicas)] if self.replicas > 0 else []
        return " ".join([*words, *(f"--config {key}={value}" for key, value in self.configs.items())])


class Creation(NamedTuple):
    """The broker's response to a request that validates or creates a topic. `topic` lacks the `omitted` configs."""

    topic: NewTopic
    code: int
    message: str
    omitted: tuple[str, ...] = ()

    @property
    def is_forbidden(self) -> bool:
        """Whether this user lacks the permission to create the topic."""
        return self.code in FORBIDDEN

    @property
    def is_refused(self) -> bool:
        """Whether the topic neither exists nor can be created."""
        return self.code in (*FORBIDDEN, *BAD_CONFIG, BAD_REPLICAS)


def validate(admin: KafkaAdminClient, topics: Sequence[NewTopic]) -> list[Creation]:
    """Asks the broker whether it would create the topics. It changes nothing.

    If a policy refuses a topic, the result is the first simpler topic that it accepts, or else the last refusal.
    """
    return [_with_fallbacks(admin, found) for found in _request(admin, topics, validate_only=True)]


def try_create(admin: KafkaAdminClient, topics: Sequence[NewTopic]) -> list[Creation]:
    """Creates the topics and waits for their leaders, unless `validate` finds one that is refused."""
    planned = validate(admin, topics)
    if not planned or any(found.is_refused for found in planned):
        return planned
    created = _request(admin, [found.topic for found in planned], validate_only=False)
    if not any(found.is_refused for found in created):
        admin.wait_for_topics([topic.name for topic in topics])
    return [found._replace(omitted=plan.omitted) for plan, found in zip(planned, created, strict=True)]


def create(admin: KafkaAdminClient, topics: Iterable[NewTopic]) -> list[Creation]:
    """Like `try_create`, but raises Error if a topic is refused. A topic that already exists is not an error."""
    creations = try_create(admin, list(topics))
    raise_if_refused(creations)
    return creations


def raise_if_refused(creations: Iterable[Creation], kind: type[Error] = Error, grant: str = "Grant it") -> None:
    """Raises an error of this kind for the first refused topic. `grant` starts the remedy for a missing permission."""
    if refused := [found for found in creations if found.is_refused]:
        commands = " and ".join(f"`{found.topic.command}`" for found in refused)
        name, reason = refused[0].topic.name, refused[0].message.rstrip(".")
        if refused[0].is_forbidden:
            raise kind(f"Missing permission: Create on topic {name}", remedy=f"{grant}, or run {commands}")
        raise kind(
            f"The broker refuses to create {name}: {reason}", remedy=f"Adapt {commands} to the cluster, and run that"
        )


def _with_fallbacks(admin: KafkaAdminClient, found: Creation) -> Creation:
    wanted = found.topic
    for keys in wanted.optional:
        configs = {key: value for key, value in found.topic.configs.items() if key not in keys}
        if found.code in BAD_CONFIG and configs != found.topic.configs:
            (found,) = _request(admin, [replace(wanted, configs=configs)], validate_only=True)
    return found._replace(omitted=tuple(sorted(wanted.configs.keys() - found.topic.configs.keys())))


def _request(admin: KafkaAdminClient, topics: Sequence[NewTopic], *, validate_only: bool) -> list[Creation]:
    if not topics:
        return []
    wanted = {
        new.name: {"num_partitions": new.partitions, "replication_factor": new.replicas, "configs": {**new.configs}}
        for new in topics
    }
    response = admin.create_topics(wanted, validate_only=validate_only, raise_errors=False)
    results = {result["name"]: (result["error_code"], result["error_message"] or "") for result in response["topics"]}
    creations = [Creation(topic, *results[topic.name]) for topic in topics]
    for found in creations:
        if not found.is_refused and found.code != TopicAlreadyExistsError.errno:
            raise_for_code(found.code, f"creating topic {found.topic.name}: {found.message}")
    return creations

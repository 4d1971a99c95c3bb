"""Creates and checks the two topics that a domain has only if it has services. The job creates neither of them."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from kafka import KafkaAdminClient
from kafka.admin import ConfigResource, ConfigResourceType
from kafka.errors import TopicAuthorizationFailedError

from totalorder.errors import BrokerUnavailable, SequencerUnavailable, SettingsError
from totalorder.kafka.errors import ABSENT_CODES, raise_for_code
from totalorder.kafka.kafka_python import clients, replication
from totalorder.kafka.kafka_python.topic_creation import APPEND_TIME, TIMESTAMP_TYPE, NewTopic, try_create
from totalorder.sequencer.wire.names import DomainTopics

_POLICY, _SIZE = "cleanup.policy", "max.message.bytes"
_LIKE_STAMPS = {"retention.ms": str(14 * 86_400_000), _SIZE: str(8 << 20)}
"""The configs that are copied from the stamps topic, with the job's defaults for a user who may not read them."""

_Partitions = Sequence[Mapping[str, Any]]


def create_service_topics(domain: str, bootstrap_servers: str, kafka: Mapping[str, Any] | None) -> None:
    """Creates `<domain>.services` and `<domain>.history`, unless they exist. Several processes may call it at once.

    They are retained and replicated like the stamps, so that a replica that can replay the events also finds their
    ticks and verdicts. If both exist, Describe on them is enough. Configs that ACLs hide are not checked.

    Raises:
        BrokerUnavailable: The brokers did not respond. The call can be repeated.
        SequencerUnavailable: The job has not created the domain's own topics yet. Nothing was created.
        SettingsError: A permission is missing, the broker refuses a topic, or an existing one is unsuitable.
    """
    names = DomainTopics(domain=domain)
    wanted = [names.services, names.history]

    with clients.kafka_errors(bootstrap_servers), clients.admin(bootstrap_servers, kafka or {}) as admin:
        found = _describe(admin, wanted)
        _check(admin, names, found)

        if missing := [name for name in wanted if name not in found]:
            _create(admin, names, missing)
            # Another process may have created one first, or a producer may have caused its automatic creation.
            found = _describe(admin, wanted)
            _check(admin, names, found)

    if unlisted := [name for name in wanted if name not in found]:
        raise BrokerUnavailable(f"Topic {unlisted[0]} was created, but {bootstrap_servers} does not list it yet")


def _describe(admin: KafkaAdminClient, topics: Sequence[str]) -> dict[str, _Partitions]:
    """Returns the partitions of the topics that exist."""
    found = {}
    for topic in admin.describe_topics(list(topics)):
        name, code = topic["name"], topic["error_code"]
        if code == TopicAuthorizationFailedError.errno:
            raise SettingsError(
                f"Missing permission: Describe on topic {name}", remedy=f"Grant it: `{_acl('Describe', name)}`"
            )
        if code not in ABSENT_CODES:
            raise_for_code(code, f"describing topic {name}")
            found[name] = topic["partitions"]
    return found


def _configs(admin: KafkaAdminClient, topic: str) -> dict[str, str]:
    """Returns a topic's configs. There are none if this user may not describe them."""
    found = admin.describe_configs([ConfigResource(ConfigResourceType.TOPIC, topic)], config_filter="all")
    return {key: entry["value"] for key, entry in found["topic"][topic].items()}


def _check(admin: KafkaAdminClient, names: DomainTopics, found: Mapping[str, _Partitions]) -> None:
    for name, partitions in found.items():
        for problem, remedy in _problems(names, name, len(partitions), _configs(admin, name)):
            raise SettingsError(
                f"Unsuitable topic for services: {name} has {problem}",
                remedy=f"If it holds an application's own records, move them to another topic. {remedy}",
            )


def _problems(names: DomainTopics, name: str, partitions: int, configs: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yields each unsuitable property of an existing topic, with its remedy."""
    if partitions != 1:
        remedy = f"Delete it, so that it is created again: `kafka-topics.sh --delete --topic {name}`"
        yield f"{partitions} partitions instead of one", remedy

    required = {_POLICY: "delete"} | ({TIMESTAMP_TYPE: APPEND_TIME} if name == names.services else {})
    for key, value in required.items():
        if configs.get(key, value) != value:
            yield f"{key}={configs[key]}", f"Run `kafka-configs.sh --alter --topic {name} --add-config {key}={value}`"


def _create(admin: KafkaAdminClient, names: DomainTopics, missing: Sequence[str]) -> None:
    partitions = _describe(admin, [names.stamps]).get(names.stamps)
    if not partitions:
        raise SequencerUnavailable(
            f"Domain {names.domain} does not exist yet: there is no topic {names.stamps}",
            remedy="Start its sequencer job, or check the domain's name and the bootstrap servers",
        )

    replicas = min(len(partition["replica_nodes"]) for partition in partitions)
    stamps = _configs(admin, names.stamps)
    configs = {_POLICY: "delete", TIMESTAMP_TYPE: APPEND_TIME, "retention.bytes": "-1"}
    configs |= {key: stamps.get(key, default) for key, default in _LIKE_STAMPS.items()}
    topics = [NewTopic(name=name, partitions=1, configs=configs, optional=((_SIZE,),)) for name in missing]
    creations = try_create(admin, [replication.durable(topic, replicas, replicas) for topic in topics])

    refused = [creation for creation in creations if creation.is_refused]
    if not refused:
        return
    first = refused[0]
    commands = " and ".join(f"`{creation.topic.command}`" for creation in refused)
    if first.is_forbidden:
        acl = _acl("Create", *(creation.topic.name for creation in refused))
        raise SettingsError(
            f"Missing permission: Create on topic {first.topic.name}",
            remedy=f"Grant it with `{acl}`, or run {commands}",
        )
    raise SettingsError(
        f"The broker refuses to create {first.topic.name}: {first.message.rstrip('.')}",
        remedy=f"Adapt {commands} to the cluster, and run that",
    )


def _acl(operation: str, *topics: str) -> str:
    resources = " ".join(f"--topic {topic}" for topic in topics)
    return f"kafka-acls.sh --add --allow-principal User:NAME --operation {operation} {resources}"

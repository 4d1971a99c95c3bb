"""Creates and checks the two topics that a domain has only if it has services. The job creates neither of them."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from kafka import KafkaAdminClient
from kafka.errors import TopicAuthorizationFailedError

from totalorder.errors import BrokerUnavailable, SequencerUnavailable, SettingsError
from totalorder.kafka.errors import ABSENT_CODES, raise_for_code
from totalorder.kafka.kafka_python import clients, replication, topic_creation
from totalorder.kafka.kafka_python.admin import topic_configs
from totalorder.kafka.kafka_python.topic_creation import APPEND_TIME, TIMESTAMP_TYPE, NewTopic, try_create
from totalorder.sequencer.wire.names import DomainTopics

_POLICY, _SIZE = "cleanup.policy", "max.message.bytes"
_REQUIRED = {_POLICY: "delete", TIMESTAMP_TYPE: APPEND_TIME}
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


def layout_problem(partitions: int, configs: Mapping[str, str]) -> str | None:
    """Returns how a topic differs from those that `create_service_topics` makes. A config that is not listed passes."""
    return next((problem for problem, _ in _problems("", partitions, configs, _REQUIRED)), None)


def admission_problem(admin: KafkaAdminClient, name: str) -> str | None:
    """Returns why a job with this client's permissions must not admit `<domain>.services`, which exists.

    Any worker may create the topic, so a problem with it must not stop the job. Call it within `clients.kafka_errors`.
    """
    (topic,) = admin.describe_topics([name])
    allowed = topic.get("authorized_operations")
    if allowed and not {"READ", "DESCRIBE_CONFIGS"}.issubset(allowed):
        return "the job lacks Read or DescribeConfigs on it. `totalorder check --acls` prints the ACLs"
    if topic["error_code"]:  # It is being created or deleted.
        return None
    problem = layout_problem(len(topic["partitions"]), _configs(admin, name))
    return problem and f"its name is reserved for the domain's services, but it has {problem}"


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
    return topic_configs(admin, [topic])[topic]


def _check(admin: KafkaAdminClient, names: DomainTopics, found: Mapping[str, _Partitions]) -> None:
    for name, partitions in found.items():
        # The history works with any timestamp type. But on its own, one with another type is an application's topic.
        is_known = name == names.history and names.services in found
        required = {_POLICY: _REQUIRED[_POLICY]} if is_known else _REQUIRED
        for problem, remedy in _problems(name, len(partitions), _configs(admin, name), required):
            raise SettingsError(
                f"Unsuitable topic for services: {name} has {problem}",
                remedy=f"If it holds an application's own records, move them to another topic. {remedy}",
            )


def _problems(
    name: str, partitions: int, configs: Mapping[str, str], required: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    """Yields each unsuitable property of an existing topic, with its remedy."""
    if partitions != 1:
        remedy = f"Delete it, so that it is created again: `kafka-topics.sh --delete --topic {name}`"
        yield f"{partitions} partitions instead of one", remedy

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
    configs = _REQUIRED | {"retention.bytes": "-1"}
    configs |= {key: stamps.get(key, default) for key, default in _LIKE_STAMPS.items()}
    topics = [NewTopic(name=name, partitions=1, configs=configs, optional=((_SIZE,),)) for name in missing]
    creations = try_create(admin, [replication.durable(topic, replicas, replicas) for topic in topics])

    acl = _acl("Create", *(creation.topic.name for creation in creations if creation.is_refused))
    topic_creation.raise_if_refused(creations, SettingsError, f"Grant it with `{acl}`")


def _acl(operation: str, *topics: str) -> str:
    resources = " ".join(f"--topic {topic}" for topic in topics)
    return f"kafka-acls.sh --add --allow-principal User:NAME --operation {operation} {resources}"

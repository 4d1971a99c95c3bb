"""A thin Kafka admin adapter: describes topics for the preflight checks and creates the domain's own topics."""

import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import structlog

from totalorder.common.text import few
from totalorder.common.wait_notice import when_long
from totalorder.config import Settings
from totalorder.errors import BrokerUnavailable
from totalorder.jobs.topics import own_topics, permissions
from totalorder.jobs.topics.facts import TopicFacts, refuse
from totalorder.jobs.topics.permissions import MissingPermission
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.connection.protocol import Address
from totalorder.kafka.errors import is_unknown_topic, raise_for_code
from totalorder.kafka.kafka_python import admin as requests, clients as kafka_clients, topic_creation
from totalorder.kafka.kafka_python.topic_creation import BAD_CONFIG, BAD_REPLICAS, FORBIDDEN, Creation, NewTopic
from totalorder.kafka.service_topics import admission_problem

_UNKNOWN_TOPIC = 3
_ATTEMPTS = 5
_POLICY = "cleanup.policy"
_NAMED = 10
_REMEDIES = {
    **dict.fromkeys(BAD_CONFIG, "Change the value with --topic-config NAME=VALUE or --replication-factor"),
    BAD_REPLICAS: "Start the missing brokers, or set --replication-factor",
}
_SEE_CHECK = "`totalorder check` prints all topics and ACLs to create"


def creation_problems(creations: Iterable[Creation]) -> list[str]:
    """Returns why topics cannot be created, with remedies. Topics that are refused for one reason share a problem."""
    problems, refused = [], dict[str, list[str]]()
    for found in creations:
        name, reason = found.topic.name, found.message.rstrip(".")
        if found.is_forbidden:
            problems.append(f"Missing permission: Create on topic {name}. Grant it, or run `{found.topic.command}`")
        elif found.code in _REMEDIES:
            refused.setdefault(f"{reason}. {_REMEDIES[found.code]}", []).append(name)
    return problems + [f"The broker refuses to create {', '.join(names)}: {text}" for text, names in refused.items()]


class TopicAdmin:
    """An admin connection that converts Kafka errors to totalorder errors."""

    def __init__(self, settings: Settings, *, reads_configs: bool = True) -> None:
        """Connects to Kafka. Raises BrokerUnavailable if no broker responds within `broker_timeout_s`.

        Without `reads_configs`, `facts` omits the topics' configs and does not need the DescribeConfigs permission.
        """
        self._settings, self._reads_configs = settings, reads_configs
        self._left_out: set[str] = set()
        self.reserved: dict[str, str] = {}
        """Why the last call of `selected_ids` left out `<domain>.services` or an application's `<domain>.history`."""
        self._timeout_ms = int(settings.broker_timeout_s * 1000)
        with when_long(lambda: _log_waiting(settings)):
            self._admin = kafka_clients.admin(
                settings.bootstrap_servers,
                settings.kafka,
                connect_timeout_s=settings.broker_timeout_s,
                request_timeout_ms=self._timeout_ms,
            )

    def close(self) -> None:
        """Closes the connection."""
        self._admin.close()

    def names(self) -> list[str]:
        """Returns the names of all topics."""
        return list(self._call(self._admin.list_topics))

    def selected_ids(self) -> dict[str, str]:
        """Kafka's ids of the event topics that the settings select and that exist."""
        present = self.names()
        settings, services = self._settings, self._settings.own_topics.services
        selected = {name for name in present if settings.selects(name)} - {services}
        if settings.topic_pattern:
            selected -= self._of_domains(present, selected)

        problems = self._reserved_problems(present)
        for name, problem in problems.items() - self.reserved.items():
            structlog.get_logger().warning("topics left out", topics=[name], reason=problem)
        self.reserved = problems
        if services in present and services not in problems:
            selected.add(services)
        return self.ids(selected)

    def _reserved_problems(self, present: Collection[str]) -> dict[str, str]:
        """Returns why the job does not admit a topic that has the name of one of the two topics of services."""
        names, problems = self._settings.own_topics, {}
        if names.services in present and (problem := self._call(admission_problem, self._admin, names.services)):
            problems[names.services] = problem
        if names.history in present and names.services not in present and self._settings.matches(names.history):
            problems[names.history] = (
                "its name is reserved for the domain's services. The job reads it only if the checkpoint has it already"
            )
        return problems

    def _of_domains(self, present: Collection[str], selected: set[str]) -> set[str]:
        """Returns the selected topics that belong to some domain, and logs each of them once."""
        candidates = {
            names: matched
            for names in {self._settings.own_topics, *own_topics.possible_domains(present)}
            if (matched := selected & {*names.own(), own_topics.membership_topic(names), names.services, names.history})
        }
        telling = {
            name
            for names in candidates
            for name in (names.control, names.grants, own_topics.membership_topic(names), names.services, names.history)
        }
        described = self._described(telling.intersection(present))
        partitions = {name: len(topic["partitions"]) for name, topic in described.items()}
        configs, found = self._configs(list(described)), set[str]()
        for names, matched in candidates.items():
            if names == self._settings.own_topics or own_topics.is_domain(names, partitions, configs):
                of_services = own_topics.service_topics(names, partitions, configs)
                internal = matched & (names.own() | of_services)
                if own_topics.is_member(names, partitions, configs):
                    internal |= matched & {own_topics.membership_topic(names)}
                found |= internal
                if new := sorted(internal - self._left_out):
                    reason = f"they are internal topics of the domain {names.domain}"
                    structlog.get_logger().warning("topics left out", topics=new, reason=reason)
        self._left_out = found
        return found

    def ids(self, names: Iterable[str]) -> dict[str, str]:
        """Kafka's ids of those topics that exist."""
        return _ids(self._described(names))

    def deleted(self, topic_ids: Mapping[str, str]) -> set[str]:
        """Returns the names of the topics whose given ids no broker knows, after retrying briefly."""
        with self._metadata_client() as client:
            return client.deleted(topic_ids)

    def _metadata_client(self) -> contextlib.closing[MetadataClient]:
        given = self._settings
        return contextlib.closing(
            MetadataClient(given.bootstrap_servers, given.kafka, timeout_s=given.broker_timeout_s)
        )

    def policies(self, names: Iterable[str]) -> dict[str, str]:
        """Cleanup policies of topics that exist."""
        found = self._configs(sorted(names), [_POLICY])
        return {name: configs[_POLICY] for name, configs in found.items() if configs}

    def replicas(self, name: str, partition: int) -> tuple[int, int]:
        """Returns how many replicas of a partition are in sync, and how many it has. Both are 0 if it is deleted."""
        partitions = self._described([name]).get(name, {}).get("partitions", ())
        found = [each for each in partitions if each["partition_index"] == partition]
        return (len(found[0]["isr_nodes"]), len(found[0]["replica_nodes"])) if found else (0, 0)

    def facts(self, names: Iterable[str]) -> dict[str, TopicFacts]:
        """Describes those of the topics that exist.

        Raises MissingPermission if ACLs hide one, and BrokerUnavailable if they change during every attempt.
        """
        names = list(names)
        for _ in range(_ATTEMPTS):
            described = self._described(names)
            facts = self._facts_of(described)
            if facts is not None and _ids(self._described(names)) == _ids(described):
                return facts
        raise BrokerUnavailable(
            "Cannot describe the topics: they keep being deleted and created, or the broker withholds their configs",
            remedy="Check the DescribeConfigs permission, or try again when the topics have stopped changing",
        )

    def _facts_of(self, described: Mapping[str, Mapping[str, Any]]) -> dict[str, TopicFacts] | None:
        """Returns None if one of the topics was deleted in the meantime."""
        configs = self._configs(list(described)) if self._reads_configs else {}
        # kafka-python reports no error for a topic's configs, so a refusal looks like a deleted topic.
        allowed = {name: _operations(described[name]) for name, found in configs.items() if not found}
        if hidden := [name for name, found in allowed.items() if found is not None and "DESCRIBE_CONFIGS" not in found]:
            raise _missing("DescribeConfigs", hidden)
        partitions = {
            name: sorted(part["partition_index"] for part in topic["partitions"]) for name, topic in described.items()
        }
        earliest, latest = self._offsets(partitions, requests.EARLIEST), self._offsets(partitions, requests.LATEST)
        if earliest is None or latest is None or not all(configs.values()):
            return None
        return {
            name: TopicFacts(
                topic_id=str(topic["topic_id"]),
                earliest=earliest[name],
                latest=latest[name],
                configs=configs.get(name, {}),
            )
            for name, topic in described.items()
        }

    def operations(self, names: Iterable[str]) -> dict[str, frozenset[str] | None]:
        """Returns what this user may do with each topic, such as "READ", or None if the broker does not report it.

        A topic that the user may not describe has no operations, whether or not it exists. Other missing topics are
        omitted.
        """
        return {
            topic["name"]: frozenset() if topic["error_code"] in FORBIDDEN else _operations(topic)
            for topic in self._metadata(names)
            if topic["error_code"] != _UNKNOWN_TOPIC
        }

    def brokers(self) -> dict[int, Address]:
        """Returns the address of each broker, by id."""
        found = self._call(self._admin.describe_cluster)["brokers"]
        return {broker["broker_id"]: Address(broker["host"], broker["port"]) for broker in found}

    def version(self, broker: int) -> str:
        """Returns the newest Kafka release whose protocol the broker speaks, as far as kafka-python knows releases."""
        return str(self._call(self._admin.get_broker_version_data, broker).broker_version_str)

    def warnings(self) -> list[str]:
        """Returns the weak points of the domain's existing own topics, each with its remedy."""
        names = self._settings.own_topics
        described = self._described(names.own())
        configs = {name: found for name, found in self._configs(list(described)).items() if found}
        replicas = {name: _replicas(topic) for name, topic in described.items()}
        weak = own_topics.weaknesses(names, configs, replicas, len(self.brokers()))
        return [*own_topics.risks(names, configs), *weak]

    def log_warnings(self) -> None:
        """Logs each of `warnings`."""
        for text in self.warnings():
            structlog.get_logger().warning("weak internal topic", problem=text)

    def create(self, topics: Iterable[NewTopic]) -> None:
        """Creates topics and waits until the broker knows them. A topic that already exists is not an error.

        Raises PreflightFailed, before it creates any of them, if the broker refuses one.
        """
        created = self._call(topic_creation.try_create, self._admin, self._replicated(list(topics)))
        refuse(creation_problems(created))
        for found in created:
            if found.omitted:
                reason = "the broker refused the topic with them, so its defaults apply"
                structlog.get_logger().warning(
                    "topic configs omitted", topic=found.topic.name, configs=list(found.omitted), reason=reason
                )
        if created:
            with self._metadata_client() as client:
                client.await_topics(found.topic.name for found in created)

    def validate(self, topics: Sequence[NewTopic]) -> list[Creation]:
        """Asks the broker whether it would create the topics, with their replicas. See `topic_creation.validate`."""
        return list(self._call(topic_creation.validate, self._admin, self._replicated(topics)))

    def _replicated(self, topics: Sequence[NewTopic]) -> list[NewTopic]:
        brokers = self._cluster_size() if topics else 0
        return [own_topics.replicated(self._settings, topic, brokers) for topic in topics]

    def _cluster_size(self) -> int:
        """Counts the brokers. One that is down may not be listed, so the replicas of the domain's topics count too."""
        own = self._settings.own_topics.own()
        topics = self._metadata(name for name in self.names() if name in own or self._settings.matches(name))
        return max([len(self.brokers()), *map(_replicas, topics)])

    def grow(self, name: str, partitions: int, *, check: bool) -> None:
        """Increases a topic's partition count to `partitions`. With `check`, the broker only validates the request."""
        self._call(lambda: self._admin.create_partitions({name: partitions}, validate_only=check))

    def trim(self, name: str, before: int, partition: int = 0) -> None:
        """Deletes the records before an offset from a partition."""
        self._call(requests.trim, self._admin, {(name, partition): before})

    def set_configs(self, names: Iterable[str], configs: Mapping[str, str], *, check: bool) -> dict[str, str]:
        """See `admin.set_topic_configs`."""
        return dict(self._call(requests.set_topic_configs, self._admin, names, configs, check=check))

    def _metadata(self, names: Iterable[str]) -> list[dict[str, Any]]:
        wanted = sorted(set(names))
        return list(self._call(self._admin.describe_topics, wanted)) if wanted else []

    def _described(self, names: Iterable[str]) -> dict[str, dict[str, Any]]:
        """Returns the metadata of the topics that exist. Raises MissingPermission if ACLs hide one."""
        topics = [topic for topic in self._metadata(names) if topic["error_code"] != _UNKNOWN_TOPIC]
        if hidden := sorted(topic["name"] for topic in topics if topic["error_code"] in FORBIDDEN):
            raise self._hidden(hidden)
        for topic in topics:
            self._call(raise_for_code, topic["error_code"], f"describing topic {topic['name']}")
        return {topic["name"]: topic for topic in topics}

    def _hidden(self, names: Sequence[str]) -> MissingPermission:
        """Returns the error for topics that ACLs hide.

        If that is a single own topic, such as one that a new release needs, the error has the commands that add it.
        """
        settings, error = self._settings, _missing("Describe", names)
        new = [topic for topic in own_topics.own_topics(settings) if [topic.name] == list(names)]
        if not new or not self._reads_configs:
            return error
        (acl,) = permissions.lacking(permissions.acls(settings, ())["sequencer"], {names[0]: ()})
        create = own_topics.replicated(settings, new[0], len(self.brokers())).command
        remedy = f"Run `{acl.command('User:NAME')}`. If the topic does not exist, also run `{create}`"
        return MissingPermission(error.what, remedy=remedy)

    def _configs(self, names: list[str], keys: list[str] | None = None) -> dict[str, dict[str, str]]:
        """Returns the configuration of each topic, limited to `keys` if given."""
        return dict(self._call(requests.topic_configs, self._admin, names, keys))

    def _offsets(self, partitions: Mapping[str, list[int]], time_ms: int) -> dict[str, dict[int, int]] | None:
        """Returns None if a partition does not exist."""
        wanted = [(name, part) for name, parts in partitions.items() for part in parts]
        try:
            # The job never reads past an open transaction, so these offsets must be the last stable ones too.
            found = self._call(requests.offsets, self._admin, wanted, time_ms, committed=True)
        except BrokerUnavailable as error:
            if is_unknown_topic(error):
                return None
            raise
        return {name: {part: found[name, part] for part in parts} for name, parts in partitions.items()}

    def _call(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with kafka_clients.kafka_errors(self._settings.bootstrap_servers):
            return function(*args, **kwargs)


def _replicas(topic: Mapping[str, Any]) -> int:
    return min((len(part["replica_nodes"]) for part in topic["partitions"]), default=0)


def _operations(topic: Mapping[str, Any]) -> frozenset[str] | None:
    found = topic.get("authorized_operations")
    return frozenset(found) if found else None


def _missing(permission: str, topics: Sequence[str]) -> MissingPermission:
    return MissingPermission(
        f"Missing permission: {permission} on topic {few(topics, _NAMED)}", remedy=f"Grant it. {_SEE_CHECK}"
    )


def _ids(described: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    return {name: topic["topic_id"] for name, topic in described.items()}


def _log_waiting(settings: Settings) -> None:
    """Logs that the job is waiting for a broker, which may still be starting."""
    structlog.get_logger().warning(
        "no broker yet", bootstrap_servers=settings.bootstrap_servers, waiting_up_to_s=settings.broker_timeout_s
    )

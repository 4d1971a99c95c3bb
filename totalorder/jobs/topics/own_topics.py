"""Defines the domain's own topics, and checks existing ones for all that the protocol relies on. It does no I/O."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace

from totalorder.config import Settings
from totalorder.errors import SettingsError
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.kafka.kafka_python.replication import MAX_REPLICAS as MAX_REPLICAS, min_in_sync
from totalorder.kafka.kafka_python.topic_creation import (
    APPEND_TIME,
    SEGMENT_BYTES,
    TIMESTAMP_TYPE,
    NewTopic as NewTopic,
)
from totalorder.kafka.service_topics import layout_problem
from totalorder.sequencer.wire.limits import MAX_CONTROL_BYTES
from totalorder.sequencer.wire.names import DomainTopics

RECORD_BYTES = 8 << 20
"""The default `max.message.bytes`, which is the most that Confluent Cloud allows."""
MIN_RECORD_BYTES = MAX_CONTROL_BYTES
"""The lowest usable `max.message.bytes`. Stamps, receipts and snapshots are split into smaller records than this.

Their size does not follow the topic's limit, because a replayed batch must be split as before even if it has changed.
"""
_FOREVER = 2**63 - 1
_POLICY, _LAG = "cleanup.policy", "min.compaction.lag.ms"
_SIZE, _IN_SYNC, _UNCLEAN = "max.message.bytes", "min.insync.replicas", "unclean.leader.election.enable"
_KEEPS_ALL = {_POLICY: "delete", "retention.ms": "-1"}
_OPTIONAL = (("segment.ms", "segment.bytes", "min.cleanable.dirty.ratio", "delete.retention.ms"), (_UNCLEAN,), (_SIZE,))
"""Defaults that the protocol does not rely on, in the order in which they are given up if a broker refuses a topic."""
_UNSUPPORTED_TYPES = {
    ("warpstream.topic.type", "lightning"): "acknowledges a record before it is readable, so sync() can miss it",
    ("diskless.enable", "true"): "supports neither transactions nor read_committed",
}
"""The configs that select a topic type of WarpStream and of Aiven, and why the protocol cannot rely on it."""


# --- definitions ------------------------------------------------------------------------------------------------------


def own_topics(settings: Settings) -> tuple[NewTopic, ...]:
    """Returns the partition counts and configs of the domain's own topics. `replicated` completes them."""
    names, retention = settings.own_topics, settings.topic_settings.stamps_retention_ms
    in_sync = settings.topic_settings.min_insync_replicas
    common = {_SIZE: str(RECORD_BYTES), _UNCLEAN: "false"} | ({_IN_SYNC: str(in_sync)} if in_sync else {})
    kept = {_POLICY: "delete", "retention.ms": "-1", "retention.bytes": "-1"}
    # Audits compare receipts and cuts with stamps, so they have the same retention and timestamp type.
    expiring = kept | {"retention.ms": str(retention), TIMESTAMP_TYPE: APPEND_TIME}
    positions = {
        _POLICY: "compact",
        # Otherwise Kafka 4 refuses the records of a subscriber whose clock is an hour ahead.
        TIMESTAMP_TYPE: APPEND_TIME,
        "segment.ms": "600000",
        "segment.bytes": str(SEGMENT_BYTES),
        "min.cleanable.dirty.ratio": "0.05",
        "delete.retention.ms": "86400000",
    }
    table = {
        # Requests are ordered by the broker's clock, because a subscriber's clock can be years off.
        names.control: (1, kept | {TIMESTAMP_TYPE: APPEND_TIME}),
        # The job deletes old snapshots itself.
        names.state: (1, kept | {"segment.bytes": str(SEGMENT_BYTES)}),
        names.stamps: (settings.stamps_partitions, expiring),
        names.receipts: (settings.stamps_partitions, expiring),
        names.cuts: (1, expiring),
        names.slices: (1, expiring),
        # A response must not be compacted away before the stamps of its batch have expired.
        names.grants: (1, {_POLICY: "compact", _LAG: str(retention if retention >= 0 else _FOREVER)}),
        names.positions: (settings.stamps_partitions, positions),
    }
    return tuple(
        NewTopic(
            name=name,
            partitions=partitions,
            configs=_overridden(settings, name, configs | common),
            optional=_optional(settings, name),
        )
        for name, (partitions, configs) in table.items()
    )


def _overrides(settings: Settings, name: str) -> dict[str, str]:
    """Returns the `topic_configs` that apply to a topic. One for the topic alone overrides one for all."""
    kinds = {own.rpartition(".")[2] for own in settings.own_topics.own()}
    given, prefix = settings.topic_configs, name.rpartition(".")[2] + "."
    for_all = {key: value for key, value in given.items() if key.partition(".")[0] not in kinds}
    return for_all | {key.removeprefix(prefix): value for key, value in given.items() if key.startswith(prefix)}


def _overridden(settings: Settings, name: str, configs: Mapping[str, str]) -> dict[str, str]:
    merged = {**configs, **_overrides(settings, name)}
    return {key: value.strip() for key, value in merged.items() if value.strip()}


def replicated(settings: Settings, topic: NewTopic, brokers: int) -> NewTopic:
    """Returns the topic with its replication factor and `min.insync.replicas` for a cluster of this size."""
    replicas = settings.topic_settings.replication_factor or min(MAX_REPLICAS, brokers)
    in_sync = {_IN_SYNC: str(min_in_sync(replicas))} if replicas > 0 else {}
    return replace(topic, replicas=replicas, configs=_overridden(settings, topic.name, {**in_sync, **topic.configs}))


def _optional(settings: Settings, name: str) -> tuple[tuple[str, ...], ...]:
    """Returns the defaults that a topic may give up. A config that the user has set always stays."""
    chosen = _overrides(settings, name)
    return tuple(tuple(key for key in keys if key not in chosen) for keys in _OPTIONAL)


# --- checks -----------------------------------------------------------------------------------------------------------


def own_problems(settings: Settings, topics: Mapping[str, TopicFacts]) -> Iterator[str]:
    """Yields the problems of the domain's own topics: those that exist, and those that the job would create.

    A new domain is also refused for its `risks`. A domain that is in use gets only warnings for them, because stopping
    it would do more harm.
    """
    names, planned = settings.own_topics, {topic.name: topic for topic in own_topics(settings)}
    configs = {name: topics[name].configs if name in topics else topic.configs for name, topic in planned.items()}
    for name, wanted in planned.items():
        count = len(topics[name].latest) if name in topics else wanted.partitions
        # Resharding does not split positions or receipts, where the subscriber id determines the partition.
        stays = name in (names.positions, names.receipts)
        if wanted.partitions % count if stays else count != wanted.partitions:
            yield f"Wrong partition count: {name} has {count} and must have {wanted.partitions}"
        policy = configs[name].get(_POLICY, "delete")
        right = "compact" if name in (names.grants, names.positions) else "delete"
        if policy != right:
            yield f"Wrong cleanup policy: {name} has cleanup.policy={policy} and must have {right}"
    for name in (names.control, names.state):
        for key in ("retention.ms", "retention.bytes"):
            if (value := configs[name].get(key, "-1")) != "-1":
                yield f"Retention must be unlimited: {name} has {key}={value}. Set it to -1"
    if not any(any(topics[name].latest.values()) for name in (names.control, names.stamps) if name in topics):
        yield from risks(names, configs)


def risks(names: DomainTopics, configs: Mapping[str, Mapping[str, str]]) -> Iterator[str]:
    """Yields the configs that can stop a subscriber or prevent a recovery later. A config that is not listed passes."""
    for name in sorted(names.own() & configs.keys()):
        yield from unsupported_type(name, configs[name])
        if (size := _number(configs[name], _SIZE)) is not None and size < MIN_RECORD_BYTES:
            yield f"Record size limit is too low: {name} has {_SIZE}={size}. Set it to at least {MIN_RECORD_BYTES}"
        by_broker = name not in (names.grants, names.state)
        if by_broker and (kind := configs[name].get(TIMESTAMP_TYPE, APPEND_TIME)) != APPEND_TIME:
            yield (
                f"Wrong timestamp type: {name} has {TIMESTAMP_TYPE}={kind}, so it depends on the clocks of its "
                f"writers. Set it to {APPEND_TIME}"
            )
    retention = _number(configs.get(names.stamps, {}), "retention.ms")
    for name, key, reason in (
        (names.grants, _LAG, "Responses are compacted too early"),
        (names.cuts, "retention.ms", "Cuts expire too early"),
    ):
        kept = _number(configs.get(name, {}), key)
        if retention is not None and kept is not None and kept < retention:
            least = -1 if retention == _FOREVER and key != _LAG else retention
            yield (f"{reason}: {name} has {key}={kept}, but {names.stamps} keeps its records longer. Set it to {least}")


def unsupported_type(name: str, configs: Mapping[str, str]) -> Iterator[str]:
    """Yields a problem if a topic, internal or not, has a vendor's type on which the guarantees do not hold."""
    for (key, value), reason in _UNSUPPORTED_TYPES.items():
        if configs.get(key) == value:
            yield f"Unsupported topic type: {name} has {key}={value}, which {reason}. Use a classic topic"


def _number(configs: Mapping[str, str], key: str) -> int | None:
    """Returns a numeric config, with -1 as the largest number. The broker reports a value that is not a number."""
    try:
        number = int(configs[key])
    except KeyError, ValueError, TypeError:
        return None
    return _FOREVER if number < 0 else number


def weaknesses(
    names: DomainTopics, configs: Mapping[str, Mapping[str, str]], replicas: Mapping[str, int], brokers: int
) -> Iterator[str]:
    """Yields the ways in which existing own topics can lose records that a cluster of this size could keep."""
    wanted, present = min(MAX_REPLICAS, brokers), sorted(names.own() & configs.keys())
    in_sync = {name: _number(configs[name], _IN_SYNC) or 1 for name in present}
    found = {
        f"Fewer than {wanted} replicas, so the loss of a broker can lose records. Reassign the partitions of": [
            name for name in present if replicas[name] < wanted
        ],
        f"A record is acknowledged with a single copy. Set {_IN_SYNC}=2 on": [
            name for name in present if in_sync[name] < min_in_sync(replicas[name])
        ],
        f"A replica that lacks acknowledged records can become leader. Set {_UNCLEAN}=false on": [
            name for name in present if configs[name].get(_UNCLEAN) == "true" and replicas[name] > 1
        ],
        "Records can be deleted before retention.ms has passed. Set retention.bytes=-1 on": [
            name
            for name in (names.stamps, names.cuts)
            if _number(configs.get(name, {}), "retention.bytes") not in (None, _FOREVER)
        ],
    }
    yield from (f"{text} {', '.join(topics)}" for text, topics in found.items() if topics)


# --- other domains ----------------------------------------------------------------------------------------------------


def possible_domains(topics: Collection[str]) -> Iterator[DomainTopics]:
    """Yields each domain whose control, stamps and grants topics all exist, going by their names alone."""
    present = set(topics)
    for name in sorted(name for name in present if name.endswith(".control")):
        try:
            names = DomainTopics(domain=name.removesuffix(".control"))
        except SettingsError:
            continue
        if {names.stamps, names.grants} <= present:
            yield names


def is_domain(names: DomainTopics, partitions: Mapping[str, int], configs: Mapping[str, Mapping[str, str]]) -> bool:
    """Returns whether the control and grants topics have the layout without which no sequencer starts.

    That is one partition each, a control topic that keeps every record, and a compacted grants topic. Configs that
    ACLs hide do not count against it, because reading another domain's stamps as events cannot be undone.
    """
    compacted = _has_layout(names.grants, {_POLICY: "compact"}, partitions, configs)
    return compacted and _has_layout(names.control, _KEEPS_ALL, partitions, configs)


def membership_topic(names: DomainTopics) -> str:
    """Returns the name of the topic that `totalorder sites join` adds to a domain. The job does not use it."""
    return f"{names.domain}.sites"


def is_member(names: DomainTopics, partitions: Mapping[str, int], configs: Mapping[str, Mapping[str, str]]) -> bool:
    """Returns whether the domain has a membership topic, with one partition that keeps every record."""
    return _has_layout(membership_topic(names), _KEEPS_ALL, partitions, configs)


def service_topics(
    names: DomainTopics, partitions: Mapping[str, int], configs: Mapping[str, Mapping[str, str]]
) -> set[str]:
    """Returns those of `<domain>.services` and `<domain>.history` that have the layout that services give them."""
    present = partitions.keys() & {names.services, names.history}
    return {name for name in present if layout_problem(partitions[name], configs.get(name, {})) is None}


def _has_layout(
    name: str, must: Mapping[str, str], partitions: Mapping[str, int], configs: Mapping[str, Mapping[str, str]]
) -> bool:
    found = configs.get(name, {})
    return partitions.get(name) == 1 and all(found.get(key, value) == value for key, value in must.items())

"""Resolves `starting_offsets` to the offset at which a new domain starts in each partition."""

from collections.abc import Iterator, Mapping
from contextlib import closing
from datetime import UTC, datetime

import structlog

from totalorder.common.text import few
from totalorder.config import Settings
from totalorder.jobs.topics.facts import TopicFacts, refuse
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.groups import GroupClient
from totalorder.kafka.kafka_python.probe import KafkaProbe
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.settings.starting_offsets import EARLIEST, LATEST, parse_starting_offsets
from totalorder.streaming.checkpoint.domain_record import EventTopic

Offsets = Mapping[tuple[str, int], int]
_NAMED = 10


def first_topics(settings: Settings, found: Mapping[str, TopicFacts]) -> tuple[EventTopic, ...]:
    """Returns the event topics of a new domain. Raises PreflightFailed if Kafka does not have the requested start."""
    services = settings.own_topics.services
    topics = {name: found[name] for name in sorted(found) if settings.selects(name) and name != services}
    start = parse_starting_offsets(settings.starting_offsets)

    offsets: Offsets
    if isinstance(start, int):
        offsets = dict.fromkeys(_partitions(topics), start)
    elif isinstance(start, datetime):
        offsets = _at_time(settings, topics, start)
    elif isinstance(start, frozenset):
        committed = _committed(settings, start)
        offsets = of_groups(topics, committed, _high_watermarks(settings, topics))
    else:
        refuse(list(_problems(topics, start)))
        offsets = start

    if services in found:  # The setting is for the application's events. Replicas need all records of this topic.
        topics[services] = found[services]
        offsets = {**offsets, (services, 0): EARLIEST}
    return tuple(_starting_at(name, topic, offsets) for name, topic in topics.items())


def _partitions(topics: Mapping[str, TopicFacts]) -> list[tuple[str, int]]:
    return [(name, partition) for name, topic in topics.items() for partition in sorted(topic.earliest)]


def _starting_at(name: str, topic: TopicFacts, offsets: Offsets) -> EventTopic:
    starts = {}
    for partition, earliest in topic.earliest.items():
        given = offsets[name, partition]
        if offset := {EARLIEST: earliest, LATEST: topic.latest[partition]}.get(given, given):
            starts[partition] = offset
    return EventTopic(name=name, topic_id=topic.topic_id, starts=starts)


def _problems(topics: Mapping[str, TopicFacts], offsets: Offsets) -> Iterator[str]:
    partitions = set(_partitions(topics))
    if missing := sorted(partitions - offsets.keys()):
        yield f"starting_offsets has no offset for {_names(missing)}. List every partition; -2 means its earliest"
    if unknown := sorted(offsets.keys() - partitions):
        yield f"starting_offsets has partitions that the domain does not read: {_names(unknown)}. Remove them"

    for name, partition in sorted(partitions & offsets.keys()):
        offset = offsets[name, partition]
        earliest, latest = topics[name].earliest[partition], topics[name].latest[partition]
        if offset >= 0 and not earliest <= offset <= latest:
            yield (
                f"Starting offset is out of range: {name}[{partition}] can start at {earliest} to {latest}, but not at "
                f"{offset}. Offsets differ between mirrored clusters. Correct it, or give a time"
            )


def _at_time(settings: Settings, topics: Mapping[str, TopicFacts], time: datetime) -> Offsets:
    """Returns each partition's first offset from `time` on, or its end if all its records are older."""
    if time > datetime.now(UTC):
        refuse([f'starting_offsets is in the future: {time.isoformat()}. Check its zone, or use "latest"'])

    partitions = _partitions(topics)
    time_ms = max(0, int(time.timestamp() * 1000))  # Negative times have other meanings in Kafka.
    client = MetadataClient(settings.bootstrap_servers, settings.kafka, timeout_s=settings.broker_timeout_s)
    with closing(client):
        found = client.offsets_at(partitions, time_ms).tolist() if partitions else []

    offsets = {}
    for (name, partition), offset in zip(partitions, found, strict=True):
        latest = topics[name].latest[partition]  # It was read first, so no record can fall between the two.
        offsets[name, partition] = latest if offset < 0 else min(offset, latest)

    trimmed = [(name, part) for name, part in partitions if 0 < topics[name].earliest[part] == offsets[name, part]]
    if trimmed:
        structlog.get_logger().warning(
            "events after the starting time may have expired",
            partitions=_names(trimmed),
            reason="Kafka has deleted records of these partitions, and has none from before that time",
        )
    return offsets


def _committed(settings: Settings, groups: frozenset[str]) -> dict[str, Offsets]:
    with closing(GroupClient(settings.bootstrap_servers, settings.kafka)) as client:
        return {group: {at: one.offset for at, one in client.offsets(group).items()} for group in sorted(groups)}


def _high_watermarks(settings: Settings, topics: Mapping[str, TopicFacts]) -> Offsets:
    with closing(KafkaProbe(settings.bootstrap_servers, settings.kafka)) as probe, probe.session():
        ends = probe.ends([NamedPartition(*at) for at in _partitions(topics)], committed=False)
    return {(at.topic, at.partition): end for at, end in ends.items()}


def _group_problems(committed: Mapping[str, Offsets], highs: Offsets) -> Iterator[str]:
    for group, offsets in committed.items():
        if offsets.keys().isdisjoint(highs):
            yield (
                f"Consumer group {group!r} has no committed offset in the domain's topics. Check its name with "
                "`kafka-consumer-groups.sh --list`, or remove it from starting_offsets"
            )
        if beyond := sorted(at for at, offset in offsets.items() if offset > highs.get(at, offset)):
            yield (
                f"Consumer group {group!r} has committed beyond the end of {_names(beyond)}. Correct that with "
                "`kafka-consumer-groups.sh --reset-offsets`, or remove the group from starting_offsets"
            )


def of_groups(topics: Mapping[str, TopicFacts], committed: Mapping[str, Offsets], highs: Offsets) -> Offsets:
    """Returns the lowest offset that any group needs in each partition. Raises PreflightFailed for an unusable group.

    A start cannot be moved back later, so a partition starts at its earliest offset in case of doubt: if no group reads
    its topic, or if one that does has committed nothing there. `highs` are end offsets from after `committed`.
    """
    read = {group: {name for name, _ in offsets} & topics.keys() for group, offsets in committed.items()}
    refuse(list(_group_problems(committed, highs)))

    starts, uncommitted, expired = {}, [], []
    for at in _partitions(topics):
        name, partition = at
        earliest, latest = topics[name].earliest[partition], topics[name].latest[partition]
        lowest = min((committed[group].get(at, EARLIEST) for group in read if name in read[group]), default=EARLIEST)
        starts[at] = min(max(lowest, earliest), latest)  # A running group may have passed `latest` since it was read.
        if lowest == EARLIEST and earliest < latest:
            uncommitted.append(at)
        elif 0 <= lowest < earliest:
            expired.append(at)

    log = structlog.get_logger()
    for partitions, reason in (
        (uncommitted, "no group reads their topic, or one that does has no offset for them"),
        (expired, "Kafka has deleted records that a group has not committed"),
    ):
        if partitions:
            log.warning("partitions start at their earliest offset", partitions=_names(partitions), reason=reason)
    log.info(
        "starting at the groups' offsets",
        groups=",".join(committed),
        skipped=sum(start - topics[name].earliest[partition] for (name, partition), start in starts.items()),
        to_stamp=sum(topics[name].latest[partition] - start for (name, partition), start in starts.items()),
    )
    return starts


def _names(partitions: list[tuple[str, int]]) -> str:
    return few([f"{name}[{partition}]" for name, partition in partitions], _NAMED)

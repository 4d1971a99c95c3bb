"""Resolves `starting_offsets` to the offset at which a new domain starts in each partition."""

from collections.abc import Iterator, Mapping
from contextlib import closing
from datetime import UTC, datetime

import structlog

from totalorder.config import Settings
from totalorder.jobs.topics.facts import TopicFacts, refuse
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.starting_offsets import EARLIEST, LATEST, parse_starting_offsets
from totalorder.streaming.checkpoint.domain_record import EventTopic
from totalorder.text import few

Offsets = Mapping[tuple[str, int], int]
_NAMED = 10


def first_topics(settings: Settings, found: Mapping[str, TopicFacts]) -> tuple[EventTopic, ...]:
    """Returns the event topics of a new domain. Raises PreflightFailed if Kafka does not have the requested start."""
    topics = {name: found[name] for name in sorted(found) if settings.selects(name)}
    start = parse_starting_offsets(settings.starting_offsets)

    offsets: Offsets
    if isinstance(start, int):
        offsets = dict.fromkeys(_partitions(topics), start)
    elif isinstance(start, datetime):
        offsets = _at_time(settings, topics, start)
    else:
        refuse(list(_problems(topics, start)))
        offsets = start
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


def _names(partitions: list[tuple[str, int]]) -> str:
    return few([f"{name}[{partition}]" for name, partition in partitions], _NAMED)

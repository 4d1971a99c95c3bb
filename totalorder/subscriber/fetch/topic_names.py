"""Computes an event's pub/sub topic, by the same rules as the sequencer's projection."""

from totalorder.errors import WireError
from totalorder.kafka.block import RecordBlock
from totalorder.kafka.transport import Partition, Record
from totalorder.sequencer.wire.limits import MAX_TOPIC_CHARS
from totalorder.sequencer.wire.stamps import Source


def topic_of(record: Record, topic_by: str, services: str = "") -> str | None:
    """Return the pub/sub topic according to `topic_by` ("topic", "key" or "header:NAME"), or None if there is none.

    A key or header names no topic if it is absent, null, empty, not UTF-8 or too long. If several headers have the
    name, the last one counts. The records of `services`, which is `<domain>.services`, always have that topic.
    """
    if topic_by == "topic" or record.topic == services:
        return record.topic
    if topic_by == "key":
        return _named(record.key)
    if not topic_by.startswith("header:"):
        raise WireError(
            f"Unsupported topic_by in a grant: {topic_by!r}", remedy="Upgrade totalorder in this subscriber"
        )
    wanted = topic_by.removeprefix("header:")
    return _named(next((value for name, value in reversed(record.headers) if name == wanted), None))


def _named(raw: bytes | None) -> str | None:
    if raw is None:
        return None
    try:
        text = raw.decode("utf-8")
    except UnicodeDecodeError:
        return None
    return text if 0 < len(text) <= MAX_TOPIC_CHARS else None


def topics_of(source: Source, records: RecordBlock, topic_by: str, services: str) -> list[str | None] | None:
    """Return `topic_of` each record, or None if all belong to their Kafka topic."""
    if topic_by == "topic":
        return None
    if source.topic == services:
        return [services] * len(records)
    if topic_by == "key":
        return list(map(_named, records.keys()))
    return [topic_of(record, topic_by) for record in records.records(Partition.of(source))]

"""Computes an event's pub/sub topic and checksum, by the same rules as the sequencer's projection."""

import zlib
from operator import itemgetter

from totalorder.errors import WireError
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.limits import MAX_TOPIC_CHARS
from totalorder.subscriber.delivery.events import EventBlock

_OFFSET, _VALUE = (itemgetter(Record._fields.index(name)) for name in ("offset", "value"))


def topic_of(record: Record, topic_by: str) -> str | None:
    """Return the pub/sub topic according to `topic_by` ("topic", "key" or "header:NAME"), or None if there is none.

    A key or header names no topic if it is absent, null, empty, not UTF-8 or too long. If several headers have the
    name, the last one counts.
    """
    if topic_by == "topic":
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


def block_of(records: list[Record], topic_by: str | None) -> EventBlock:
    """Convert one partition's records to a block. A null value has crc32 0. Without `topic_by`, topics are omitted."""
    topics: list[str | None] = []
    if topic_by == "topic":
        topics = [records[0].topic] * len(records)
    elif topic_by is not None:
        topics = [topic_of(record, topic_by) for record in records]
    values = list(map(_VALUE, records))
    try:
        crcs = list(map(zlib.crc32, values))
    except TypeError:
        crcs = [0 if value is None else zlib.crc32(value) for value in values]
    return EventBlock(offsets=list(map(_OFFSET, records)), topics=topics, crcs=crcs, handles=list(records))

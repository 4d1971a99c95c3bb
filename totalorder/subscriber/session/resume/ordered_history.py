"""Finds out whether a topic that an export writes lacks events of its sources (docs/adr/0095).

The topic's first record shows how it started. The export's saved state also shows later resets, and exists before the
first record. Topics of earlier releases show only their first number.
"""

from collections.abc import Collection
from contextlib import suppress

from totalorder.errors import Error
from totalorder.kafka.scan import read_onward
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.safe_json import parse_json
from totalorder.subscriber.fetch.stamps_scanner import Others, forward_to

SEQUENCE = "totalorder.sequence"
"""The last header of each record that an export writes."""
START = "totalorder.start"
"""It marks an event that does not follow the previous record in the order. It precedes the export's other headers."""
_MAX_TARGET_CHARS = 240
_MAX_STATE_BYTES = 500_000
_GROWTH = 16


def missing_in_export(transport: Transport, topics: Collection[str], others: Others) -> str:
    """Describe what the first such topic lacks. The result is empty if none lacks anything."""
    for topic in sorted(topics):
        first = _first_record(transport, topic, others)
        if first is not None and (missing := _missing_before(first)):
            return missing
        if (first is None or _number(first)) and is_saved_as_partial(transport, topic, others):
            return (
                f"events that the export to {topic!r} has left out: it started after the first event, or was reset or "
                "changed later"
            )
    return ""


def _number(record: Record) -> bytes | None:
    return record.headers[-1][1] if record.headers and record.headers[-1][0] == SEQUENCE else None


def _missing_before(first: Record) -> str:
    if not (number := _number(first)):
        return ""
    if number != b"1":
        return f"the export's first records, because {first.topic!r} starts at number {number.decode('latin-1'):.20}"
    if any(name == START for name, _ in first.headers):
        return f"the events before the start of the export to {first.topic!r}"
    return ""


def is_saved_as_partial(transport: Transport, topic: str, others: Others) -> bool:
    """Return whether an export writes the topic, and has saved that it lacks events. ACLs may hide that."""
    if len(topic) > _MAX_TARGET_CHARS:
        return False
    try:
        record = _last_record(transport, f"{topic}.position", others)
    except Error as error:
        from totalorder.kafka.errors import is_denied  # importing the library must not import a client

        if not is_denied(error):
            raise
        return False

    state = None
    with suppress(ValueError):
        state = parse_json(record.value or b"", _MAX_STATE_BYTES) if record else None
    match state:
        case {"export": {"partial": True, "topic_id": topic_id}}:
            return bool(topic_id == transport.topic_id(topic))
    return False


def _first_record(transport: Transport, topic: str, others: Others) -> Record | None:
    offsets = _offsets(transport, topic)
    count = 1
    while not (found := _read(transport, topic, offsets[:count], others)) and count < len(offsets):
        count *= _GROWTH  # the topic starts with an aborted transaction
    return found[0] if found else None


def _last_record(transport: Transport, topic: str, others: Others) -> Record | None:
    offsets = _offsets(transport, topic)
    count = _GROWTH
    while not (found := _read(transport, topic, offsets[-count:], others)) and count < len(offsets):
        count *= _GROWTH
    return found[-1] if found else None


def _offsets(transport: Transport, topic: str) -> range:
    """Return the offsets of a topic with one partition. Any other has none."""
    if transport.partitions(topic) != 1:
        return range(0)
    at = Partition(topic, 0)
    return range(transport.beginning_offsets([at])[at], transport.end_offsets([at])[at])


def _read(transport: Transport, topic: str, offsets: range, others: Others) -> list[Record]:
    return read_onward(transport, Partition(topic, 0), offsets.start, offsets.stop, forward_to(others, topic))

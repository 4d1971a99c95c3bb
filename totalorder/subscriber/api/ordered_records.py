"""Reads the headers that an export adds to the records of an ordered topic. It does no I/O.

docs/reference/formats.md specifies them, and `totalorder.export.records` writes them.
"""

from collections.abc import Sequence
from typing import NamedTuple

from totalorder.sequencer.wire.safe_json import number, parse_json, text
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.live.events import LateLost, parts_of
from totalorder.subscriber.session.resume.ordered_history import SEQUENCE as SEQUENCE, START as START

TOPIC = "totalorder.topic"
PARTITION = "totalorder.partition"
OFFSET = "totalorder.offset"
POSITION = "totalorder.position"
SITE = "totalorder.site"
LOST = "totalorder.lost"
SERVICE_MARK = ("totalorder.service", b"1")
"""The header of a copy from a domain's `<domain>.services`. An application's topic may have such a name too."""
PARTIAL = "partial"
"""The value of START in a topic's first record, if earlier events are missing."""
GAP = "gap"
"""The value of START after a reset that has skipped events."""
REPEAT = "repeat"
"""The value of START after a reset that may have gone back."""
ADDED = TOPIC, PARTITION, OFFSET, POSITION, SEQUENCE
"""The last headers of an event's copy. In a federation, SITE precedes them."""
Headers = Sequence[tuple[str, bytes | None]]
_MAX_MARKER_BYTES = 4_096


class Original(NamedTuple):
    """The Kafka topic and partition from which an export has copied a record, and the record's own headers."""

    topic: str
    partition: int
    headers: Headers


def is_copy(headers: Headers) -> bool:
    """Return whether a record ends with an export's headers."""
    return len(headers) >= len(ADDED) and headers[-1][0] == SEQUENCE and headers[-len(ADDED)][0] == TOPIC


def original_of(headers: Headers) -> Original | None:
    """Return what an export's headers say about a record's source, or None if it has no valid ones."""
    if not is_copy(headers):
        return None
    own = headers[: -len(ADDED)]
    topic, partition, _, position, _ = (value for _, value in headers[-len(ADDED) :])
    if not (topic and topic.isascii() and partition and partition.isdigit() and len(partition) <= 10):
        return None

    has_site = b"@" in (position or b"") and own and own[-1][0] == SITE
    return Original(topic.decode(), int(partition), without_start(own[:-1] if has_site else own))


def start_of(headers: Headers) -> str | None:
    """Return the value of a copy's last START header, if it has one. A copy of a copy keeps the header."""
    for name, value in reversed(headers):
        if name == START:
            return (value or b"").decode("latin-1")
    return None


def without_start(headers: Headers) -> Headers:
    """Return the headers other than START."""
    return headers if start_of(headers) is None else tuple(pair for pair in headers if pair[0] != START)


def reports_loss(event: Event) -> bool:
    """Return whether a record is a loss marker, or another export's copy of one."""
    headers = event.headers
    return event.value is None and len(headers) >= 3 and headers[0][0] == LOST and headers[2][0] == SEQUENCE


def with_source_topic(event: Event) -> Event:
    """Return an event with the topic from which it was exported. Any other event stays as it is."""
    headers = event.headers
    if not is_copy(headers) or not (topic := headers[-len(ADDED)][1]):
        return event
    return tuple.__new__(type(event), (topic.decode("ascii", "replace"), *event[1:]))


def loss_of(marker: Event) -> tuple[Lost, str]:
    """Return the notice for a loss marker, which has the marker's location, and a description of the lost events."""
    topic, description = _lost_events(marker.headers[0][1])
    parts = None if marker.is_stamped else parts_of(marker)
    lost = Lost(
        topic=topic,
        kafka_topic=marker.kafka_topic,
        topic_id=marker.topic_id,
        partition=marker.partition,
        first_offset=marker.offset,
        last_offset=marker.offset,
        n=None,
        g=marker.g if marker.is_stamped else 0 if parts is None else parts.g,
        tag=marker.tag,
        sequence=marker.sequence,
        origin=marker.origin,
    )
    if parts is None:
        return lost, description

    live = LateLost._make(lost)
    live.place = parts
    return live, description


def _lost_events(value: bytes | None) -> tuple[str | None, str]:
    """Return the lost events' topic, if it is known, and their description. An unreadable marker is a loss too."""
    try:
        facts = parse_json(value or b"", _MAX_MARKER_BYTES)
        topic = text(facts["topic"])
        site = "" if facts["site"] is None else f" at site {text(facts['site'])!r}"
        partition, first, last = (number(facts[name]) for name in ("partition", "first_offset", "last_offset"))
        if facts["kind"] == "events":
            return topic, f"offsets {first} to {last} of {topic}[{partition}]{site}"
    except ValueError, KeyError, TypeError:
        return None, "events of unknown topics"
    return None, f"events{site} whose order Kafka had deleted from {topic}"

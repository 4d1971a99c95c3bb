"""The records of an ordered topic: their added headers, their partitions and the loss marker. It does no I/O.

docs/reference/formats.md specifies them.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple, cast

from kafka.partitioner import murmur2

from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.live.events import LiveEvent
from totalorder.subscriber.live_position import LivePosition, RecordRef

TOPIC, PARTITION, OFFSET = "totalorder.topic", "totalorder.partition", "totalorder.offset"
POSITION, SEQUENCE, SITE, LOST = "totalorder.position", "totalorder.sequence", "totalorder.site", "totalorder.lost"
VERSION = 1
Headers = Sequence[tuple[str, bytes | None]]
_CACHED_KEYS, _CACHED_BYTES = 50_000, 128
ADDED_HEADERS = 5
"""The least number of headers that an export adds to an event."""


class Records(NamedTuple):
    """The records of one batch, as columns of equal length. A timestamp of 0 stands for the current time."""

    value: Sequence[bytes | None] = ()
    key: Sequence[bytes | None] = ()
    partition: Sequence[int] = ()
    timestamp_ms: Sequence[int] = ()
    headers: Sequence[list[tuple[str, Any]]] = ()
    sequence: Sequence[int] = ()


def records_of(batch: Iterable[Event | Lost], first: int, place: Callable[[Event], int], partitions: int) -> Records:
    """Returns a record for each event, and a marker in every partition for each loss, numbered from `first`."""
    rows: list[tuple[Any, ...]] = []
    for number, item in enumerate(batch, first):
        if isinstance(item, Lost):
            rows += [(None, None, at, 0, marker_headers(item, number), number) for at in range(partitions)]
        else:
            rows.append((item.value, item.key, place(item), item.timestamp_ms or 1, headers_of(item, number), number))
    return Records(*zip(*rows, strict=True))


def header(headers: Headers, name: str) -> bytes | None:
    """Returns the value of the last header with this name, as Java's `lastHeader` does."""
    return next((value for found, value in reversed(headers) if found == name), None)


def sequence_of(headers: Headers) -> int | None:
    """Returns a record's number in its ordered topic, or None if no export wrote it."""
    value = headers[-1][1] if headers and headers[-1][0] == SEQUENCE else None
    return int(value) if value and len(value) < 20 and value.isdigit() else None


def live_source(headers: Headers) -> RecordRef | None:
    """Returns the source of a record that was exported from a domain before its stamp. Other records have none."""
    text = (header(headers, POSITION) or b"").decode("latin-1")
    return LivePosition.parse(text).record if "~" in text and "@" not in text and not is_marker(headers) else None


def placement(partition_by: str, partitions: int) -> Callable[[Event], int]:
    """Returns the function that gives an event's partition. It agrees with Java's producer for every key."""
    name = None if partition_by == "key" else partition_by.removeprefix("header:")

    def of_key(key: bytes) -> int:
        return int(murmur2(key) & 0x7FFF_FFFF) % partitions

    cached = lru_cache(_CACHED_KEYS)(of_key)

    def place(event: Event) -> int:
        key = event.key if name is None else header(event.headers, name)
        return 0 if key is None else cached(key) if len(key) <= _CACHED_BYTES else of_key(key)

    return place if partitions > 1 else lambda _: 0


def headers_of(event: Event, sequence: int) -> list[tuple[str, Any]]:
    """Returns the event's own headers, followed by those that the export adds."""
    _, topic, _, partition, offset, _, _, own, _, _, g, place, _, _, origin = cast("tuple[Any, ...]", event)
    kind = type(event)
    if kind is LiveEvent and place.window is None:  # Its stamp came first, and a stamped position is much cheaper.
        kind, g = Event, place.g
    if kind is Event:
        position = f"{origin.domain}/{origin.log}/{g}"
    else:
        position = str(event.position)
        own = (*own, (SITE, site)) if (site := getattr(event, "site", None)) else own
    return [
        *own,
        (TOPIC, topic),
        (PARTITION, b"%d" % partition),
        (OFFSET, b"%d" % offset),
        (POSITION, position),
        (SEQUENCE, b"%d" % sequence),
    ]


def marker_headers(lost: Lost, sequence: int) -> list[tuple[str, Any]]:
    """Returns the headers of a loss marker, which has no key and no value."""
    facts = {
        "v": VERSION,
        "kind": "events" if lost.passed_over is None else "stamps",
        "site": getattr(lost, "site", None),
        "topic": lost.kafka_topic,
        "partition": lost.partition,
        "first_offset": lost.first_offset,
        "last_offset": lost.last_offset,
    }
    text = json.dumps(facts, separators=(",", ":"))
    return [(LOST, text), (POSITION, str(lost.position)), (SEQUENCE, b"%d" % sequence)]


def is_marker(headers: Headers) -> bool:
    """Returns whether a record of an ordered topic is a loss marker."""
    return len(headers) == 3 and headers[0][0] == LOST


def has_looped(event: Event, target: str) -> bool:
    """Returns whether an event was read from a topic named `target`, after an export of this order had written it."""
    if (TOPIC, target.encode()) not in event.headers:
        return False
    order = _order_of(str(event.position).encode())
    return any(name == POSITION and value and _order_of(value) == order for name, value in event.headers)


def _order_of(position: bytes) -> bytes:
    """Returns the part of a position's text that names its federation, or its domain and stamps topic."""
    return position.partition(b"@")[0] if b"@" in position else position.rpartition(b"/")[0]

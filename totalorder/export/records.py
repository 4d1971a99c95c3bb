"""The records of an ordered topic: their added headers, their partitions and the loss marker. It does no I/O.

docs/reference/formats.md specifies them.
"""

import json
from collections.abc import Iterable, Sequence
from itertools import repeat, starmap, takewhile
from typing import Any, NamedTuple

import numpy as np
from kafka.partitioner import murmur2

from totalorder.export.hashing import MAX_KEY_BYTES, murmur2_all
from totalorder.kafka.block import Ints
from totalorder.kafka.headers import encode_headers
from totalorder.kafka.producing.encoding import bodies_of, varint
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.live.events import LiveBatch, position_text
from totalorder.subscriber.live_position import LivePosition, RecordRef

TOPIC, PARTITION, OFFSET = "totalorder.topic", "totalorder.partition", "totalorder.offset"
POSITION, SEQUENCE, SITE, LOST = "totalorder.position", "totalorder.sequence", "totalorder.site", "totalorder.lost"
_ADDED = TOPIC, PARTITION, OFFSET, POSITION, SEQUENCE
VERSION = 1
Headers = Sequence[tuple[str, bytes | None]]
_FEW_KEYS = 8


class Records(NamedTuple):
    """The records of one batch, as columns of equal length. A timestamp of 0 stands for the current time."""

    body: list[bytes]
    partition: Ints
    timestamp_ms: Ints
    sequence: Sequence[int]


def as_batch(items: Iterable[Event | Lost]) -> EventBatch[Any]:
    """Returns a batch as it is, or one with the items of a domain. Their losses must come first."""
    if isinstance(items, EventBatch):
        return items
    listed: list[Any] = list(items)
    lost = tuple(takewhile(lambda item: isinstance(item, Lost), listed))
    return LiveBatch(lost, listed[len(lost) :])


def records_of(batch: EventBatch[Any], first: int, place: "Placement") -> Records:
    """Returns a marker in every partition for each loss, and a record for each event, numbered from `first`."""
    numbers = range(first + len(batch.lost), first + len(batch.lost) + len(batch))
    bodies, times = bodies_of(batch.key, batch.value, *_headers(batch, numbers)), batch.timestamp_ms
    found = Records(bodies, np.array(place.of_batch(batch), np.int64), times + (times == 0), numbers)
    if not batch.lost:
        return found
    marked = np.arange(first, numbers.start).repeat(place.partitions).tolist()
    headers = [encode_headers(marker_headers(lost, number)) for number, lost in enumerate(batch.lost, first)]
    markers = bodies_of([None] * len(headers), [None] * len(headers), headers)
    return Records(
        [*(markers[number - first] for number in marked), *bodies],
        np.append(np.arange(len(marked)) % place.partitions, found.partition),
        np.append(np.zeros(len(marked), np.int64), found.timestamp_ms),
        [*marked, *numbers],
    )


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


class Placement:
    """Gives events their partitions. It agrees with Java's producer for every key."""

    def __init__(self, partition_by: str, partitions: int) -> None:
        self._name = None if partition_by == "key" else partition_by.removeprefix("header:")
        self.partitions = partitions

    def __call__(self, event: Event) -> int:
        """Returns the partition of one event."""
        return self._of_key(event.key if self._name is None else header(event.headers, self._name))

    def _of_key(self, key: bytes | None) -> int:
        return 0 if key is None or self.partitions == 1 else int(murmur2(key) & 0x7FFF_FFFF) % self.partitions

    def of_batch(self, batch: EventBatch[Any]) -> list[int]:
        """Returns the partition of each event."""
        keys = batch.key if self._name is None else [header(headers, self._name) for headers in batch.headers]
        short = [key for key in keys if key is not None and len(key) <= MAX_KEY_BYTES]
        if len(short) < _FEW_KEYS or self.partitions == 1:
            return list(map(self._of_key, keys))
        found = iter(((murmur2_all(short) & 0x7FFF_FFFF) % self.partitions).tolist())
        if len(short) == len(keys):
            return list(found)
        return [next(found) if key is not None and len(key) <= MAX_KEY_BYTES else self._of_key(key) for key in keys]


def headers_of(event: Event, sequence: int) -> list[tuple[str, Any]]:
    """Returns the event's own headers, followed by those that the export adds."""
    own = (*event.headers, (SITE, site)) if (site := getattr(event, "site", None)) else event.headers
    values = event.kafka_topic, event.partition, event.offset, position_text(event), sequence
    return [*own, *zip(_ADDED, map(str, values), strict=True)]


def _headers(batch: EventBatch[Any], numbers: range) -> list[Iterable[bytes]]:
    """Returns `headers_of` for a batch, as the columns that `bodies_of` takes."""
    sites = getattr(batch, "site", None)
    count = len(_ADDED) + bool(sites)
    own: Iterable[bytes] = repeat(varint(count))
    if any(batch.headers):
        own = [b"".join([varint(count + len(headers)), *starmap(_encoded, headers)]) for headers in batch.headers]
    return [
        own,
        *([_repeating(SITE, sites)] if sites else []),
        _repeating(TOPIC, batch.kafka_topic),
        _repeating(PARTITION, batch.partition.tolist()),
        *_distinct(OFFSET, _decimals(batch.offset.tolist())),
        *_distinct(POSITION, list(map(str.encode, batch.position_texts()))),
        *_distinct(SEQUENCE, _decimals(numbers)),
    ]


def _encoded(name: str, value: bytes | str | None) -> bytes:
    raw, data = name.encode(), value.encode() if isinstance(value, str) else value
    return b"".join((varint(len(raw)), raw, varint(-1 if data is None else len(data)), data or b""))


def _repeating(name: str, column: Sequence[str | int]) -> Iterable[bytes]:
    return map({value: _encoded(name, str(value)) for value in set(column)}.__getitem__, column)


def _distinct(name: str, column: list[bytes]) -> tuple[Iterable[bytes], ...]:
    sizes = set(map(len, column))
    starts = {size: varint(len(name)) + name.encode() + varint(size) for size in sizes}
    return repeat(starts[min(sizes)]) if len(sizes) == 1 else map(starts.__getitem__, map(len, column)), column


def _decimals(numbers: Sequence[int]) -> list[bytes]:
    return (b"%d " * len(numbers) % tuple(numbers)).split()


def marker_headers(lost: Lost, sequence: int) -> tuple[tuple[str, bytes], ...]:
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
    return (LOST, text.encode()), (POSITION, str(lost.position).encode()), (SEQUENCE, b"%d" % sequence)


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

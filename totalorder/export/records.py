"""The records of an ordered topic: their added headers, their partitions and the loss marker. It does no I/O.

docs/reference/formats.md specifies them.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat, takewhile
from typing import Any, NamedTuple

from kafka.partitioner import murmur2

from totalorder.export.hashing import MAX_KEY_BYTES, murmur2_all
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.live.events import LiveBatch, position_text
from totalorder.subscriber.live_position import LivePosition, RecordRef

TOPIC, PARTITION, OFFSET = "totalorder.topic", "totalorder.partition", "totalorder.offset"
POSITION, SEQUENCE, SITE, LOST = "totalorder.position", "totalorder.sequence", "totalorder.site", "totalorder.lost"
VERSION = 1
Headers = Sequence[tuple[str, bytes | None]]
_FEW_KEYS = 8


class Records(NamedTuple):
    """The records of one batch, as columns of equal length. A timestamp of 0 stands for the current time.

    `headers` can be read once. Its lists are built as they are needed, which keeps them in the processor's cache.
    """

    value: Sequence[bytes | None] = ()
    key: Sequence[bytes | None] = ()
    partition: Sequence[int] = ()
    timestamp_ms: Sequence[int] = ()
    headers: Iterable[list[tuple[str, Any]]] = ()
    sequence: Sequence[int] = ()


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
    times = (batch.timestamp_ms + (batch.timestamp_ms == 0)).tolist()
    found = Records(batch.value, batch.key, place.of_batch(batch), times, _headers(batch, numbers), numbers)
    markers = [
        (None, None, at, 0, marker_headers(lost, number), number)
        for number, lost in enumerate(batch.lost, first)
        for at in range(place.partitions)
    ]
    return Records(*zip(*markers, *zip(*found, strict=True), strict=True)) if markers else found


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
    (added,) = _added([event.kafka_topic], [event.partition], [event.offset], [position_text(event)], [sequence])
    return [*own, *added]


def _headers(batch: EventBatch[Any], numbers: range) -> Iterator[list[tuple[str, Any]]]:
    own: Sequence[Headers] = batch.headers
    if sites := getattr(batch, "site", None):
        own = [(*headers, (SITE, site)) for headers, site in zip(own, sites, strict=True)]
    places = batch.kafka_topic, batch.partition.tolist(), batch.offset.tolist()
    added = _added(*places, batch.position_texts(), numbers)
    return ([*first, *last] for first, last in zip(own, added, strict=True)) if any(own) else map(list, added)


def _added(
    topics: list[str], partitions: list[int], offsets: list[int], positions: list[str], numbers: Sequence[int]
) -> Iterator[tuple[tuple[str, Any], ...]]:
    by_topic = {topic: (TOPIC, topic.encode()) for topic in set(topics)}
    by_partition = {partition: (PARTITION, b"%d" % partition) for partition in set(partitions)}
    return zip(
        map(by_topic.__getitem__, topics),
        map(by_partition.__getitem__, partitions),
        zip(repeat(OFFSET), _decimals(offsets)),
        zip(repeat(POSITION), positions),
        zip(repeat(SEQUENCE), _decimals(numbers)),
        strict=True,
    )


def _decimals(numbers: Sequence[int]) -> list[bytes]:
    return (b"%d " * len(numbers) % tuple(numbers)).split()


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

"""The records of an ordered topic: their added headers, their partitions and the loss marker. It does no I/O.

docs/reference/formats.md specifies them.
"""

import json
from collections.abc import Collection, Iterable, Sequence
from itertools import takewhile
from typing import Any, NamedTuple

import numpy as np

from totalorder.kafka.block import END_AT, HEADERS_AT, KEY_AT, KEY_SIZE, VALUE_AT, VALUE_SIZE, Ints
from totalorder.kafka.headers import encode_headers, encode_varint, read_varints
from totalorder.kafka.producing.encoding import bodies_of
from totalorder.kafka.producing.partitioning import partition_of, partitions_of
from totalorder.kafka.producing.spans import Spans, concatenated, decimals, hexadecimals, joined, sized, varints
from totalorder.kafka.transport import Record
from totalorder.sites.events import site_parts
from totalorder.subscriber.api.ordered_records import (
    ADDED,
    LOST as LOST,
    OFFSET as OFFSET,
    PARTITION as PARTITION,
    POSITION as POSITION,
    SEQUENCE as SEQUENCE,
    SERVICE_MARK,
    SITE as SITE,
    START,
    TOPIC as TOPIC,
)
from totalorder.subscriber.batch import EventBatch, columns_of
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.live.events import LiveBatch, position_text
from totalorder.subscriber.live_position import LivePosition, RecordRef

VERSION = 1
Headers = Sequence[tuple[str, bytes | None]]
_PART_EVENTS = 100


class Records(NamedTuple):
    """The records of one batch, as columns of equal length. A timestamp of 0 stands for the current time."""

    body: Spans
    partition: Ints
    timestamp_ms: Ints
    sequence: Ints


def as_batch(items: Iterable[Event | Lost]) -> EventBatch[Any]:
    """Returns a batch as it is, or one with the items of a domain. Their losses must come first."""
    if isinstance(items, EventBatch):
        return items
    listed: list[Any] = list(items)
    lost = tuple(takewhile(lambda item: isinstance(item, Lost), listed))
    return LiveBatch(lost, listed[len(lost) :])


def records_of(
    batch: EventBatch[Any], first: int, place: "Placement", start: str | None = None, services: Collection[str] = ()
) -> Records:
    """Returns a marker in every partition for each loss, and a record for each event, numbered from `first`.

    With `start`, the first event gets that START header. The events of the Kafka topics `services` get SERVICE_MARK.
    """
    numbers = np.arange(len(batch)) + first + len(batch.lost)
    keys, values, own = _payload(batch)
    extra: dict[int, Headers] = dict.fromkeys(_rows_of(batch, services), (SERVICE_MARK,))
    if start is not None and len(batch):
        extra[0] = (*extra.get(0, ()), (START, start.encode()))
    if extra:
        own = _with_headers(batch, own, extra)
    bodies, times = bodies_of(keys, values, *_headers(batch, own, numbers)), batch.timestamp_ms
    found = Records(bodies, place.of_batch(batch, keys), times + (times == 0), numbers)
    if not batch.lost:
        return found
    marked, nulls = np.arange(len(batch.lost)).repeat(place.partitions), Spans.of([None] * len(batch.lost))
    headers = [encode_headers(marker_headers(lost, number)) for number, lost in enumerate(batch.lost, first)]
    return Records(
        concatenated([bodies_of(nulls, nulls, Spans.of(headers))[marked], bodies]),
        np.append(np.arange(len(marked)) % place.partitions, found.partition),
        np.append(np.zeros(len(marked), np.int64), found.timestamp_ms),
        np.append(marked + first, numbers),
    )


def _rows_of(batch: EventBatch[Any], topics: Collection[str]) -> list[int]:
    return [row for row, topic in enumerate(batch.kafka_topic) if topic in topics] if topics else []


def _with_headers(batch: EventBatch[Any], own: Spans, extra: dict[int, Headers]) -> Spans:
    """Returns the encoded headers `own`, with more of them in some rows."""
    headers = batch.headers
    replaced = Spans.of([encode_headers((*headers[row], *more)) for row, more in extra.items()])
    rows = np.arange(len(batch))
    rows[list(extra)] = len(batch) + np.arange(len(extra))
    return concatenated([own, replaced])[rows]


def _large_parts(batch: EventBatch[Any]) -> list[EventColumns]:
    """Returns the batch's columns, or nothing if lists of its few or scattered events cost less."""
    parts = columns_of(batch)
    return parts if len(batch) >= _PART_EVENTS * len(parts) else []


def _payload(batch: EventBatch[Any]) -> tuple[Spans, Spans, Spans]:
    """Returns the keys, the values and the encoded headers."""
    if not (blocks := [part.records for part in _large_parts(batch)]):
        return Spans.of(batch.key), Spans.of(batch.value), Spans.of(list(map(encode_headers, batch.headers)))
    data, table = b"".join(each.data for each in blocks), np.concatenate([each.table for each in blocks]).T.copy()
    table[KEY_AT:] += np.cumsum([0, *(len(each.data) for each in blocks[:-1])]).repeat(list(map(len, blocks)))
    headers = Spans(data, table[HEADERS_AT], table[END_AT] - table[HEADERS_AT])
    return Spans(data, table[KEY_AT], table[KEY_SIZE]), Spans(data, table[VALUE_AT], table[VALUE_SIZE]), headers


def bodies_of_copies(copies: Sequence[Record]) -> Spans:
    """Returns the bodies of records that were read from another ordered topic."""
    keys, values = Spans.of([one.key for one in copies]), Spans.of([one.value for one in copies])
    return bodies_of(keys, values, Spans.of([encode_headers(one.headers) for one in copies]))


def with_start(copy: Record, start: str) -> Record:
    """Returns a record of a federation's export with a START header. A loss marker has none."""
    if is_marker(copy.headers):
        return copy
    at = -len(ADDED) - 1
    return copy._replace(headers=(*copy.headers[:at], (START, start.encode()), *copy.headers[at:]))


def label_of(record: Record) -> str:
    """Names a record of an ordered topic in a message."""
    return f"record {sequence_of(record.headers)} of {record.topic}"


def size_of(event: Event) -> int:
    """Returns the bytes of an event's record, without Kafka's framing."""
    size = len(event.key or b"") + len(event.value or b"")
    return size + sum(len(name) + len(value or b"") for name, value in headers_of(event, 0))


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
        key = event.key if self._name is None else header(event.headers, self._name)
        return 0 if key is None or self.partitions == 1 else partition_of(key, self.partitions)

    def of_batch(self, batch: EventBatch[Any], keys: Spans) -> Ints:
        """Returns the partition of each event. `keys` are the events' own."""
        if self._name is not None and self.partitions > 1:
            keys = Spans.of([header(headers, self._name) for headers in batch.headers])
        return partitions_of(keys, self.partitions)


def headers_of(event: Event, sequence: int) -> list[tuple[str, Any]]:
    """Returns the event's own headers, followed by those that the export adds."""
    own = (*event.headers, (SITE, site)) if (site := getattr(event, "site", None)) else event.headers
    values = event.kafka_topic, event.partition, event.offset, position_text(event), sequence
    return [*own, *zip(ADDED, map(str, values), strict=True)]


def _headers(batch: EventBatch[Any], own: Spans, numbers: Ints) -> list[Spans | bytes]:
    """Returns `headers_of` for a batch, as the columns that `bodies_of` takes."""
    sites, positions = _sites_and_positions(batch)
    added = {SITE: sites} if sites else {}
    values = _kafka_topics(batch), decimals(batch.partition), decimals(batch.offset), positions
    added.update(zip(ADDED, (*values, decimals(numbers)), strict=True))
    counts, starts = read_varints(np.frombuffer(own.data, np.uint8), own.starts)
    rest = Spans(own.data, starts, own.starts + own.sizes - starts)
    columns: list[Spans | bytes] = [varints(counts + len(added)), rest]
    for name, column in added.items():
        columns += (encode_varint(len(name)) + name.encode(), *sized(column))
    return columns


def _sites_and_positions(batch: EventBatch[Any]) -> tuple[Spans, Spans]:
    """A domain's batch has no sites. The stamped events of a federation need no text for each."""
    parts = site_parts(batch)
    if not parts or any(part.items[0].g is None for part in parts):
        return _texts(getattr(batch, "site", ())), _texts(batch.position_texts())

    of_event = np.arange(len(parts)).repeat([len(part.items) for part in parts])
    texts = [(part.delivery.site, *part.position_pieces()) for part in parts]
    sites, start, middle, end = (_texts(column)[of_event] for column in zip(*texts, strict=True))
    g = hexadecimals(np.concatenate([part.items[0].payload.g[part.rows] for part in parts]))
    return sites, joined(start, g, middle, g, end)


def _kafka_topics(batch: EventBatch[Any]) -> Spans:
    parts = [_texts([source.topic for source in part.sources])[part.source] for part in _large_parts(batch)]
    return concatenated(parts) if parts else _texts(batch.kafka_topic)


def _texts(texts: Sequence[str]) -> Spans:
    """Converts names or positions, which are ASCII."""
    sizes = np.fromiter(map(len, texts), np.int64, len(texts))
    return Spans("".join(texts).encode("ascii"), sizes.cumsum() - sizes, sizes)


def copies_of(batch: EventBatch[Any], bodies: Spans, topic: str) -> list[int]:
    """Returns the rows of the events that are in `topic`, or that an export has read there. Usually it decodes none."""
    wanted = TOPIC, topic.encode()
    if encode_headers((wanted,))[1:] not in bodies.data:
        return []
    return [row for row, headers in enumerate(batch.headers) if wanted in headers or batch.kafka_topic[row] == topic]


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
    if event.kafka_topic != target and (TOPIC, target.encode()) not in event.headers:
        return False
    order = _order_of(str(event.position).encode())
    return any(name == POSITION and value and _order_of(value) == order for name, value in event.headers)


def _order_of(position: bytes) -> bytes:
    """Returns the part of a position's text that names its federation, or its domain and stamps topic."""
    return position.partition(b"@")[0] if b"@" in position else position.rpartition(b"/")[0]

"""Encodes receipts: the events that one subscriber process delivered to its application, in delivery order.

A record's value is a zstd frame that contains an Arrow IPC stream with one record batch. The directory of names is JSON
in the schema metadata, so each record is self-contained. Ascending columns are delta-coded against the previous row.
`offset` and `n` are coded against the previous row of the same source or topic, so nearly all their deltas are 1.

The encoder uses nanoarrow, because pyarrow would add 35 MB to each subscriber (docs/adr/0029). The decoder is in
`receipts_decoder`.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from io import BytesIO
from typing import Any

import nanoarrow as na
import numpy as np
import numpy.typing as npt
import zstandard
from nanoarrow.ipc import StreamWriter

from totalorder.sequencer.wire.arrays import check_within, differences, numbered, sorted_order
from totalorder.sequencer.wire.limits import (
    MAX_COUNT,
    MAX_PART_BYTES,
    MAX_PARTITION_NUMBER,
    MAX_RAW_RECEIPTS_BYTES,
    MAX_RECEIPTS_PER_RECORD,
    MAX_TIME_MS,
    MAX_TOPIC_ID_CHARS,
)
from totalorder.sequencer.wire.loops import kernel
from totalorder.sequencer.wire.names import DomainTopics, valid_id, valid_nonce, valid_topic
from totalorder.sequencer.wire.safe_json import affordable
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import WireRecord

Ints = npt.NDArray[np.int64]
VERSION = 3
KIND = "receipts"
HEADERS = (("kind", KIND.encode()), ("version", str(VERSION).encode()))
METADATA = b"totalorder"
COLUMNS = {
    "generation": "int64",
    "sequence": "int64",
    "topic": "int32",
    "source": "int32",
    "offset": "int64",
    "n": "int64",
    "g": "int64",
    "redelivered": "bool",
    "lost": "bool",
    "delivered_ms": "int64",
}
"""The columns and their NumPy and Arrow type names."""
_FIELDS = {name: na.Schema(na.Type[kind.upper()], nullable=False) for name, kind in COLUMNS.items()}
_SCHEMA = na.c_schema(na.struct(_FIELDS, nullable=False))
_LEVEL = 1


@dataclass(frozen=True, kw_only=True, eq=False)
class Receipts:
    """The deliveries of one process as columns, with one row per delivery, in delivery order.

    Row r describes the event at `offset[r]` of `sources[source[r]]`. It has sequence number `n[r]` in topic
    `topics[topic[r]]` and global sequence number `g[r]`. The process delivered it in `generation[r]` as its delivery
    number `sequence[r]` (`Event.sequence`, counted from 1), at `delivered_ms[r]` (Unix time on the subscriber's clock).
    Duplicate receipts, with the same id, nonce and sequence, are identical.

    If `lost[r]` is set, the application received a loss notice instead of the event. If `n[r]` is also 0, offsets from
    `offset[r]` on were lost before they were stamped, and the topic is the Kafka topic. If `compacted[r]` is set too,
    log compaction had removed the event, and it was skipped without a notice. An empty `compacted` means that none
    was. Invalid values raise ValueError.
    """

    domain: str
    id: str
    nonce: str
    topics: tuple[str, ...]
    sources: tuple[Source, ...]
    generation: Ints
    sequence: Ints
    topic: Ints
    source: Ints
    offset: Ints
    n: Ints
    g: Ints
    redelivered: npt.NDArray[np.bool_]
    lost: npt.NDArray[np.bool_]
    delivered_ms: Ints
    compacted: npt.NDArray[np.bool_] = field(default_factory=lambda: np.zeros(0, dtype=np.bool_))

    def __len__(self) -> int:
        return len(self.sequence)

    def __post_init__(self) -> None:
        DomainTopics(domain=self.domain)
        if not valid_id(self.id) or not valid_nonce(self.nonce):
            raise ValueError(f"id {self.id!r} or nonce {self.nonce!r} is invalid")
        if not all(valid_topic(name) for name in self.topics):
            raise ValueError("topics contains an invalid name")
        kafka_topics = {source.topic for source in self.sources}
        if not all(map(_is_source, self.sources)) or not all(map(valid_topic, kafka_topics)):
            raise ValueError("a source is not a valid event partition")
        if not len(self.compacted):
            object.__setattr__(self, "compacted", np.zeros(len(self), dtype=np.bool_))
        if any(getattr(self, name).shape != (len(self),) for name in (*COLUMNS, "compacted")):
            raise ValueError("the columns differ in length")
        if (self.compacted & ~self.lost).any():
            raise ValueError("an event is both compacted and delivered")
        check_within("topic", self.topic, 0, len(self.topics) - 1)
        check_within("source", self.source, 0, len(self.sources) - 1)
        check_within("delivered_ms", self.delivered_ms, 0, MAX_TIME_MS)
        check_within("offset", self.offset, 0)
        for name in ("generation", "sequence", "g"):  # keeps the audits' arithmetic within 64 bits
            check_within(name, getattr(self, name), 1, MAX_COUNT)
        check_within("n", self.n[self.lost], 0, MAX_COUNT)
        check_within("n", self.n[~self.lost | self.compacted], 1, MAX_COUNT)
        # Compare instead of subtracting, because a difference may overflow.
        if (self.sequence[1:] <= self.sequence[:-1]).any() or (self.generation[1:] < self.generation[:-1]).any():
            raise ValueError("sequence does not increase, or generation decreases")


def _is_source(source: Source) -> bool:
    is_partition = type(source.partition) is int and 0 <= source.partition <= MAX_PARTITION_NUMBER
    return is_partition and len(source.topic_id) <= MAX_TOPIC_ID_CHARS


def encode_receipts(receipts: Receipts, max_part_bytes: int = MAX_PART_BYTES) -> tuple[WireRecord, ...]:
    """Encodes deliveries as zero or more records. A record with a single delivery may exceed `max_part_bytes`."""
    values = _parts(receipts, 0, len(receipts), max_part_bytes)
    return tuple(WireRecord(value=value, headers=HEADERS) for value in values)


def _parts(receipts: Receipts, start: int, end: int, max_part_bytes: int) -> Iterator[bytes]:
    count = end - start
    if count == 0:
        return
    if count <= MAX_RECEIPTS_PER_RECORD:
        value = _encode_rows(receipts, start, end)
        if value is not None and (len(value) <= max_part_bytes or count == 1):
            yield value
            return
    middle = (start + end) // 2
    yield from _parts(receipts, start, middle, max_part_bytes)
    yield from _parts(receipts, middle, end, max_part_bytes)


def _encode_rows(receipts: Receipts, start: int, end: int) -> bytes | None:
    """Encodes the rows, or returns None if they exceed the decoder's limits. A single row never does."""
    rows = slice(start, end)
    topics, topic = numbered(receipts.topic[rows], size=len(receipts.topics))
    sources, source = numbered(receipts.source[rows], size=len(receipts.sources))
    columns = {
        "generation": differences(receipts.generation[rows], 0),
        "sequence": differences(receipts.sequence[rows], 0),
        "topic": topic,
        "source": source,
        "offset": _steps(receipts.offset[rows], source, len(sources)),
        "n": _steps(receipts.n[rows], topic, len(topics)),
        "g": differences(receipts.g[rows], 0),
        "redelivered": receipts.redelivered[rows],
        "lost": receipts.lost[rows],
        "delivered_ms": differences(receipts.delivered_ms[rows], 0),
    }
    directory: dict[str, object] = {
        "domain": receipts.domain,
        "id": receipts.id,
        "nonce": receipts.nonce,
        "topics": [receipts.topics[index] for index in topics.tolist()],
        "sources": [receipts.sources[index] for index in sources.tolist()],
    }
    if receipts.compacted[rows].any():
        # A new column would need a new version. A reader that ignores this key takes these events for lost ones.
        directory["compacted"] = np.packbits(receipts.compacted[rows], bitorder="little").tobytes().hex()
    described = json.dumps(directory, separators=(",", ":")).encode()
    raw = _stream(columns, end - start, described)
    if len(raw) > MAX_RAW_RECEIPTS_BYTES or not affordable(described):
        return None
    return zstandard.compress(raw, _LEVEL)


def _stream(columns: Mapping[str, npt.NDArray[Any]], rows: int, directory: bytes) -> bytes:
    """Returns an Arrow IPC stream with one record batch."""
    schema, arrays, written = _SCHEMA.modify(metadata={METADATA: directory}), [], BytesIO()
    for child, (name, kind) in zip(schema.children, COLUMNS.items(), strict=True):
        values = np.packbits(columns[name], bitorder="little") if kind == "bool" else np.asarray(columns[name], kind)
        arrays.append(na.c_array_from_buffers(child, rows, [None, values], null_count=0))
    with StreamWriter.from_writable(written) as writer:
        writer.write_array(na.c_array_from_buffers(schema, rows, [None], children=arrays))
    return written.getvalue()


def _steps(values: Ints, group: Ints, groups: int) -> Ints:
    """Delta-codes the values within each group. The first value of a group is stored unchanged."""
    steps = np.empty(len(values), np.int64)
    kernel.steps_within(values.astype(np.int64, copy=False), group, groups, steps)
    return steps


def grouped(group: Ints) -> tuple[Ints, Ints, Ints]:
    """Returns the order that sorts rows by group, the start of each group in that order, and the group sizes."""
    order = sorted_order(group, size=int(group.max(initial=0)) + 1)
    ordered = group[order]
    first = np.flatnonzero(differences(ordered, -1))
    return order, first, np.diff(first, append=len(ordered))

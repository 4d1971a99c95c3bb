"""Encodes and decodes the records of the slice log, `<domain>.slices` (see docs/reference/formats.md).

A *sample record* has a time and the new end offsets of the partitions that advanced. Without any, it is a heartbeat. A
*key record* lists all partitions of the domain with their end offsets, so a reader can start there. `log` derives
the slices from these records.
"""

import hashlib
import json
import struct
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import zstandard

from totalorder.errors import WireError
from totalorder.sequencer.wire.limits import (
    MAX_COUNT,
    MAX_CUT_SOURCES,
    MAX_KAFKA_TOPIC_CHARS,
    MAX_TIME_MS,
    MAX_TOPIC_ID_CHARS,
)
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.sequencer.wire.stamps_codec import unpacked

Ints = npt.NDArray[np.int64]
VERSION = 1
MAX_OFFSET = 1 << 53
"""The highest end offset. Sums of offsets cannot overflow, and JSON readers in any language keep it exact."""
FEW_ADVANCES = 32
"""For up to this many, a loop is faster than NumPy."""
ADVANCE = np.dtype([("topic", "<i8"), ("partition", "<u4"), ("end", "<i8")])
"""One entry of a sample record. `topic` is the `topic_hash` of the Kafka topic's id."""

_HEAD = struct.Struct("<BBq")
_LENGTH = struct.Struct("<I")
_KEY, _STANDBY, _COMPRESSED = 1, 2, 4
_COMPRESS_FROM = 256
MAX_LATE, LATE_FOR_MS = 20, 3_600_000
"""A key record lists at most this many late partitions, each for at least this long."""
_MAX_EPOCH = 2**31 - 1
_MAX_ADVANCES_BYTES = MAX_CUT_SOURCES * ADVANCE.itemsize
_UNREADABLE = (zstandard.ZstdError, struct.error, ValueError, KeyError, TypeError, OverflowError, RecursionError)


def topic_hash(topic_id: str) -> int:
    """Returns the eight bytes that stand for a Kafka topic's id in sample records, as a signed number."""
    return int.from_bytes(hashlib.blake2b(topic_id.encode(), digest_size=8).digest(), "little", signed=True)


@lru_cache(maxsize=4_096)
def topic_ref(topic_id: str) -> int:
    """Returns `topic_hash` as an unsigned number, as live positions have it."""
    return topic_hash(topic_id) % (1 << 64)


@dataclass(frozen=True, kw_only=True)
class Layout:
    """What the job reads and how it orders a slice. It changes only at a key record. Invalid values raise ValueError.

    Attributes:
        topics: Each Kafka topic, including the control topic, with its partition count.
        topic_order: The topics that win ties between equal timestamps, in order of precedence.
        topic_by: What names an event's pub/sub topic: "topic", "key" or "header:NAME".
        backlog_above: A slice with more offsets than this is a backlog, which the job may divide among batches.
        heartbeat_ms: How often an idle sampler appends a record.
        incarnation: The incarnation of the job that chose these values.
    """

    topics: tuple[tuple[KafkaTopic, int], ...]
    topic_order: tuple[str, ...] = ()
    topic_by: str = "topic"
    backlog_above: int
    heartbeat_ms: int
    incarnation: int

    def __post_init__(self) -> None:
        for (name, topic_id), partitions in self.topics:
            _check_text(name, MAX_KAFKA_TOPIC_CHARS)
            _check_text(topic_id, MAX_TOPIC_ID_CHARS)
            _check_number(partitions, 1, MAX_CUT_SOURCES)
        for name in self.topic_order:
            _check_text(name, MAX_KAFKA_TOPIC_CHARS)
        _check_number(sum(partitions for _, partitions in self.topics), 1, MAX_CUT_SOURCES)
        if self.topic_by not in ("topic", "key") and not str(self.topic_by).startswith("header:"):
            raise ValueError("topic_by is invalid")
        _check_number(self.backlog_above, 1, MAX_COUNT)
        _check_number(self.heartbeat_ms, 1, MAX_TIME_MS)
        _check_number(self.incarnation, 0, MAX_COUNT)
        if len({topic_hash(topic_id) for (_, topic_id), _ in self.topics}) < len(self.topics):
            raise ValueError("two topics have the same id")
        if len(set(self.topic_order)) < len(self.topic_order):
            raise ValueError("topic_order lists a topic twice")

    @cached_property
    def sources(self) -> tuple[Source, ...]:
        """All partitions. A *place* is an index into this list."""
        return tuple(Source(*topic, number) for topic, partitions in self.topics for number in range(partitions))

    @cached_property
    def index_of(self) -> Mapping[Source, int]:
        """The place of each partition."""
        return {source: index for index, source in enumerate(self.sources)}

    @cached_property
    def ranks(self) -> Mapping[str, int]:
        """For each topic id, its rank among equal timestamps: by `topic_order`, then by name and id."""
        listed = {name: number for number, name in enumerate(self.topic_order)}
        ordered = sorted((listed.get(topic.name, len(listed)), topic) for topic, _ in self.topics)
        return {topic.topic_id: rank for rank, (_, topic) in enumerate(ordered)}

    @cached_property
    def _names(self) -> npt.NDArray[np.void]:
        names = np.zeros(len(self.sources), ADVANCE)
        names["topic"] = np.repeat(self._hashes, [partitions for _, partitions in self.topics])
        names["partition"] = [source.partition for source in self.sources]
        return names

    @cached_property
    def _hashes(self) -> Ints:
        return np.array([topic_hash(topic_id) for (_, topic_id), _ in self.topics], np.int64)

    @cached_property
    def indexes_by_hash(self) -> Mapping[int, range]:
        """The places of each topic's partitions, by its `topic_hash`."""
        bounds = pairwise(accumulate((partitions for _, partitions in self.topics), initial=0))
        return {hashed: range(*both) for hashed, both in zip(self._hashes.tolist(), bounds, strict=True)}

    @cached_property
    def _by_hash(self) -> Ints:
        """The hashes in ascending order, and each one's first index and number of partitions, as three rows."""
        rows = [(hashed, indexes.start, len(indexes)) for hashed, indexes in self.indexes_by_hash.items()]
        return np.array(sorted(rows), np.int64).T.copy()

    def indexes_of(self, entries: npt.NDArray[np.void]) -> Ints:
        """Returns the index of each partition in the entries of a sample record, or -1 if the layout lacks it."""
        topics, partitions = entries["topic"].copy(), entries["partition"].astype(np.int64)
        is_first = np.ones(len(topics) + 1, np.bool_)  # A topic's entries are usually adjacent, and need one search.
        np.not_equal(topics[1:], topics[:-1], out=is_first[1:-1])
        bounds = is_first.nonzero()[0]
        topics, lengths = topics[bounds[:-1]], bounds[1:] - bounds[:-1]
        hashes, starts, counts = self._by_hash.take(self._by_hash[0].searchsorted(topics), axis=1, mode="clip")
        is_known = partitions < (counts * (hashes == topics)).repeat(lengths)
        return np.where(is_known, starts.repeat(lengths) + partitions, -1)

    def advances(self, indexes: Ints, ends: Ints) -> npt.NDArray[np.void]:
        """Returns the entries of a sample record that give these partitions these end offsets."""
        entries = self._names.take(indexes)
        entries["end"] = ends
        return entries


@dataclass(frozen=True, kw_only=True, eq=False)
class SampleRecord:
    """An offset sample or a heartbeat. `advances` has the type `ADVANCE`. `is_standby` is false if a job wrote it."""

    time_ms: int
    advances: npt.NDArray[np.void]
    is_standby: bool = False


class LatePartition(NamedTuple):
    """A partition that joined the log at `time_ms`, with records older than earlier slices."""

    topic: str
    partition: int
    time_ms: int


@dataclass(frozen=True, kw_only=True, eq=False)
class KeyRecord:
    """The whole state of the log before this record, and the layout from here on.

    `at` is the offset that the writer expected this record to get. At any other offset, another sampler's record came
    first, so the state may be outdated and the record is void. `ends` has one offset for each place of the layout.
    `epochs` has a leader epoch in which each partition had that end offset, or -1. It does not affect the slices.
    Neither does `late`, which is for `totalorder status`.
    """

    at: int
    time_ms: int
    layout: Layout
    ends: Ints
    epochs: Ints | None = None
    late: tuple[LatePartition, ...] = ()
    is_standby: bool = False


def encode_record(record: SampleRecord | KeyRecord) -> bytes:
    """Returns the value of a record of the slice log. It has no key and no headers."""
    flags = _STANDBY if record.is_standby else 0
    if isinstance(record, KeyRecord):
        return _HEAD.pack(VERSION, flags | _KEY, record.time_ms) + _key_body(record)
    body = record.advances.tobytes()
    if len(body) >= _COMPRESS_FROM:
        flags, body = flags | _COMPRESSED, zstandard.compress(body, 1)
    return _HEAD.pack(VERSION, flags, record.time_ms) + body


def _key_body(key: KeyRecord) -> bytes:
    layout = key.layout
    head = {
        "at": key.at,
        "incarnation": layout.incarnation,
        "heartbeat_ms": layout.heartbeat_ms,
        "backlog_above": layout.backlog_above,
        "topic_by": layout.topic_by,
        "topic_order": layout.topic_order,
        "topics": [[*topic, partitions] for topic, partitions in layout.topics],
    }
    if key.epochs is not None:
        head["epochs"] = key.epochs.tolist()
    if key.late:
        head["late"] = key.late
    text = json.dumps(head, separators=(",", ":")).encode()
    return zstandard.compress(_LENGTH.pack(len(text)) + text + key.ends.astype("<i8").tobytes(), 3)


def is_key(value: bytes | None) -> bool:
    """Returns whether a value claims to be a key record, without decoding it."""
    return value is not None and len(value) > _HEAD.size and value[0] == VERSION and bool(value[1] & _KEY)


def sample_head(value: bytes | None) -> tuple[int, bool] | None:
    """Returns the time of what claims to be a sample record, and whether a standby wrote it, without decoding it."""
    if value is None or len(value) < _HEAD.size:
        return None
    version, flags, time_ms = _HEAD.unpack_from(value)
    return None if version != VERSION or flags & _KEY else (time_ms, bool(flags & _STANDBY))


def decode_record(value: bytes | None) -> SampleRecord | KeyRecord:
    """Decodes a record of the slice log. Raises WireError if no sampler of this format version can have written it."""
    try:
        version, flags, time_ms = _HEAD.unpack_from(value or b"")
        if version != VERSION or flags > _KEY | _STANDBY | _COMPRESSED:
            raise ValueError(f"it has version {version} and flags {flags}, but this release reads version {VERSION}")
        body, is_standby = (value or b"")[_HEAD.size :], bool(flags & _STANDBY)
        if flags & _KEY:
            return _key(body, time_ms, is_standby)
        _check_number(time_ms, 0, MAX_TIME_MS)
        advances = np.frombuffer(_decompressed(body) if flags & _COMPRESSED else body, ADVANCE)
        if len(advances) > MAX_CUT_SOURCES or _highest_end(advances) > MAX_OFFSET:
            raise ValueError("it has too many partitions, or an end offset is out of range")
        return SampleRecord(time_ms=time_ms, advances=advances, is_standby=is_standby)
    except _UNREADABLE as error:
        raise WireError(
            f"Invalid record in the slice log: {error!r:.200}",
            remedy="Only the job and `totalorder sample` may write to this topic. Find the other writer and revoke its "
            "access",
        ) from None


def _highest_end(advances: npt.NDArray[np.void]) -> int:
    if len(advances) > FEW_ADVANCES:
        return int(advances["end"].max())
    return int(max(advances["end"].tolist(), default=0))


def _decompressed(body: bytes) -> bytes:
    with suppress(zstandard.ZstdError):  # Usually the frame states its size, which saves a buffer of the largest size.
        if 0 < (size := zstandard.frame_content_size(body)) <= _MAX_ADVANCES_BYTES:
            with zstandard.ZstdDecompressor().stream_reader(body) as stream:
                if len(data := stream.read(size + 1)) == size:
                    return data
    with zstandard.ZstdDecompressor().stream_reader(body) as stream:
        return stream.read(_MAX_ADVANCES_BYTES + ADVANCE.itemsize)


def _key(body: bytes, time_ms: int, is_standby: bool) -> KeyRecord:
    head, column = unpacked(body, lambda head: 8 * sum(partitions for _, partitions in _layout(head).topics))
    ends = np.frombuffer(column, "<i8").astype(np.int64)
    _check_number(head["at"], 0, MAX_COUNT)
    _check_number(time_ms, 0, MAX_COUNT)
    if ends.min() < 0 or ends.max() > MAX_OFFSET:
        raise ValueError("an end offset is out of range")
    return KeyRecord(
        at=head["at"],
        time_ms=time_ms,
        layout=_layout(head),
        ends=ends,
        epochs=_epochs(head.get("epochs"), len(ends)),
        late=_late(head.get("late", ())),
        is_standby=is_standby,
    )


def _late(listed: Any) -> tuple[LatePartition, ...]:
    """An invalid list counts as empty, because readers that do not know the field accept the record."""
    try:
        late = tuple(LatePartition(*entry) for entry in listed)
        for topic, partition, time_ms in late:
            _check_text(topic, MAX_KAFKA_TOPIC_CHARS)
            _check_number(partition, 0, MAX_CUT_SOURCES)
            _check_number(time_ms, 0, MAX_TIME_MS)
    except TypeError, ValueError:
        return ()
    return late[-MAX_LATE:]


def _epochs(listed: object, count: int) -> Ints | None:
    """An invalid list counts as none, because readers that do not know the field accept the record."""
    if not isinstance(listed, list) or len(listed) != count or set(map(type, listed)) != {int}:
        return None
    return np.array(listed, np.int64) if min(listed) >= -1 and max(listed) <= _MAX_EPOCH else None


def _layout(head: Any) -> Layout:
    if not isinstance(head["topics"], list) or not isinstance(head["topic_order"], list):
        raise ValueError("topics and topic_order must be lists")
    return Layout(
        topics=tuple((KafkaTopic(name, topic_id), partitions) for name, topic_id, partitions in head["topics"]),
        topic_order=tuple(head["topic_order"]),
        topic_by=head["topic_by"],
        backlog_above=head["backlog_above"],
        heartbeat_ms=head["heartbeat_ms"],
        incarnation=head["incarnation"],
    )


def _check_number(value: object, minimum: int, maximum: int) -> None:
    if type(value) is not int or not minimum <= value <= maximum:
        raise ValueError("a number is out of range")


def _check_text(text: object, max_length: int) -> None:
    if not isinstance(text, str) or not 0 < len(text) <= max_length or not (text.isascii() and text.isprintable()):
        raise ValueError(f"a name or id is not 1 to {max_length} printable ASCII characters")

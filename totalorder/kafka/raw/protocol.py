"""Encodes ListOffsets, OffsetForLeaderEpoch and Metadata requests, and decodes the responses. Does no I/O.

The same request is sent hundreds of times a second, so it is encoded once. A response with a known layout is decoded
as arrays, because one Python object per partition costs 20 ms per sample at 1,000 partitions. Brokers from 2.8 to 4.1
support ListOffsets 6 and Metadata 11. Older brokers have no topic ids.
"""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple
from uuid import UUID

import numpy as np
import numpy.typing as npt

from totalorder.errors import Error

Ints = npt.NDArray[np.int64]

LIST_OFFSETS, METADATA = 2, 3
VERSIONS = {LIST_OFFSETS: 6, METADATA: 11}
"""The version of each required request, by API key."""
EPOCH_END = 23
"""The API key of OffsetForLeaderEpoch. It is sent only to brokers that report a change of leader epoch."""
NAMES = {LIST_OFFSETS: "ListOffsets", METADATA: "Metadata"}
LATEST, EARLIEST = -1, -2
"""Special timestamps that request the last stable offset and the log start offset."""
MAX_ANSWER_BYTES = 1 << 26
UNKNOWN_TOPIC = 3
CLIENT_ID = "totalorder-look"
"""The client id unless the user sets `client.id`."""

_SENT_VERSIONS = {**VERSIONS, EPOCH_END: 4}
_READ_COMMITTED = 1
_NO_OPERATIONS_NO_CREATION = bytes(2)
_NO_ID = bytes(16)
_ENTRY = np.dtype(
    [("partition", ">i4"), ("error", ">i2"), ("time", ">i8"), ("offset", ">i8"), ("epoch", ">i4"), ("tags", "u1")]
)


class ResponseError(Error):
    """A broker's response violates the protocol or does not match the request."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"Invalid response from a Kafka broker: {reason}",
            remedy="Check that the server at this address is an Apache Kafka broker, version 2.8 or newer",
        )


# --- offsets ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Offsets:
    """Columns in request order. `error` is 0 if the offset is valid. An offset or epoch of -1 means none."""

    offset: Ints
    error: Ints
    epoch: Ints
    throttle_ms: int


class _Shape(NamedTuple):
    """The layout of a response. Another response with the same size and fixed bytes has the same layout."""

    size: int
    throttle_at: int
    entries_at: Ints
    fixed_at: Ints
    fixed: npt.NDArray[np.uint8]


class OffsetsRequest:
    """A read_committed ListOffsets request to one broker."""

    def __init__(
        self,
        asked: Sequence[tuple[str, int]],
        time_ms: int = LATEST,
        *,
        epochs: Sequence[int] | None = None,
        client_id: str = CLIENT_ID,
    ) -> None:
        """Encodes a request for the distinct (topic, partition) pairs in `asked`.

        `time_ms` selects the first offset with at least this timestamp, or is LATEST or EARLIEST. `epochs` has each
        partition's current leader epoch. A broker that knows another epoch responds with an error (KIP-320).
        """
        self._places: dict[str, dict[int, int]] = {}
        for place, (topic, partition) in enumerate(asked):
            self._places.setdefault(topic, {})[partition] = place
        self._partitions = np.array([partition for _, partition in asked], np.int64)
        self._shape: _Shape | None = None
        self._last: tuple[bytes, Offsets] | None = None
        self.request = _framed(LIST_OFFSETS, self._body(time_ms, epochs or [-1] * len(asked)), client_id)

    def _body(self, time_ms: int, epochs: Sequence[int]) -> bytes:
        parts = [struct.pack(">ib", -1, _READ_COMMITTED), uvarint(len(self._places) + 1)]
        for topic, places in self._places.items():
            parts += [_compact(topic), uvarint(len(places) + 1)]
            parts += [struct.pack(">iiqB", partition, epochs[at], time_ms, 0) for partition, at in places.items()]
            parts.append(b"\0")
        return b"".join([*parts, b"\0"])

    def read(self, answer: bytes) -> Offsets:
        """Decodes a response without its length prefix. Repeated bytes give the same object. Raises ResponseError."""
        if self._last is not None and self._last[0] == answer:
            return self._last[1]
        found = self._read_as_before(answer)
        if found is None:
            self._shape = self._walked(answer)
            found = self._read_as_before(answer)
        if found is None:
            raise ResponseError("its fields are inconsistent")
        self._last = (answer, found)
        return found

    def _read_as_before(self, answer: bytes) -> Offsets | None:
        shape = self._shape
        if shape is None or len(answer) != shape.size:
            return None
        if not np.array_equal(np.frombuffer(answer, np.uint8)[shape.fixed_at], shape.fixed):
            return None
        # This view has an entry at every byte offset, so indexing it copies each entry in one piece.
        entries = np.ndarray((max(0, shape.size - _ENTRY.itemsize + 1),), _ENTRY, answer, strides=(1,))[
            shape.entries_at
        ]
        if entries["tags"].any() or not np.array_equal(entries["partition"], self._partitions):
            return None
        (throttle_ms,) = struct.unpack_from(">i", answer, shape.throttle_at)
        return Offsets(
            offset=_checked(entries["offset"].astype(np.int64)),
            error=entries["error"].astype(np.int64),
            epoch=_checked(entries["epoch"].astype(np.int64)),
            throttle_ms=max(0, throttle_ms),
        )

    def _walked(self, answer: bytes) -> _Shape:
        at = Cursor(answer)
        at.header(LIST_OFFSETS)
        throttle_at = at.skip(4)
        entries_at, left = np.full(len(self._partitions), -1, np.int64), len(self._partitions)
        for _ in range(at.count()):
            places = self._places.get(at.text(), {})
            for _ in range(at.count()):
                start = at.skip(_ENTRY.itemsize - 1)
                place = places.get(struct.unpack_from(">i", answer, start)[0], -1)
                if place < 0 or entries_at[place] >= 0:
                    raise ResponseError("it has a duplicate partition, or one that was not requested")
                if at.skip(1) and answer[at.at - 1]:
                    raise ResponseError("an offset has tagged fields, which this protocol version does not define")
                entries_at[place], left = start, left - 1
            at.tags()
        at.tags()
        at.end()
        if left:
            raise ResponseError(f"{left} of the requested partitions are missing")
        return _shape_of(answer, throttle_at, entries_at)


def _shape_of(answer: bytes, throttle_at: int, entries_at: Ints) -> _Shape:
    data = np.frombuffer(answer, np.uint8)
    fixed = np.ones(len(data), np.bool_)
    fixed[throttle_at : throttle_at + 4] = False
    fixed[(entries_at[:, None] + np.arange(_ENTRY.itemsize)).ravel()] = False
    fixed_at = np.flatnonzero(fixed)
    return _Shape(len(data), throttle_at, entries_at, fixed_at, data[fixed_at])


def _checked(numbers: Ints) -> Ints:
    if len(numbers) and int(numbers.min()) < -1:
        raise ResponseError("an offset or a leader's epoch is less than -1")
    return numbers


# --- leader epochs ----------------------------------------------------------------------------------------------------


class EpochQuery(NamedTuple):
    """Asks the leader of epoch `current` where the earlier epoch `epoch` ends in its log."""

    topic: str
    partition: int
    current: int
    epoch: int


class EpochEnd(NamedTuple):
    """The log's latest epoch up to the requested one, and the offset at which it ends. Both are -1 if unknown."""

    error: int
    epoch: int
    offset: int


def epochs_request(queries: Sequence[EpochQuery], client_id: str = CLIENT_ID) -> bytes:
    """Encodes an OffsetForLeaderEpoch request for distinct partitions."""
    topics: dict[str, list[bytes]] = {}
    for topic, partition, current, epoch in queries:
        topics.setdefault(topic, []).append(struct.pack(">iiiB", partition, current, epoch, 0))
    entries = [_compact(name) + uvarint(len(parts) + 1) + b"".join(parts) + b"\0" for name, parts in topics.items()]
    return _framed(EPOCH_END, struct.pack(">i", -1) + uvarint(len(topics) + 1) + b"".join(entries) + b"\0", client_id)


def read_epochs(queries: Sequence[EpochQuery], answer: bytes) -> list[EpochEnd]:
    """Decodes a response without its length prefix, in the order of the queries. Raises ResponseError."""
    at = Cursor(answer)
    at.header(EPOCH_END)
    at.skip(4)
    found = {}
    for _ in range(at.count()):
        topic = at.text()
        for _ in range(at.count()):
            error, partition = at.number(">h"), at.number(">i")
            found[topic, partition] = EpochEnd(error, at.number(">i"), at.number(">q"))
            at.tags()
        at.tags()
    at.tags()
    at.end()
    if found.keys() != {query[:2] for query in queries}:
        raise ResponseError("its partitions are not the requested ones")
    return [found[query.topic, query.partition] for query in queries]


# --- topics -----------------------------------------------------------------------------------------------------------


class Address(NamedTuple):
    """The address of a broker."""

    host: str
    port: int


class TopicMetadata(NamedTuple):
    """A topic's id, formatted as a UUID, and each partition's leader (a broker id or -1) and leader epoch."""

    topic_id: str
    leaders: tuple[int, ...]
    epochs: tuple[int, ...] = ()

    def epoch(self, partition: int) -> int:
        """Returns the partition's leader epoch, or -1 if it is unknown."""
        return self.epochs[partition] if partition < len(self.epochs) else -1


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """One broker's metadata. `topics` has the requested topics that exist, and `errors` has codes for unclear ones."""

    brokers: dict[int, Address]
    topics: dict[str, TopicMetadata]
    errors: dict[str, int]


def merged(known: Cluster | None, reported: Cluster) -> Cluster:
    """Returns the metadata `reported`, but keeps each known leader that has a higher epoch.

    A broker that is cut off from the controller still names itself as the leader of the partitions that it has lost.
    """
    if known is None:
        return reported
    topics, brokers = dict(reported.topics), dict(reported.brokers)
    for name, new in reported.topics.items():
        old = known.topics.get(name)
        if old is None or old.topic_id != new.topic_id or old.epochs == new.epochs:
            continue
        leaders, epochs = list(new.leaders), list(new.epochs)
        for partition, (before, now) in enumerate(zip(old.epochs, new.epochs, strict=False)):
            if 0 <= now < before:
                leader = leaders[partition] = old.leaders[partition]
                epochs[partition] = before
                if leader in known.brokers:
                    brokers[leader] = known.brokers[leader]
        topics[name] = TopicMetadata(new.topic_id, tuple(leaders), tuple(epochs))
    return Cluster(brokers=brokers, topics=topics, errors=reported.errors)


def metadata_request(topics: Iterable[str], client_id: str = CLIENT_ID) -> bytes:
    """Encodes a request for the ids, partitions and leaders of these topics, with automatic creation disabled."""
    names = sorted(set(topics))
    entries = [_NO_ID + _compact(name) + b"\0" for name in names]
    body = uvarint(len(names) + 1) + b"".join(entries) + _NO_OPERATIONS_NO_CREATION + b"\0"
    return _framed(METADATA, body, client_id)


def read_metadata(answer: bytes) -> Cluster:
    """Decodes a response without its length prefix. Raises ResponseError."""
    at = Cursor(answer)
    at.header(METADATA)
    at.skip(4)
    brokers = dict(_broker(at) for _ in range(at.count()))
    at.text()  # cluster id
    at.skip(4)  # controller id
    topics: dict[str, TopicMetadata] = {}
    errors: dict[str, int] = {}
    for _ in range(at.count()):
        code, name, topic = _topic(at)
        if name in topics or name in errors:
            raise ResponseError("it has a topic twice")
        if code == 0:
            topics[name] = topic
        elif code != UNKNOWN_TOPIC:
            errors[name] = code
    at.tags()
    at.end()
    return Cluster(brokers=brokers, topics=topics, errors=errors)


def _broker(at: "Cursor") -> tuple[int, Address]:
    number, host, port = at.number(">i"), at.text(), at.number(">i")
    at.text()  # rack
    at.tags()
    if not host or not 0 < port < 1 << 16:
        raise ResponseError(f"broker {number} has no address")
    return number, Address(host, port)


def _topic(at: "Cursor") -> tuple[int, str, TopicMetadata]:
    code, name = at.number(">h"), at.text()
    topic_id = str(UUID(bytes=at.bytes(16)))
    at.skip(1)  # is_internal
    leaders = dict(_leader(at) for _ in range(at.count()))
    at.skip(4)  # authorized operations
    at.tags()
    if sorted(leaders) != list(range(len(leaders))) or (code == 0 and not leaders):
        raise ResponseError(f"the partitions of topic {name!r} have gaps")
    ordered = [leaders[partition] for partition in range(len(leaders))]
    return code, name, TopicMetadata(topic_id, tuple(each[0] for each in ordered), tuple(each[1] for each in ordered))


def _leader(at: "Cursor") -> tuple[int, tuple[int, int]]:
    at.skip(2)  # error code: the partition has no leader, or a replica is unavailable
    partition, leader, epoch = at.number(">i"), at.number(">i"), at.number(">i")
    for _ in range(3):  # replicas, in-sync replicas, offline replicas
        at.skip(4 * at.count())
    at.tags()
    return partition, (leader, epoch)


# --- bytes ------------------------------------------------------------------------------------------------------------


def _framed(key: int, body: bytes, client_id: str) -> bytes:
    # The API key doubles as the correlation id, because only one request is in flight.
    name = client_id.encode()
    head = struct.pack(">hhih", key, _SENT_VERSIONS[key], key, len(name)) + name + b"\0"
    return struct.pack(">i", len(head) + len(body)) + head + body


def uvarint(number: int) -> bytes:
    """Encodes an unsigned number."""
    if number < 0x80:
        return number.to_bytes()
    out = bytearray()
    while number >= 0x80:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*out, number])


def _compact(text: str) -> bytes:
    encoded = text.encode()
    return uvarint(len(encoded) + 1) + encoded


class Cursor:
    """Reads a response from front to back. Reading past the end raises ResponseError."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.at = 0

    def skip(self, size: int) -> int:
        """Skips `size` bytes and returns where they start."""
        start = self.at
        if size < 0 or start + size > len(self._data):
            raise ResponseError("it is truncated")
        self.at = start + size
        return start

    def bytes(self, size: int) -> bytes:
        start = self.skip(size)
        return self._data[start : self.at]

    def number(self, form: str) -> int:
        number: int = struct.unpack_from(form, self._data, self.skip(struct.calcsize(form)))[0]
        return number

    def uvarint(self) -> int:
        if self.at < len(self._data) and (number := self._data[self.at]) < 0x80:
            self.at += 1
            return number
        number = 0
        for shift in range(0, 35, 7):
            byte = self._data[self.skip(1)]
            number |= (byte & 0x7F) << shift
            if byte < 0x80:
                return number
        raise ResponseError("a number is too long")

    def count(self) -> int:
        """Reads an array length. Each entry must take at least one byte."""
        count = max(0, self.uvarint() - 1)
        if count > len(self._data) - self.at:
            raise ResponseError("it is truncated")
        return count

    def text(self) -> str:
        """Reads a compact string. A null string gives ""."""
        try:
            return self.bytes(max(0, self.uvarint() - 1)).decode()
        except UnicodeDecodeError:
            raise ResponseError("a name is not UTF-8") from None

    def tags(self) -> None:
        """Skips tagged fields, which only newer clients understand."""
        for _ in range(self.uvarint()):
            self.uvarint()
            self.skip(self.uvarint())

    def header(self, key: int) -> None:
        if self.number(">i") != key:
            raise ResponseError("its correlation id does not match the request")
        self.tags()

    def end(self) -> None:
        if self.at != len(self._data):
            raise ResponseError("it is longer than it should be")

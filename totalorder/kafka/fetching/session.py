"""Encodes the Fetch requests to one broker and decodes its responses. Does no I/O.

In a fetch session (KIP-227), a request names only the partitions that changed, and a response only those with news.
"""

import struct
from collections.abc import Sequence
from typing import Any, NamedTuple
from uuid import UUID

from totalorder.kafka.connection.protocol import FETCH, FixedCursor, ResponseCursor, ResponseError, uvarint
from totalorder.kafka.topic_ids import NamedPartition

BY_NAME, BY_ID = 11, 13
"""The versions of Fetch in use. Kafka 3.1 and newer support both."""
_MAX_EPOCH = (1 << 31) - 1
_REQUEST, _RESPONSE = struct.Struct(">iiiibii"), struct.Struct(">ihi")
_ENTRY_BY_NAME, _ENTRY_BY_ID = struct.Struct(">iiqqi"), struct.Struct(">iiqiqix")
_USUAL_START, _USUAL_PARTITION = struct.Struct(">iBihi"), struct.Struct(">ih8xq8xBi")
"""The starts of a response by id and of its partitions, without tagged fields and aborted transactions."""
_PARTITION, _ABORTED, _INT = struct.Struct(">ih8xq8x"), struct.Struct(">qq"), struct.Struct(">i")
_SHORT_LENGTHS = [uvarint(length + 1) for length in range(0x7F)]

new_tuple = tuple.__new__
"""Creates a named tuple in half the time of its class."""


class Entry(NamedTuple):
    """What is requested of a partition."""

    topic_id: str
    leader_epoch: int
    offset: int
    max_bytes: int


class Reply(NamedTuple):
    """A partition in a response. Its batches lie from `begin` to `end`. `replica` is the broker to ask, or -1."""

    at: NamedPartition
    entry: Entry
    error: int
    stable_offset: int
    aborted: Sequence[tuple[int, int]]
    replica: int
    begin: int
    end: int


class Response(NamedTuple):
    """A Fetch response."""

    throttle_ms: int
    error: int
    replies: list[Reply]


class FetchSession:
    """The partitions that are wanted from a broker, and what it knows of them. Requests and responses alternate."""

    def __init__(self, client_id: str, rack: str, *, is_incremental: bool, is_committed: bool = True) -> None:
        self._isolation = int(is_committed)
        self._is_incremental = is_incremental
        self._framing = {version: _framing(version, client_id.encode(), rack.encode()) for version in (BY_NAME, BY_ID)}
        self.version = BY_ID
        self.wanted: dict[NamedPartition, Entry] = {}
        """Ordered by last change, so that without a session the partitions that were just served come last."""
        self._changed: dict[NamedPartition, None] = {}
        self.sent: dict[NamedPartition, Entry] = {}
        """What the last request has asked for, including the partitions that it did not have to repeat."""
        self._topics: dict[str, tuple[str, bytes]] = {}
        """The id and the encoded form of each topic in the session."""
        self._names: dict[bytes, str] = {}
        self._id = self._epoch = 0
        self._is_stale = False

    def want(self, at: NamedPartition, entry: Entry | None) -> None:
        """Sets what the next requests ask of a partition. None removes it."""
        if entry == self.wanted.get(at):
            return
        self.wanted.pop(at, None)
        self._changed[at] = None
        if entry is not None:
            self.wanted[at] = entry
            if at.topic in self._topics and self._topics[at.topic][0] != entry.topic_id:
                self.restart()

    def restart(self) -> None:
        """Makes the next request name all partitions, which replaces the broker's session."""
        self._is_stale = True

    def request(self, wait_ms: int, min_bytes: int, max_bytes: int) -> bytes:
        """Returns the next request, with its length prefix."""
        if self._is_stale or not self._id:
            self._epoch, self._is_stale = 0 if self._is_incremental else -1, False
            self._changed, self.sent, self._topics, self._names = dict.fromkeys(self.wanted), {}, {}, {}
        added: list[tuple[bytes, list[bytes]]] = []
        removed: list[tuple[bytes, list[bytes]]] = []
        for at in self._changed:
            if (entry := self.wanted.get(at)) == self.sent.get(at):
                continue
            if entry is None:
                listed, entry, encoded = removed, self.sent.pop(at), _INT.pack(at.partition)
            else:
                listed, self.sent[at], encoded = added, entry, self._entry(at.partition, entry)
            topic = self._topic(at.topic, entry.topic_id)
            if not listed or listed[-1][0] != topic:  # A topic may repeat, which keeps the order of the partitions.
                listed.append((topic, []))
            listed[-1][1].append(encoded)
        self._changed = {}
        head, tags, tail = self._framing[self.version]
        pieces = [head, _REQUEST.pack(-1, wait_ms, min_bytes, max_bytes, self._isolation, self._id, self._epoch)]
        for listed in (added, removed):
            pieces.append(self._length(len(listed)))
            for topic, entries in listed:
                pieces += (topic, self._length(len(entries)), *entries, tags)
        body = b"".join(pieces) + tail
        return _INT.pack(len(body)) + body

    def last_request(self) -> bytes | None:
        """Returns the request that closes the broker's session, or None if there is none."""
        self.wanted, self._is_incremental, self._is_stale = {}, False, True
        return self.request(0, 0, 0) if self._id else None

    def _length(self, length: int) -> bytes:
        if self.version != BY_ID:
            return length.to_bytes(4)
        return _SHORT_LENGTHS[length] if length < len(_SHORT_LENGTHS) else uvarint(length + 1)

    def _entry(self, partition: int, entry: Entry) -> bytes:
        if self.version == BY_ID:
            return _ENTRY_BY_ID.pack(partition, entry.leader_epoch, entry.offset, -1, -1, entry.max_bytes)
        return _ENTRY_BY_NAME.pack(partition, entry.leader_epoch, entry.offset, -1, entry.max_bytes)

    def _topic(self, name: str, topic_id: str) -> bytes:
        known = self._topics.get(name)
        if known is None or known[0] != topic_id:
            key = UUID(topic_id).bytes if self.version == BY_ID else name.encode()
            self._names[key] = name
            known = self._topics[name] = topic_id, key if self.version == BY_ID else len(key).to_bytes(2) + key
        return known[1]

    def read(self, answer: bytes | memoryview) -> Response:
        """Decodes the response to the last request, without its length prefix. Raises ResponseError."""
        session_id, response = (self.version == BY_ID and self._read_usual(answer)) or self._read_any(answer)
        if response.error:
            self.restart()
        else:
            self._id, self._epoch = session_id, self._epoch % _MAX_EPOCH + 1
        return response

    def _read_any(self, answer: bytes | memoryview) -> tuple[int, Response]:
        """Returns the session's id and the response."""
        at = ResponseCursor(answer) if self.version == BY_ID else FixedCursor(answer)
        at.header(FETCH)
        throttle_ms, error, session_id = _RESPONSE.unpack_from(answer, at.skip(_RESPONSE.size))
        replies = {}
        for _ in range(at.count()):
            topic = self._names.get(at.bytes(16 if self.version == BY_ID else at.number(">h")), "")
            for _ in range(at.count()):
                partition, *fields = _read_partition(answer, at)
                place = new_tuple(NamedPartition, (topic, partition))
                if place in replies or (entry := self.sent.get(place)) is None:
                    raise ResponseError("it has a duplicate partition, or one that was not requested")
                replies[place] = new_tuple(Reply, (place, entry, *fields))
            at.tags()
        at.tags()
        at.end()
        return session_id, Response(throttle_ms, error, list(replies.values()))

    def _read_usual(self, answer: bytes | memoryview) -> tuple[int, Response] | None:
        """Does the same much faster. Returns None for aborted transactions, tagged fields and anything invalid."""
        replies = {}
        try:
            key, tags, throttle_ms, error, session_id = _USUAL_START.unpack_from(answer)
            topics, at = _length_at(answer, _USUAL_START.size)
            for _ in range(topics):
                topic = self._names[bytes(answer[at : at + 16])]
                partitions, at = _length_at(answer, at + 16)
                for _ in range(partitions):
                    partition, code, stable, aborted, replica = _USUAL_PARTITION.unpack_from(answer, at)
                    size, begin = _length_at(answer, at + _USUAL_PARTITION.size)
                    place, end = new_tuple(NamedPartition, (topic, partition)), begin + size
                    if aborted > 1 or answer[end] or place in replies:
                        return None
                    replies[place] = new_tuple(Reply, (place, self.sent[place], code, stable, (), replica, begin, end))
                    at = end + 1
                tags |= answer[at]
                at += 1
            if key != FETCH or tags or answer[at] or at + 1 != len(answer):
                return None
        except LookupError, struct.error, ResponseError:
            return None
        return session_id, new_tuple(Response, (throttle_ms, error, list(replies.values())))


def _framing(version: int, client_id: bytes, rack: bytes) -> tuple[bytes, bytes, bytes]:
    """Returns the start of every request, an empty list of tagged fields, and the end of every request."""
    tags = b"\0" if version == BY_ID else b""
    head = struct.pack(">hhih", FETCH, version, FETCH, len(client_id)) + client_id + tags
    rack_length = uvarint(len(rack) + 1) if version == BY_ID else len(rack).to_bytes(2)
    return head, tags, rack_length + rack + tags


def _read_partition(answer: bytes | memoryview, at: ResponseCursor) -> tuple[Any, ...]:
    """Returns a partition's number, and its Reply from `error` on."""
    partition, code, stable = _PARTITION.unpack_from(answer, at.skip(_PARTITION.size))
    aborted = []
    for _ in range(at.count()):
        aborted.append(_ABORTED.unpack_from(answer, at.skip(_ABORTED.size)))
        at.tags()
    (replica,) = _INT.unpack_from(answer, at.skip(4))
    begin, end = at.skip(at.count()), at.at
    at.tags()
    return partition, code, stable, tuple(aborted), replica, begin, end


def _length_at(answer: bytes | memoryview, at: int) -> tuple[int, int]:
    """Returns a compact length, which is 0 for null, and the index after it."""
    low, high = answer[at], answer[at + 1]
    if 0 < low < 0x80:
        return low - 1, at + 1
    if low and 0 < high < 0x80:
        return (high << 7) + (low & 0x7F) - 1, at + 2
    cursor = ResponseCursor(answer)
    cursor.skip(at)
    return cursor.count(), cursor.at

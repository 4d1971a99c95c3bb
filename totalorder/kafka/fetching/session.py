"""Encodes the Fetch requests to one broker and decodes its responses. Does no I/O.

In a fetch session (KIP-227), a request names only the partitions that changed, and a response only those with news.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple
from uuid import UUID

from totalorder.kafka.connection.protocol import FETCH, Cursor, FixedCursor, ResponseError, uvarint
from totalorder.kafka.topic_ids import NamedPartition

BY_NAME, BY_ID = 11, 13
"""The versions of Fetch in use. Kafka 3.1 and newer support both."""
_MAX_EPOCH = (1 << 31) - 1
_REQUEST, _RESPONSE = struct.Struct(">iiiibii"), struct.Struct(">ihi")
_ENTRY_BY_NAME, _ENTRY_BY_ID = struct.Struct(">iiqqi"), struct.Struct(">iiqiqix")
_USUAL = struct.Struct(">ih8xq8xBiBB")
"""The start of a partition in a response by id, unless it lists aborted transactions."""
_PARTITION, _ABORTED, _INT = struct.Struct(">ih8xq8x"), struct.Struct(">qq"), struct.Struct(">i")


_Fields = tuple[int, tuple[int, int, Sequence[tuple[int, int]], int, int, int]]
"""A partition's number, and its Reply from `error` on."""
_new = tuple.__new__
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
        self._client_id, self._rack, self._is_incremental = client_id.encode(), rack.encode(), is_incremental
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
        is_flexible = self.version == BY_ID
        tags = b"\0" * is_flexible
        pieces = [struct.pack(">hhih", FETCH, self.version, FETCH, len(self._client_id)), self._client_id, tags]
        pieces.append(_REQUEST.pack(-1, wait_ms, min_bytes, max_bytes, self._isolation, self._id, self._epoch))
        for listed in (added, removed):
            pieces.append(self._length(len(listed), 4))
            for topic, entries in listed:
                pieces += (topic, self._length(len(entries), 4), *entries, tags)
        body = b"".join([*pieces, self._length(len(self._rack), 2), self._rack, tags])
        return _INT.pack(len(body)) + body

    def last_request(self) -> bytes | None:
        """Returns the request that closes the broker's session, or None if there is none."""
        self.wanted, self._is_incremental, self._is_stale = {}, False, True
        return self.request(0, 0, 0) if self._id else None

    def _length(self, length: int, size: int) -> bytes:
        return uvarint(length + 1) if self.version == BY_ID else length.to_bytes(size)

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

    def read(self, answer: bytes) -> Response:
        """Decodes the response to the last request, without its length prefix. Raises ResponseError."""
        at = Cursor(answer) if self.version == BY_ID else FixedCursor(answer)
        at.header(FETCH)
        throttle_ms, error, session_id = _RESPONSE.unpack_from(answer, at.skip(_RESPONSE.size))
        replies = {}
        for _ in range(at.count()):
            topic = self._names.get(at.bytes(16 if self.version == BY_ID else at.number(">h")), "")
            for _ in range(at.count()):
                partition, fields = (self.version == BY_ID and _read_usual(answer, at)) or _read_partition(answer, at)
                place = _new(NamedPartition, (topic, partition))
                if place in replies or (entry := self.sent.get(place)) is None:
                    raise ResponseError("it has a duplicate partition, or one that was not requested")
                replies[place] = _new(Reply, (place, entry, *fields))
            at.tags()
        at.tags()
        at.end()
        if error:
            self.restart()
        else:
            self._id, self._epoch = session_id, self._epoch % _MAX_EPOCH + 1
        return Response(throttle_ms, error, list(replies.values()))


def _read_partition(answer: bytes, at: Cursor) -> _Fields:
    partition, code, stable = _PARTITION.unpack_from(answer, at.skip(_PARTITION.size))
    aborted = []
    for _ in range(at.count()):
        aborted.append(_ABORTED.unpack_from(answer, at.skip(_ABORTED.size)))
        at.tags()
    (replica,) = _INT.unpack_from(answer, at.skip(4))
    begin, end = at.skip(at.count()), at.at
    at.tags()
    return partition, (code, stable, aborted, replica, begin, end)


def _read_usual(answer: bytes, at: Cursor) -> _Fields | None:
    """Does the same in one step, if there are less than 16 kB of records and no aborted transactions or tags."""
    if (begin := at.at + _USUAL.size) >= len(answer):
        return None
    partition, code, stable, aborted, replica, low, high = _USUAL.unpack_from(answer, at.at)
    begin, length = (begin - 1, low) if low < 0x80 else (begin, low - 0x80 + (high << 7))
    end = begin + length - 1
    if aborted > 1 or not 0 < length < 1 << 14 or end >= len(answer) or answer[end]:
        return None
    at.at = end + 1
    return partition, (code, stable, (), replica, begin, end)

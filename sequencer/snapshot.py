"""Snapshots of the sequencer's state on `<domain>.state`, which let recovery start without the full history.

The job writes its state after a batch, in parts. Once that batch is completely on the stamps topic, the job
writes a *mark*. The mark completes the snapshot and holds the rest of a checkpoint: the offsets of the event partitions
and the batch's location on the stamps topic. Older snapshots are then obsolete. A snapshot contains the digests of its
batch, which recovery compares with the stamps (recovery.py, docs/adr/0016).
"""

import json
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import Any

import pyarrow as pa

from totalorder.errors import LimitExceeded, StateError, WireError
from totalorder.sequencer.state import Shard, State, decode_shard, encode_cold, encode_hot
from totalorder.sequencer.state_validation import sound_state
from totalorder.sequencer.wire.cuts import Cut
from totalorder.sequencer.wire.limits import (
    MAX_ANSWER_BYTES,
    MAX_CONTROL_KEYS,
    MAX_COUNT,
    MAX_CUT_SOURCES,
    MAX_JSON_UNITS,
    MAX_KAFKA_TOPIC_CHARS,
    MAX_PART_BYTES,
    MAX_PARTS,
    MAX_STAMPS_PARTITIONS,
    MAX_STATE_BYTES,
    MAX_TOPIC_ID_CHARS,
)
from totalorder.sequencer.wire.safe_json import parse_json
from totalorder.sequencer.wire.stamps import DIGEST_BYTES, Source
from totalorder.sequencer.wire.stamps_codec import WireRecord

VERSION = 1
PART, MARK = "part", "mark"
_LEVEL = 3
_LENGTH = struct.Struct("<Q")
_FOREIGN = "Only the sequencer may write to this topic. Find the other writer and revoke its access"
_SMALL_BYTES, _MAX_TIMES, _AT_ONCE_BYTES = 16_000_000, 200, 1 << 20
"""Limits on decompression. Counters of idle topics compress to almost nothing, names and numbers to about a tenth."""
_UNITS_A_BYTE = 8
"""JSON values allowed per compressed byte (safe_json.py). A subscription has 26 values and takes at least 7 bytes."""
_PART_OVERHEAD = 500
"""An upper bound on the memory overhead of one part, in bytes."""


@dataclass(frozen=True, kw_only=True)
class SnapshotMark:
    """Confirms that the state after `batch` is written and that the batch is fully stamped.

    Attributes:
        cut: The last completed cut.
        ends: The cut's end offsets in the event partitions being read and in the control topic.
        starts: The start offsets of event partitions that do not start at 0.
        topic_order: The topic order that breaks ties.
        stamps_begins: For each stamps partition, an offset that precedes every later batch, and usually this one too.
        stamps_ends: Similar offsets after this batch, or None if later batches may already have started.
        keys: The fingerprints of the control keys in use (signing.py).
    """

    domain: str
    incarnation: int
    batch: int
    cut: int
    ends: Mapping[Source, int]
    starts: Mapping[Source, int]
    topic_order: tuple[str, ...]
    stamps_begins: tuple[int, ...]
    stamps_ends: tuple[int, ...] | None
    keys: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Snapshot:
    """A mark and its validated state. The state lacks the co-subscription counts, which `with_counts` fills in."""

    mark: SnapshotMark
    state: State


def encode_parts(state: State, max_part_bytes: int = MAX_PART_BYTES) -> Iterator[WireRecord]:
    """Yields the records of a state, in order."""
    hot, config = encode_hot(state.hot), state.cold.config
    # The counts can be recomputed from the subscriptions, and can be larger than the rest of the state.
    raw = b"".join((_LENGTH.pack(len(hot)), hot, encode_cold(replace(state.cold, counts={}))))
    packed = bytes(pa.Codec("zstd", compression_level=_LEVEL).compress(raw, asbytes=True))
    begins = range(0, len(packed), max_part_bytes)
    for part, begin in enumerate(begins):
        yield WireRecord.of(
            packed[begin : begin + max_part_bytes],
            kind=PART,
            version=VERSION,
            incarnation=config.incarnation,
            batch=state.hot.batch,
            shard=0,
            digest=_digest_of(raw),
            part=part,
            parts=len(begins),
        )


def encode_mark(mark: SnapshotMark) -> WireRecord:
    """Returns the record for a mark. Its JSON has the mark's fields in their order, and the constant `shards`."""
    head = {"domain": mark.domain, "incarnation": mark.incarnation, "batch": mark.batch, "shards": 1}
    content = head | vars(mark) | {"ends": _by_topic(mark.ends), "starts": _by_topic(mark.starts)}
    value = json.dumps(content, separators=(",", ":")).encode()
    return WireRecord.of(value, kind=MARK, version=VERSION, incarnation=mark.incarnation, batch=mark.batch)


def decode_mark(value: bytes | None, headers: Mapping[str, bytes], domain: str) -> SnapshotMark | None:
    """Decodes a mark from the state topic. Returns None for a part, and raises WireError for any other record."""
    if _kind(headers) == PART:
        return None
    try:
        return _mark(parse_json(value or b"", MAX_ANSWER_BYTES), domain)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise WireError(f"Cannot read a snapshot mark on {domain}.state: {error!r:.200}", remedy=_FOREIGN) from None


def cut_of(mark: SnapshotMark) -> Cut:
    """Returns an empty cut at the mark's end offsets. Raises StateError if they do not form a valid cut."""
    sources, ends = tuple(mark.ends), tuple(mark.ends.values())
    try:
        return Cut.of(
            domain=mark.domain,
            incarnation=mark.incarnation,
            cut=mark.cut,
            sources=sources,
            begins=ends,
            ends=ends,
            looks=(),
            topic_order=mark.topic_order,
        )
    except (ValueError, LimitExceeded) as error:
        raise StateError(f"Snapshot mark has an invalid cut: batch {mark.batch}: {error}", remedy=_FOREIGN) from None


@dataclass(eq=False)
class SnapshotAssembler:
    """Reassembles a mark's snapshot from the records of the state topic, read in order.

    A replayed batch writes its state again. Parts with equal content are interchangeable. Releases up to 0.12 could
    divide the state among several shards, each of which wrote its own parts.
    """

    mark: SnapshotMark
    _attempts: dict[tuple[int, str, int], dict[int, bytes]] = field(default_factory=dict)
    """The parts received so far, by shard, digest and number of parts."""
    _held: int = 0

    def add(self, value: bytes | None, headers: Mapping[str, bytes]) -> None:
        """Adds the next record. Raises WireError if it is malformed or the state exceeds its size limit."""
        if _kind(headers) != PART:
            return
        try:
            incarnation, batch, shard, part, parts = (
                _number(headers[name]) for name in ("incarnation", "batch", "shard", "part", "parts")
            )
            digest = headers["digest"].decode("ascii")
        except KeyError, ValueError:
            raise self._error("its part headers are missing or malformed") from None
        if (incarnation, batch) != (self.mark.incarnation, self.mark.batch):
            return
        if value is None or not (part < parts <= MAX_PARTS and shard < len(self.mark.stamps_begins)):
            raise self._error(f"it is part {part} of {parts} of shard {shard}")
        self._held += len(value) + _PART_OVERHEAD
        if self._held > MAX_STATE_BYTES:
            raise self._error(f"the parts of batch {batch} have more than {MAX_STATE_BYTES} bytes")
        key = (shard, digest, parts)
        self._attempts.setdefault(key, {})[part] = value

    def snapshot(self) -> Snapshot:
        """Returns the snapshot. Raises StateError or WireError if parts are missing, corrupt or contradictory."""
        found: dict[int, tuple[bytes, int]] = {}
        for (shard, digest, parts), values in self._attempts.items():
            if len(values) < parts:
                continue
            packed = b"".join(values[part] for part in range(parts))
            content = _unpacked(packed)
            if _digest_of(content) != digest:
                raise self._error(f"the state of shard {shard} does not match its digest")
            content_and_limit = content, MAX_JSON_UNITS + _UNITS_A_BYTE * len(packed)
            if found.setdefault(shard, content_and_limit)[0] != content:
                raise StateError(
                    f"Conflicting snapshot: {self._name} has two different states for shard {shard}", remedy=_FOREIGN
                )
        self._attempts.clear()

        shards = {number: _shard(*found.pop(number)) for number in sorted(found)}
        expected = shards[0].shards if 0 in shards else 1
        if (missing := next((number for number in range(expected) if number not in shards), None)) is not None:
            raise StateError(f"Incomplete snapshot: {self._name} lacks the state of shard {missing}", remedy="")
        state = sound_state(list(shards.values()), self.mark.domain, self.mark.batch, self._name)
        return Snapshot(mark=self.mark, state=state)

    @property
    def _name(self) -> str:
        return f"the snapshot of batch {self.mark.batch} on {self.mark.domain}.state"

    def _error(self, why: str) -> WireError:
        return WireError(f"Invalid record on {self.mark.domain}.state: {why}", remedy=_FOREIGN)


def _shard(content: bytes, max_units: int) -> Shard:
    (length,) = _LENGTH.unpack_from(content)
    middle = _LENGTH.size + length
    return decode_shard(content[_LENGTH.size : middle], content[middle:], max_units)


def _unpacked(packed: bytes) -> bytes:
    """Decompresses a state, up to a limit that is proportional to its compressed size."""
    max_bytes, content = min(MAX_STATE_BYTES, _SMALL_BYTES + _MAX_TIMES * len(packed)), bytearray()
    try:
        with pa.CompressedInputStream(pa.BufferReader(packed), "zstd") as stream:
            while len(content) <= max_bytes and (more := stream.read(_AT_ONCE_BYTES)):
                content += more
    except (pa.ArrowException, OSError, ValueError) as error:
        raise WireError(f"Cannot decompress a snapshot: {error!r:.200}", remedy=_FOREIGN) from None
    if not _LENGTH.size <= len(content) <= max_bytes:
        raise WireError(
            f"Snapshot has an invalid size: {len(content)} bytes or more when decompressed", remedy=_FOREIGN
        )
    return bytes(content)


def _mark(content: Mapping[str, Any], domain: str) -> SnapshotMark:
    ends = content["stamps_ends"]
    mark = SnapshotMark(
        domain=_text(content["domain"]),
        incarnation=_within(content["incarnation"], 1),
        batch=_within(content["batch"], 1),
        cut=_within(content["cut"], 1),
        ends=_sources(content["ends"]),
        starts=_sources(content["starts"]),
        topic_order=tuple(_text(name, MAX_KAFKA_TOPIC_CHARS) for name in content["topic_order"]),
        stamps_begins=_offsets(content["stamps_begins"]),
        stamps_ends=None if ends is None else _offsets(ends),
        keys=tuple(_text(print_, 64) for print_ in content["keys"]),
    )
    partitions = len(mark.stamps_begins)
    if mark.domain != domain or not _within(content["shards"], 1) <= partitions <= MAX_STAMPS_PARTITIONS:
        raise ValueError(f"it belongs to domain {mark.domain:.99} and has {partitions} stamps partitions")
    if mark.stamps_ends is not None:
        if len(mark.stamps_ends) != partitions:
            raise ValueError("it needs one end offset for each stamps partition")
        if any(begin > end for begin, end in zip(mark.stamps_begins, mark.stamps_ends, strict=True)):
            raise ValueError("stamps_ends is lower than stamps_begins")
    if [source.partition for source in mark.ends if source.topic == f"{domain}.control"] != [0]:
        raise ValueError("it has no offset for the control topic")
    if len(set(mark.topic_order)) < len(mark.topic_order) or len(mark.keys) > MAX_CONTROL_KEYS:
        raise ValueError("topic_order lists a topic twice, or there are too many keys")
    return mark


def _by_topic(offsets: Mapping[Source, int]) -> list[list[object]]:
    """Returns a row [Kafka topic, id, list of [partition, offset]] for each topic."""
    found: dict[tuple[str, str], list[list[int]]] = {}
    for source, offset in offsets.items():
        found.setdefault(source.kafka_topic, []).append([source.partition, offset])
    return [[topic, topic_id, sorted(rows)] for (topic, topic_id), rows in found.items()]


def _sources(rows: Sequence[Any]) -> dict[Source, int]:
    """Reverses `_by_topic`."""
    found = {}
    for topic, topic_id, offsets in rows:
        name, id_ = _text(topic, MAX_KAFKA_TOPIC_CHARS), _text(topic_id, MAX_TOPIC_ID_CHARS)
        for partition, offset in offsets:
            found[Source(name, id_, _within(partition, 0, MAX_CUT_SOURCES))] = _within(offset, 0)
    return found


def _offsets(values: Sequence[Any]) -> tuple[int, ...]:
    return tuple(_within(value, 0) for value in values)


def _within(value: object, minimum: int, maximum: int = MAX_COUNT) -> int:
    if type(value) is not int or not minimum <= value <= maximum:
        raise ValueError(f"{value!r:.60} is not an integer from {minimum} to {maximum}")
    return value


def _text(value: object, max_length: int = 256) -> str:
    if type(value) is not str or len(value) > max_length:
        raise ValueError(f"{value!r:.60} is not a string of at most {max_length} characters")
    return value


def _number(value: bytes) -> int:
    if not value.isdigit() or len(value) > 19:
        raise ValueError("not a number")
    return int(value)


def _kind(headers: Mapping[str, bytes]) -> str:
    kind = headers.get("kind")
    if kind not in (PART.encode(), MARK.encode()):
        raise WireError("Invalid record on the state topic: it has neither kind=part nor kind=mark", remedy=_FOREIGN)
    if headers.get("version") != str(VERSION).encode():
        raise WireError(
            f"Unsupported snapshot format: the record has version {headers.get('version')!r}, but this release reads "
            f"{VERSION}",
            remedy="Upgrade totalorder for this process",
        )
    return kind.decode()


def _digest_of(content: bytes) -> str:
    return blake2b(content, digest_size=DIGEST_BYTES).hexdigest()

"""Encodes and decodes stamps: one Kafka record per stamps partition and batch, split into parts if it is large.

A value is a zstd frame that contains a JSON directory and integer columns as byte planes (arrays.py, docs/adr/0010).
Rows are sorted by topic and then by total order. Columns are delta-coded where that makes them smaller (see
`_to_columns`). n is not stored: it follows from the directory's `base`, each topic's clock before its first use in the
part. The first columns list the event partitions that the batch advances, and are the same in every part. Digests cover
the decoded content, so a replayed batch still matches if it is split or compressed differently.
"""

import json
import struct
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from itertools import accumulate, repeat
from typing import Any

import numpy as np
import zstandard

from totalorder.errors import LimitExceeded, UpgradeNeeded, WireError
from totalorder.sequencer.wire.arrays import (
    Ints,
    check_within,
    differences,
    from_planes,
    present,
    sorted_order,
    spans,
    to_planes,
    width_of,
)
from totalorder.sequencer.wire.limits import (
    MAX_BATCH_BYTES,
    MAX_COUNT,
    MAX_CUT_SOURCES,
    MAX_DIRECTORY_BYTES,
    MAX_PART_BYTES,
    MAX_PART_MEMORY_BYTES,
    MAX_PARTITION_NUMBER,
    MAX_PARTS,
    MAX_RAW_PART_BYTES,
    MAX_ROW_BYTES,
    MAX_STAMPS_PARTITIONS,
    MAX_TIME_MS,
    MAX_TOPIC_CHARS,
    MAX_TOPICS_PER_DOMAIN,
)
from totalorder.sequencer.wire.safe_json import affordable, number, parse_json, text
from totalorder.sequencer.wire.stamps import DIGEST_BYTES, KafkaTopic, Source, StampedBatch, StampRows

VERSION = 5
_READ_VERSIONS = (b"4", b"5")
"""Format 5 adds the checksum to the directory."""
KIND = "stamps"
_LEVEL, _LEVEL_OF_SMALL, _SMALL = 3, 6, 1 << 14
"""The zstd levels for large and small records, and the size in bytes up to which a record is small.

Level 6 compresses 3% better. It would make large batches a third slower to encode, but costs small ones only a few
tenths of a millisecond.
"""
_CACHED_BYTES = 1 << 18
"""The last record stays unpacked if it has at most this size."""
_LENGTH = struct.Struct("<I")
_ROW_COLUMNS = ("topic", "source", "offset", "g", "crc", "keyframe", "entries")
ROW_BYTES, ENTRY_BYTES = 57, 16
"""The memory per row and per entry of StampRows."""
_ENTRY_COLUMNS = ("entry_topic", "entry_n")
_SOURCE_COLUMNS = ("source_topic", "source_partition", "end")
_NO_ROW = 2**63 - 1
_UNREADABLE = (
    *(zstandard.ZstdError, OSError, ValueError, KeyError, TypeError, AttributeError, IndexError),
    *(struct.error, RecursionError, OverflowError),  # truncated data, JSON too deep, numbers too large
)
_FOREIGN = "Only the sequencer may write to this topic. Find the other writer and revoke its access"
_SCALARS: dict[str, Callable[[object], Any]] = {
    "partition": number,
    "partitions": number,
    "incarnation": number,
    "batch": number,
    "time_ms": number,
    "cut": number,
    "min_subscriptions": number,
    "g": number,
    "control_g": number,
    "domain": text,
    "previous_digest": text,
    "digest": text,
}


@dataclass(frozen=True, kw_only=True)
class WireRecord:
    """The value and headers of a Kafka record. A stamps record goes to the partition that its batch names."""

    value: bytes
    headers: tuple[tuple[str, bytes], ...]

    @classmethod
    def of(cls, value: bytes, /, **headers: str | int) -> "WireRecord":
        """Returns a record with these headers as text, in the given order."""
        return cls(value=value, headers=tuple((name, str(each).encode()) for name, each in headers.items()))


def encode_stamps(stamped: StampedBatch, max_part_bytes: int = MAX_PART_BYTES) -> tuple[WireRecord, ...]:
    """Encodes one batch of one stamps partition as records, in the order in which they must be sent.

    A single stamp can exceed `max_part_bytes`, because the directory lists every topic that it names. It then gets a
    larger part. Raises LimitExceeded if that part or the whole batch exceeds its limit.
    """
    if bytes_of(stamped.rows) > MAX_BATCH_BYTES:
        raise LimitExceeded(
            f"Batch is too large: batch {stamped.batch} has {len(stamped.rows)} stamps with "
            f"{len(stamped.rows.entry_topic)} entries",
            remedy="Lower max_events_per_batch",
        )
    values = [value for start, end in _cuts(stamped.rows) for value in _parts(stamped, start, end, max_part_bytes)]
    if len(values) > MAX_PARTS:
        raise LimitExceeded(
            f"Batch is too large: batch {stamped.batch} needs {len(values)} parts", remedy="Lower max_events_per_batch"
        )
    record = partial(
        WireRecord.of, kind=KIND, version=stamped.version, incarnation=stamped.incarnation, batch=stamped.batch
    )
    return tuple(record(value, part=part, parts=len(values)) for part, value in enumerate(values))


def bytes_of(rows: StampRows) -> int:
    """Returns the memory used by the stamps, which MAX_BATCH_BYTES limits."""
    return ROW_BYTES * len(rows) + ENTRY_BYTES * len(rows.entry_topic)


def _cuts(rows: StampRows) -> Iterator[tuple[int, int]]:
    """Yields row ranges of bounded uncompressed size, so that an oversized range is not re-encoded too often."""
    weight = np.arange(len(rows) + 1) * 29 + rows.entry_start * 12
    start = 0
    while start < len(rows) or start == 0:
        end = int(np.searchsorted(weight, weight[start] + MAX_RAW_PART_BYTES // 4, side="right")) - 1
        end = max(end, min(start + 1, len(rows)))
        yield start, end
        if end >= len(rows):
            return
        start = end


def _parts(stamped: StampedBatch, start: int, end: int, max_part_bytes: int) -> Iterator[bytes]:
    raw = _encode_rows(stamped, start, end)
    (directory,) = _LENGTH.unpack_from(raw)
    fits = len(raw) <= MAX_RAW_PART_BYTES and directory <= MAX_DIRECTORY_BYTES and _is_affordable(raw, directory)
    level = _LEVEL if len(raw) > _SMALL else _LEVEL_OF_SMALL
    value = zstandard.compress(raw, level)
    if fits and (len(value) <= max_part_bytes or (end - start <= 1 and len(value) <= MAX_ROW_BYTES)):
        yield value
    elif end - start <= 1:
        raise LimitExceeded(
            f"Stamp is too large: one stamp of batch {stamped.batch} needs {len(raw)} bytes, {directory} of them for "
            f"its directory, and {len(value)} when compressed. The limits are {MAX_RAW_PART_BYTES}, "
            f"{MAX_DIRECTORY_BYTES} and {MAX_ROW_BYTES}",
            remedy="Use shorter topic names, fewer topics in a subscription, or fewer event partitions",
        )
    else:
        middle = (start + end) // 2
        yield from _parts(stamped, start, middle, max_part_bytes)
        yield from _parts(stamped, middle, end, max_part_bytes)


def _is_affordable(raw: bytes, directory: int) -> bool:
    return affordable(raw[_LENGTH.size : _LENGTH.size + directory])


def _encode_rows(stamped: StampedBatch, start: int, end: int) -> bytes:
    rows = stamped.rows.part(start, end)
    largest = max(int(rows.topic.max(initial=0)), int(rows.entry_topic.max(initial=0)))
    used = present(rows.topic, rows.entry_topic, size=largest + 1)
    columns, base = _to_columns(rows, used)
    columns = _source_table(stamped.sources, stamped.ends)[1] | columns
    widths = [width_of(column) for column in columns.values()]
    directory = _directory(stamped, rows, used, base) | {"widths": widths}
    head = json.dumps(directory, separators=(",", ":")).encode()
    planes = [to_planes(column, width) for column, width in zip(columns.values(), widths, strict=True)]
    return b"".join([_LENGTH.pack(len(head)), head, *planes])


def _to_columns(rows: StampRows, used: Ints) -> tuple[dict[str, Ints], Ints]:
    """Converts rows to columns of small, mostly equal numbers, and returns them with each topic's base clock.

    `topic` (an index into the directory), `offset` and `g` are deltas from the previous row. `entries` is the row's
    number of entries. `entry_topic` is the delta of the directory index from the row's previous entry. `entry_n` is the
    delta from the previous entry for the same topic in total order, or from the base for the first one. A topic's base
    is n - 1 of its first row or, if it has no rows, n of its first entry.
    """
    index_of = np.empty(int(used.max(initial=0)) + 1, dtype=np.int64)
    index_of[used] = np.arange(len(used))
    index, row_index = index_of[rows.entry_topic], index_of[rows.topic]
    lengths = np.diff(rows.entry_start)
    apart = differences(index, 0)
    begins = rows.entry_start[:-1][lengths > 0]
    apart[begins] = index[begins]
    order, first = _mentions(index, rows.entry_start, rows.g, len(used))
    mentioned = rows.entry_n[order]
    base, first_row = np.zeros(len(used), dtype=np.int64), np.flatnonzero(differences(row_index, -1))
    base[index[order[first]]] = mentioned[first]
    base[row_index[first_row]] = rows.n[first_row] - 1
    more = differences(mentioned, 0)
    more[first] = mentioned[first] - base[index[order[first]]]
    entry_n = np.empty_like(more)
    entry_n[order] = more
    offset, g = _first(rows)
    columns = {
        "topic": differences(row_index, 0),
        "source": rows.source,
        "offset": differences(rows.offset, offset),
        "g": differences(rows.g, g),
        "crc": rows.crc.astype(np.uint32).view(np.int32).astype(np.int64),
        "keyframe": rows.keyframe.astype(np.int64),
        "entries": lengths,
        "entry_topic": apart,
        "entry_n": entry_n,
    }
    return columns, base


@lru_cache(maxsize=1)
def _source_table(sources: tuple[Source, ...], ends: tuple[int, ...]) -> tuple[list[KafkaTopic], dict[str, Ints]]:
    """Returns the Kafka topics and the source columns, which all parts of a batch share.

    The Kafka topic index and partition number are deltas from the previous source.
    """
    index = {topic: at for at, topic in enumerate(dict.fromkeys(source[:2] for source in sources))}
    topic = np.array([index[source[:2]] for source in sources], dtype=np.int64)
    partition = np.array([source.partition for source in sources], dtype=np.int64)
    columns = differences(topic, 0), differences(partition, 0), np.array(ends, dtype=np.int64)
    return list(map(KafkaTopic._make, index)), dict(zip(_SOURCE_COLUMNS, columns, strict=True))


def _mentions(index: Ints, entry_start: Ints, g: Ints, topics: int) -> tuple[Ints, Ints]:
    """Returns the order that sorts the entries by (topic, g), and each topic's first index in that order."""
    if np.count_nonzero(g[1:] < g[:-1]):
        by_g = g.argsort(kind="stable")
        in_pi = spans(entry_start[:-1][by_g], (entry_start[1:] - entry_start[:-1])[by_g])
        order = in_pi[sorted_order(index[in_pi], size=topics)]
    else:
        order = sorted_order(index, size=topics)
    counts = np.bincount(index)
    return order, _totals(counts)[counts.nonzero()[0]]


def _totals(column: Ints) -> Ints:
    """Returns the sum of the values before each index, followed by the sum of all."""
    found = np.zeros(len(column) + 1, np.int64)
    np.add.accumulate(column, out=found[1:])
    return found


def _directory(stamped: StampedBatch, rows: StampRows, used: Ints, base: Ints) -> dict[str, Any]:
    return {
        **{name: getattr(stamped, name) for name in _SCALARS},
        **({"checksum": stamped.checksum} if stamped.checksum else {}),
        "kafka_topics": _source_table(stamped.sources, stamped.ends)[0],
        "sources": len(stamped.sources),
        "ids": differences(used, 0).tolist(),
        "names": [stamped.names[topic] for topic in used.tolist()],
        "base": base.tolist(),
        "rows": len(rows),
        "entries": len(rows.entry_topic),
        "first": _first(rows),
    }


def _first(rows: StampRows) -> tuple[int, int]:
    """Returns the offset and g from which the deltas of those columns start."""
    return (int(rows.offset[0]), int(rows.g[0])) if len(rows) else (0, 0)


_MAX_ATTEMPTS = 4
"""The number of incomplete attempts kept. A job normally has one process, plus at times one that is shutting down."""


@dataclass(eq=False)
class _Attempt:
    """The parts of one batch received so far, from the first part on. `offset` is the first part's offset.

    The parts stay compressed, so a batch that never completes uses no more memory than it did on the wire.
    """

    key: tuple[int, int, int]
    """Incarnation, batch, number of parts."""
    offset: int
    values: list[bytes | None] = field(default_factory=list)
    size: int = 0
    """The total size of the parts in bytes."""

    def hold(self, value: bytes | None) -> None:
        self.values.append(value)
        self.size += len(value or b"")


class StampsAssembler:
    """Reassembles the batches of one stamps partition from their parts, in log order.

    A killed job runs its batch again, and its old process may still be writing. Parts of several attempts, even for
    different batches, can therefore interleave. The assembler finds any attempt that wrote all its parts.
    """

    def __init__(
        self, *, domain: str, partition: int, from_batch: int = 0, needs: Callable[[bytes | None], bool] | None = None
    ) -> None:
        """Batches before `from_batch` are skipped without being decoded.

        `needs` is called with the value of each part. If it is false for all, the batch is returned without its rows,
        which are neither decoded nor compared with the digest.
        """
        self._domain, self._from_batch, self._needs = domain, from_batch, needs
        self._partition = partition
        self._attempts: list[_Attempt] = []
        self.began_at = 0
        """Offset of the first part of the batch that `add` returned last."""

    @property
    def waiting(self) -> bool:
        """Whether a batch has started but is still missing parts."""
        return bool(self._attempts)

    @property
    def begun(self) -> StampedBatch | None:
        """The first part of the newest incomplete batch, or None. Its rows and names cover only that part.

        Raises WireError if the part is invalid.
        """
        if not self._attempts:
            return None
        newest = max(self._attempts, key=lambda each: each.key[:2])
        return self._first(newest.values, newest.key[1])

    def add(self, value: bytes | None, headers: Mapping[str, bytes], *, offset: int = 0) -> StampedBatch | None:
        """Adds the record at `offset`, and returns the batch that it completes, or None.

        Raises WireError if the record is malformed, belongs to another domain or partition, or does not match its
        digest.
        """
        batch, incarnation, part, parts = self._identity(headers)
        if 0 <= batch < self._from_batch:
            return None
        key = (incarnation, batch, parts)
        if part == 0:
            self._attempts = [*self._attempts, _Attempt(key, offset)][-_MAX_ATTEMPTS:]
        going_on = [each for each in self._attempts if each.key == key and len(each.values) == part]
        if not going_on:
            return None  # the rest of a batch that started before the offset at which reading began
        for attempt in going_on:
            attempt.hold(value)
        self._bound(going_on[-1])
        return self._finish(going_on, batch) if part + 1 == parts else None

    def _finish(self, attempts: Sequence[_Attempt], batch: int) -> StampedBatch:
        """Returns the batch of the first consistent attempt, and drops all attempts at this batch or earlier ones."""
        self._attempts = [each for each in self._attempts if each.key[:2] > attempts[0].key[:2]]
        why = self._error(f"the content of batch {batch} does not match its digest")
        for attempt in attempts:
            try:
                has_rows = self._needs is None or any(map(self._needs, attempt.values))
                whole = (self._whole if has_rows else self._outline)(attempt.values, batch)
            except WireError as error:
                why = error
                continue
            if not has_rows or whole.is_intact:
                self.began_at = attempt.offset
                return whole
        raise why

    def _whole(self, values: Sequence[bytes | None], batch: int) -> StampedBatch:
        """Decodes and joins the parts. Their total memory is checked before any column is decompressed."""
        if len(values) > 1 and any(taken > MAX_BATCH_BYTES for taken in accumulate(map(_memory_of_part, values))):
            raise self._too_large(batch)
        first = self._first(values, batch)
        if len(values) == 1 and len(first.names) <= MAX_TOPICS_PER_DOMAIN:
            return first

        names, rows = dict(first.names), [first.rows]
        for at, value in enumerate(values[1:], 1):
            part = decode_part(value)
            if _frame(part) != _frame(first):
                raise self._error(f"part {at} of batch {batch} does not match the first part")
            names |= part.names
            rows.append(part.rows)
            if len(names) > MAX_TOPICS_PER_DOMAIN:
                break
        if len(names) > MAX_TOPICS_PER_DOMAIN:
            raise self._too_large(batch)
        return replace(first, rows=_joined(rows), names=names)

    def _first(self, values: Sequence[bytes | None], batch: int) -> StampedBatch:
        return self._checked(decode_part(values[0]), batch)

    def _outline(self, values: Sequence[bytes | None], batch: int) -> StampedBatch:
        with _as_hostile(values[0]) as packed:
            directory, planes = _unpacked_part(packed)
            first = _batch_of(directory, planes, StampRows.empty())
        return self._checked(first, batch)

    def _checked(self, first: StampedBatch, batch: int) -> StampedBatch:
        if (first.domain, first.partition, first.batch) != (self._domain, self._partition, batch):
            raise self._error(f"its content belongs to {first.domain}[{first.partition}] batch {first.batch}")
        return first

    def _too_large(self, batch: int) -> WireError:
        return self._error(f"batch {batch} exceeds the limit on stamps, entries or topics")

    def _bound(self, latest: _Attempt) -> None:
        if latest.size > MAX_BATCH_BYTES:
            self._attempts.clear()
            raise self._too_large(latest.key[1])
        while sum(each.size for each in self._attempts) > MAX_BATCH_BYTES:
            self._attempts.remove(next(each for each in self._attempts if each is not latest))

    def _identity(self, headers: Mapping[str, bytes]) -> tuple[int, int, int, int]:
        if headers.get("kind") != KIND.encode():
            raise self._error("it has no header kind=stamps")
        if headers.get("version") == b"2":
            raise _outdated()
        if headers.get("version") not in _READ_VERSIONS:
            raise WireError(
                f"Unsupported stamps format: the record has version {headers.get('version')!r}, but this release "
                f"reads 4 and {VERSION}",
                remedy="Upgrade totalorder for this process",
            )
        try:
            batch, incarnation, part, parts = (int(headers[name]) for name in ("batch", "incarnation", "part", "parts"))
        except KeyError, ValueError:
            raise self._error("its stamps headers are missing or malformed") from None
        if not (0 <= part < parts <= MAX_PARTS):
            raise self._error(f"it is part {part} of {parts}")
        return batch, incarnation, part, parts

    def _error(self, why: str) -> WireError:
        return WireError(f"Invalid record on {self._domain}.stamps[{self._partition}]: {why}", remedy=_FOREIGN)


def _outdated() -> UpgradeNeeded:
    return UpgradeNeeded(f"Outdated stamps format: the record has version 2, but this release reads 4 and {VERSION}")


def _frame(part: StampedBatch) -> tuple[object, ...]:
    """Returns the fields that must be equal in all parts of a batch. The digest covers only one copy of them."""
    scalars = tuple(getattr(part, name) for name in _SCALARS)
    return (*scalars, part.checksum, part.sources, part.ends)


def _joined(parts: list[StampRows]) -> StampRows:
    """Concatenates the rows of all parts. It empties `parts`, so that at most one column is in memory twice."""
    if len(parts) == 1:
        return parts[0]
    shifts = np.cumsum([0] + [len(rows.entry_topic) for rows in parts])
    starts = [rows.entry_start[:-1] + shift for rows, shift in zip(parts, shifts[:-1], strict=True)]
    names = [name for name in StampRows.__dataclass_fields__ if name != "entry_start"]
    columns = {name: [getattr(rows, name) for rows in parts] for name in names}
    parts.clear()
    joined = {name: np.concatenate(columns.pop(name)) for name in names}
    return StampRows(**joined, entry_start=np.concatenate([*starts, shifts[-1:]]).astype(np.int64))


def unpacked(value: bytes, bytes_of_columns: Callable[[Any], int]) -> tuple[Any, memoryview]:
    """Decompresses a record's value into its directory and the column data after it.

    `bytes_of_columns` computes the expected size of the columns from the directory, or raises ValueError if the
    directory is invalid. A section that is too large or has an unexpected size raises ValueError before any more data
    is decompressed.
    """
    with _opened(value) as (directory, stream):
        size = bytes_of_columns(directory)
        if not 0 <= size <= MAX_RAW_PART_BYTES - stream.tell():
            raise ValueError(f"more than {MAX_RAW_PART_BYTES} bytes when decompressed")
        columns = memoryview(stream.read(size + 1))
    if len(columns) != size:
        raise ValueError("the size of the columns does not match the directory")
    return directory, columns


def _unpacked_part(value: bytes) -> tuple[Any, memoryview]:
    return (_unpacked_last if len(value) <= _CACHED_BYTES else unpacked)(bytes(value), _bytes_of_columns)


_unpacked_last = lru_cache(maxsize=1)(unpacked)
"""A subscriber reads a record's topics, and then decodes the same record."""


@contextmanager
def _opened(value: bytes) -> Iterator[tuple[Any, zstandard.ZstdDecompressionReader]]:
    """Yields the directory of a record's value and a stream of the data after it."""
    with zstandard.ZstdDecompressor().stream_reader(value, read_across_frames=True) as stream:
        (length,) = _LENGTH.unpack(stream.read(_LENGTH.size))
        if length > MAX_DIRECTORY_BYTES:
            raise ValueError(f"its directory has more than {MAX_DIRECTORY_BYTES} bytes")
        yield parse_json(stream.read(length), MAX_DIRECTORY_BYTES), stream


def decode_part(value: bytes | None) -> StampedBatch:
    """Decodes one part as a batch of its own. Raises WireError if the encoder cannot have written it."""
    with _as_hostile(value) as packed:
        directory, planes = _unpacked_part(packed)
        return _decode_rows(planes, directory)


def decode_heading(value: bytes | None) -> StampedBatch:
    """Like `decode_part`, but without the sources, names and rows, whose columns it neither decompresses nor checks."""
    with _as_hostile(value) as packed, _opened(packed) as (directory, _):
        _bytes_of_columns(directory)
        return StampedBatch(**_scalars(directory), sources=(), ends=(), names={}, rows=StampRows.empty())


def without_rows(value: bytes | None) -> tuple[bytes, int, int]:
    """Returns a part without its stamps, and the numbers of their rows and entries. Raises WireError.

    The stamps are not decoded. The result keeps the batch's digest, so it matches that only if nothing was left out.
    """
    with _as_hostile(value) as packed:
        directory, planes = _unpacked_part(packed)
        if not directory["rows"]:
            return packed, 0, 0
        outline = replace(_batch_of(directory, planes, StampRows.empty()), names={})

    (record,) = encode_stamps(outline, MAX_RAW_PART_BYTES)
    return record.value, directory["rows"], directory["entries"]


def topics_in(value: bytes | None) -> tuple[list[str], int]:
    """Returns the topic names in a part's directory, and its `control_g`. Raises WireError."""
    with _as_hostile(value) as packed:
        directory = _directory_in(packed)
        return list(map(text, directory["names"])), number(directory["control_g"])


def _directory_in(value: bytes) -> Any:
    if len(value) <= _CACHED_BYTES:
        directory, _ = _unpacked_part(value)
        return directory
    with _opened(value) as (directory, _):
        return directory


def first_offsets(value: bytes | None, selects: Callable[[str], bool]) -> tuple[dict[Source, int], int]:
    """Returns each partition's lowest offset among a part's stamps of the selected topics, and the batch's g.

    This takes a tenth of the time of decoding and verifying the part. Raises WireError.
    """
    with _as_hostile(value) as packed:
        directory, planes = _unpacked_part(packed)
        columns = _columns(planes, directory, ("topic", "source", "offset"))
        sources, _ = _sources(planes, directory)
        is_selected = np.array([selects(text(name)) for name in directory["names"]], np.bool_)
        rows = is_selected[np.cumsum(columns["topic"])]
        offsets, lowest = number(directory["first"][0]) + np.cumsum(columns["offset"]), np.full(len(sources), _NO_ROW)
        np.minimum.at(lowest, columns["source"][rows], offsets[rows])
        found = {source: offset for source, offset in zip(sources, lowest.tolist(), strict=True) if offset != _NO_ROW}
        return found, number(directory["g"])


def _memory_of_part(value: bytes | None) -> int:
    with _as_hostile(value) as packed, _opened(packed) as (directory, _):
        return _memory_of(directory)


@contextmanager
def _as_hostile(value: bytes | None) -> Iterator[bytes]:
    """Converts any error from decoding this untrusted value into a WireError."""
    if value is None:
        raise WireError("Invalid stamps record: it has no value", remedy=_FOREIGN)
    try:
        yield value
    except _UNREADABLE as error:
        raise WireError(f"Cannot read a stamps record: {error!r}", remedy=_FOREIGN) from None


def _memory_of(directory: Mapping[str, Any]) -> int:
    return ROW_BYTES * number(directory["rows"]) + ENTRY_BYTES * number(directory["entries"])


def _bytes_of_columns(directory: Mapping[str, Any]) -> int:
    if "next_offsets" in directory and "cut" not in directory:  # Some callers have only the value, without headers.
        raise _outdated()
    if _memory_of(directory) > MAX_PART_MEMORY_BYTES or number(directory["sources"]) > MAX_CUT_SOURCES:
        raise ValueError("too many rows, entries or sources")
    return sum(count * width for _, count, width in _layout(directory))


def _layout(directory: Mapping[str, Any]) -> list[tuple[str, int, int]]:
    """Returns the name, length and width in bytes of each column, in stored order."""
    counts = dict.fromkeys(_SOURCE_COLUMNS, directory["sources"])
    counts |= dict.fromkeys(_ROW_COLUMNS, directory["rows"]) | dict.fromkeys(_ENTRY_COLUMNS, directory["entries"])
    widths = [number(width) for width in directory["widths"]]
    return [(name, count, width) for (name, count), width in zip(counts.items(), widths, strict=True)]


def _decode_rows(planes: memoryview, directory: Mapping[str, Any]) -> StampedBatch:
    used, base = _numbers(directory["ids"]).cumsum(), _numbers(directory["base"])
    if len(used) != len(base) or np.count_nonzero(differences(used, -1) <= 0):
        raise ValueError("the directory is not in order")
    columns = _columns(planes, directory, (*_ROW_COLUMNS, *_ENTRY_COLUMNS))
    entry_start = _totals(columns["entries"])
    if np.count_nonzero(entry_start[1:] < entry_start[:-1]) or entry_start[-1] != directory["entries"]:
        raise ValueError("the column lengths do not match")
    return _batch_of(directory, planes, _from_columns(columns, entry_start, directory["first"], used, base))


def _batch_of(directory: Mapping[str, Any], planes: memoryview, rows: StampRows) -> StampedBatch:
    sources, ends = _sources(planes, directory)
    scalars = _scalars(directory)
    if len(rows):
        _check_rows(rows, len(sources), scalars["g"])
    names = [text(name) for name in directory["names"]]
    if max(map(len, names), default=0) > MAX_TOPIC_CHARS:
        raise ValueError(f"the name of a topic has more than {MAX_TOPIC_CHARS} characters")
    return StampedBatch(
        **scalars,
        sources=sources,
        ends=ends,
        names=dict(zip(accumulate(map(number, directory["ids"])), names, strict=True)),
        rows=rows,
    )


def _scalars(directory: Mapping[str, Any]) -> dict[str, Any]:
    scalars = {name: read(directory[name]) for name, read in _SCALARS.items()}
    if not 0 <= scalars["partition"] < scalars["partitions"] <= MAX_STAMPS_PARTITIONS:
        raise ValueError("partition numbers are out of range")
    if max(scalars["g"], scalars["control_g"]) > MAX_COUNT or scalars["time_ms"] > MAX_TIME_MS:
        raise ValueError("g, control_g or time_ms is out of range")
    if "checksum" in directory:
        scalars["checksum"] = text(directory["checksum"])
    if any(len(scalars[name]) != 2 * DIGEST_BYTES for name in scalars.keys() & {"digest", "checksum"}):
        raise ValueError("the digest or the checksum has the wrong length")
    return scalars


def _check_rows(rows: StampRows, sources: int, g: int) -> None:
    """Raises ValueError for rows that the engine cannot produce. Sums of untrusted deltas may have overflowed."""
    check_within("source", rows.source, 0, sources - 1)
    check_within("n", rows.n, 1, MAX_COUNT)
    check_within("g", rows.g, 1, g)
    check_within("offset", rows.offset, 0)
    check_within("an entry", rows.entry_n, 0, MAX_COUNT)
    if np.count_nonzero((rows.topic[1:] == rows.topic[:-1]) & (rows.g[1:] <= rows.g[:-1])):
        raise ValueError("the events of a topic are out of order")


def _columns(planes: memoryview, directory: Mapping[str, Any], only: Collection[str]) -> dict[str, Ints]:
    """Returns some of the columns, each at its full length."""
    found = {}
    for name, count, width in _layout(directory):
        if name in only:
            found[name], _ = from_planes(planes, count, width)
        planes = planes[count * width :]
    return found


def _sources(planes: memoryview, directory: Mapping[str, Any]) -> tuple[tuple[Source, ...], tuple[int, ...]]:
    """Reverses `_source_table`: returns the event partitions and their end offsets."""
    count, widths = directory["sources"], tuple(directory["widths"][: len(_SOURCE_COLUMNS)])
    kafka_topics = tuple((text(name), text(topic_id)) for name, topic_id in directory["kafka_topics"])
    return _decoded_sources(bytes(planes[: count * sum(widths)]), count, widths, kafka_topics)


@lru_cache(maxsize=4)
def _decoded_sources(
    data: bytes, count: int, widths: tuple[int, ...], kafka_topics: tuple[tuple[str, str], ...]
) -> tuple[tuple[Source, ...], tuple[int, ...]]:
    """It is cached because all parts and stamps partitions of a batch have the same event partitions."""
    columns, planes = {}, memoryview(data)
    for name, width in zip(_SOURCE_COLUMNS, widths, strict=True):
        columns[name], planes = from_planes(planes, count, width)

    topics = np.array(kafka_topics, object).reshape(-1, 2)
    index = _checked(columns["source_topic"].cumsum(), len(topics))
    partition = columns["source_partition"].cumsum()
    check_within("the number of a partition", partition, 0, MAX_PARTITION_NUMBER)
    if np.count_nonzero(columns["end"] < 0):
        raise ValueError("a partition has a negative end offset")

    fields = zip(*topics.T.take(index, axis=1).tolist(), partition.tolist(), strict=True)
    sources = tuple(map(tuple.__new__, repeat(Source), fields))  # a third of the time of calling the class
    if len(set(sources)) < len(sources):
        raise ValueError("duplicate event partition")
    return sources, tuple(columns["end"].tolist())


def _from_columns(
    columns: dict[str, Ints], entry_start: Ints, first: Sequence[int], used: Ints, base: Ints
) -> StampRows:
    """Reverses `_to_columns`. Raises ValueError for an index outside the directory.

    Each column is removed from `columns` after use, because a large batch's columns take tens of megabytes.
    """
    first_offset, first_g = map(number, first)
    g = first_g + columns.pop("g").cumsum()
    entry_topic, entry_n = _entries(columns, entry_start, g, used, base)
    row_of_topic = _checked(columns.pop("topic").cumsum(), len(used))
    topic = used[row_of_topic]
    return StampRows(
        topic=topic,
        n=base[row_of_topic] + 1 + _occurrence(topic),
        g=g,
        source=columns["source"],
        offset=first_offset + columns.pop("offset").cumsum(),
        crc=columns.pop("crc") & 0xFFFFFFFF,
        keyframe=columns.pop("keyframe") != 0,
        entry_start=entry_start,
        entry_topic=entry_topic,
        entry_n=entry_n,
    )


def _entries(columns: dict[str, Ints], entry_start: Ints, g: Ints, used: Ints, base: Ints) -> tuple[Ints, Ints]:
    """Returns the topic id and clock of each entry."""
    sums = _totals(columns.pop("entry_topic"))
    index = sums[1:]
    if not len(index):
        return index, index
    index -= sums[entry_start[:-1]].repeat(columns["entries"])
    order, starts = _mentions(_checked(index, len(used)), entry_start, g, len(used))

    # The sum runs through all topics, so each topic's base must make up for the topics before it.
    risen, origins = _totals(columns.pop("entry_n")[order]), base.copy()
    origins[index[order[starts]]] -= risen[starts]
    entry_n = np.empty_like(index)
    entry_n[order] = risen[1:]
    entry_n += origins[index]
    return used[index], entry_n


def _checked(index: Ints, size: int) -> Ints:
    if np.count_nonzero(index.view(np.uint64) >= size):  # a negative index is very large then
        raise ValueError("a topic is not in the directory")
    return index


def _occurrence(topic: Ints) -> Ints:
    """For rows grouped by topic, returns the number of earlier rows with the same topic."""
    rows = np.arange(len(topic), dtype=np.int64)
    if len(later := (topic[1:] != topic[:-1]).nonzero()[0] + 1):
        firsts = np.zeros_like(rows)
        firsts[later] = later
        rows -= np.maximum.accumulate(firsts)
    return rows


def _numbers(values: Any) -> Ints:
    """Converts a flat list of integers to an array."""
    found = np.array(values)
    if found.ndim != 1 or (len(found) and found.dtype != np.int64):
        raise ValueError("not a list of numbers")
    return found.astype(np.int64)

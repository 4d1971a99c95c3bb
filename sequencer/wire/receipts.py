"""Encodes receipts: the events that one subscriber process delivered to its application, and what became of them.

A record's value is a zstd frame that contains an Arrow IPC stream with one record batch. The directory of names is JSON
in the schema metadata, so each record is self-contained. Ascending columns are delta-coded against the previous row.
`offset` and `n` are coded against the previous row of the same source or topic, so nearly all their deltas are 1.

A new column would need a new version, so the outcomes and the other later facts are keys of the directory. They are
run-length coded: ordinary events share one entry.

The encoder uses nanoarrow, because pyarrow would add 35 MB to each subscriber (docs/adr/0029). The decoder is in
`receipts_decoder`.
"""

import base64
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum
from io import BytesIO
from typing import Any

import nanoarrow as na
import numpy as np
import numpy.typing as npt
import zstandard
from nanoarrow.ipc import StreamWriter

from totalorder.sequencer.wire.arrays import Ints, check_within, differences, numbered, sorted_order
from totalorder.sequencer.wire.limits import (
    MAX_CODE_VERSION_CHARS,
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

VERSION = 3
BEFORE_GRANT_VERSION = 4
"""The same format, for events before a grant. Earlier releases skip these records, which their audits would reject."""
KIND = "receipts"
HEADERS = (("kind", KIND.encode()), ("version", str(VERSION).encode()))
_BEFORE_GRANT_HEADERS = (("kind", KIND.encode()), ("version", str(BEFORE_GRANT_VERSION).encode()))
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
FLAGS = ("compacted", "out_of_order", "inferred", "before_grant")
"""The directory's keys that have one bit per row."""
REJECTED = "rejected:"
"""An `error` that starts with this is the kind of a service's rejection."""
RUNS = ("outcome", "attempts", "error")
"""The directory's keys that have runs of equal values."""
MAX_ATTEMPTS = 2**31 - 1
MAX_ERROR_CHARS = 200
LABELS = ("replica_of", "code_version")
"""The directory's keys that have the subscriber's options of these names, if it has set them."""
DIGESTS = ("digest", "digest_sum")
MAX_DIGEST = 2**32 - 1
NO_DIGEST = -1
_FIELDS = {name: na.Schema(na.Type[kind.upper()], nullable=False) for name, kind in COLUMNS.items()}
_SCHEMA = na.c_schema(na.struct(_FIELDS, nullable=False))
_LEVEL = 1


class Outcome(IntEnum):
    """What became of a delivery in its process."""

    UNKNOWN = 0
    """The row is inferred, or comes from a release that reported no outcomes."""
    ACKNOWLEDGED = 1
    """The application acknowledged it, or its handler returned. With a store, the transaction was committed."""
    FILTERED = 2
    """`where=` dropped it, so the application did not get it."""
    PARKED = 3
    """It was written to the dead-letter topic."""
    FAILED = 4
    """Its last attempt had failed when the process ended."""
    UNACKNOWLEDGED = 5
    """The application got it, and the process ended without an acknowledgement or a failure."""
    UNSTARTED = 6
    """A concurrent `run` took it, but ended before its handler started."""
    SKIPPED = 7
    """Log compaction had removed it."""


OUTCOMES = (None, *(outcome.name.lower() for outcome in Outcome if outcome))
"""The name of each outcome in the tables."""


def _no_flags() -> npt.NDArray[np.bool_]:
    return np.zeros(0, dtype=np.bool_)


def _no_numbers() -> Ints:
    return np.zeros(0, dtype=np.int64)


@dataclass(frozen=True, kw_only=True, eq=False)
class Receipts:
    """The deliveries of one process as columns, with one row per delivery, in the order of their stamps.

    Row r describes the event at `offset[r]` of `sources[source[r]]`. It has sequence number `n[r]` in topic
    `topics[topic[r]]` and global sequence number `g[r]`. It is the process's receipt number `sequence[r]`, counted from
    1, and was recorded in `generation[r]`. The application got it at `delivered_ms[r]` (Unix time on the subscriber's
    clock). Duplicate receipts, with the same id, nonce and sequence, are identical.

    If `lost[r]` is set, the application received a loss notice instead of the event. If `n[r]` is also 0, offsets from
    `offset[r]` on were lost before they were stamped, and the topic is the Kafka topic. If `compacted[r]` is set too,
    log compaction had removed the event, and it was skipped without a notice.

    An optional column may be given empty. It is then filled with zeros, except that `index` becomes `sequence`.
    Invalid values raise ValueError.

    Attributes:
        has_outcomes: Whether the subscriber's release reports the columns below. Otherwise they are unknown.
        index: The place in the application's order, which is unique within the process. It differs from `sequence`
            after a live event that came out of order or was never stamped, and need not ascend.
        outcome: An `Outcome`.
        attempts: The number of the last attempt. It is 1 without `run`, and 0 if the application did not get the event.
        error: The class of the last failed attempt's error, as an index of `errors`, whose first entry is "" for none.
        out_of_order: Whether later events had passed this one. It may be `redelivered` as well.
        inferred: Whether this process only found that a previous one had finished the event. `delivered_ms` is when it
            did. `redelivered` is then set for earlier releases, whose audits would otherwise see an untagged repeat.
        before_grant: Whether the event precedes the grant of its topic, as with `initial="earliest"`.
        replica_of: The service of which the id is a replica.
        code_version: The version of the application, in its own words.
        digest: A service's digest of the event's outcome, result and changed values, or NO_DIGEST. Unlike the other
            columns, this one and the next stay empty if they are given empty.
        digest_sum: The sum of the replica's digests through this event, modulo 2**32, or NO_DIGEST.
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
    compacted: npt.NDArray[np.bool_] = field(default_factory=_no_flags)
    has_outcomes: bool = False
    index: Ints = field(default_factory=_no_numbers)
    outcome: Ints = field(default_factory=_no_numbers)
    attempts: Ints = field(default_factory=_no_numbers)
    error: Ints = field(default_factory=_no_numbers)
    errors: tuple[str, ...] = ("",)
    out_of_order: npt.NDArray[np.bool_] = field(default_factory=_no_flags)
    inferred: npt.NDArray[np.bool_] = field(default_factory=_no_flags)
    before_grant: npt.NDArray[np.bool_] = field(default_factory=_no_flags)
    replica_of: str | None = None
    code_version: str | None = None
    digest: Ints = field(default_factory=_no_numbers)
    digest_sum: Ints = field(default_factory=_no_numbers)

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
        self._fill_optional()
        if any(getattr(self, name).shape != (len(self),) for name in self._columns):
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
        self._check_outcomes()
        self._check_replica()

    @property
    def _columns(self) -> tuple[str, ...]:
        return (*_ALL_COLUMNS, *DIGESTS) if len(self.digest) or len(self.digest_sum) else _ALL_COLUMNS

    def _fill_optional(self) -> None:
        for name in (*FLAGS, *RUNS):
            if not len(getattr(self, name)):
                object.__setattr__(self, name, np.zeros(len(self), dtype=np.bool_ if name in FLAGS else np.int64))
        if not len(self.index):
            object.__setattr__(self, "index", self.sequence)

    def _check_outcomes(self) -> None:
        if self.errors[:1] != ("",) or not all(0 < len(name) <= MAX_ERROR_CHARS for name in self.errors[1:]):
            raise ValueError("errors contains an invalid name")
        check_within("outcome", self.outcome, 0, len(Outcome) - 1)
        check_within("attempts", self.attempts, 0, MAX_ATTEMPTS)
        check_within("error", self.error, 0, len(self.errors) - 1)
        if self.index is not self.sequence:
            check_within("index", self.index, 1, MAX_COUNT)
            if (self.index[1:] <= self.index[:-1]).any() and len(np.unique(self.index)) < len(self):
                raise ValueError("two deliveries have the same index")

    def _check_replica(self) -> None:
        if self.replica_of is not None and not valid_id(self.replica_of):
            raise ValueError("replica_of is invalid")
        if self.code_version is not None and not 0 < len(self.code_version) <= MAX_CODE_VERSION_CHARS:
            raise ValueError("code_version is empty or too long")
        if len(self.digest):
            for name in DIGESTS:
                check_within(name, getattr(self, name), NO_DIGEST, MAX_DIGEST)
            if ((self.digest == NO_DIGEST) != (self.digest_sum == NO_DIGEST)).any():
                raise ValueError("a row has only one of digest and digest_sum")

    def select(self, rows: npt.NDArray[np.bool_]) -> "Receipts":
        """Returns the rows that a mask selects."""
        return replace(self, **{name: getattr(self, name)[rows] for name in self._columns})


_ALL_COLUMNS = (*COLUMNS, *FLAGS, *RUNS, "index")


def _is_source(source: Source) -> bool:
    is_partition = type(source.partition) is int and 0 <= source.partition <= MAX_PARTITION_NUMBER
    return is_partition and len(source.topic_id) <= MAX_TOPIC_ID_CHARS


def encode_receipts(receipts: Receipts, max_part_bytes: int = MAX_PART_BYTES) -> tuple[WireRecord, ...]:
    """Encodes deliveries as zero or more records. A record with a single delivery may exceed `max_part_bytes`."""
    before = receipts.before_grant
    if before.any() and not before.all():
        parts = receipts.select(before), receipts.select(~before)
        return tuple(record for part in parts for record in encode_receipts(part, max_part_bytes))

    headers = _BEFORE_GRANT_HEADERS if before.any() else HEADERS
    values = _parts(receipts, 0, len(receipts), max_part_bytes)
    return tuple(WireRecord(value=value, headers=headers) for value in values)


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
    for name in FLAGS:
        if (flags := getattr(receipts, name)[rows]).any():
            directory[name] = np.packbits(flags, bitorder="little").tobytes().hex()
    if receipts.has_outcomes:
        directory |= _outcomes(receipts, rows)
    directory |= {name: label for name in LABELS if (label := getattr(receipts, name)) is not None}
    if len(receipts.digest):
        directory |= _digests(receipts.digest[rows], receipts.digest_sum[rows])
    described = json.dumps(directory, separators=(",", ":")).encode()
    raw = _stream(columns, end - start, described)
    if len(raw) > MAX_RAW_RECEIPTS_BYTES or not affordable(described):
        return None
    return zstandard.compress(raw, _LEVEL)


def _outcomes(receipts: Receipts, rows: slice) -> dict[str, object]:
    """Returns the directory's keys for the outcomes. A key whose values are all 0 is left out, except `outcome`."""
    found: dict[str, object] = {"outcome": _runs(receipts.outcome[rows])}
    if (attempts := receipts.attempts[rows]).any():
        found["attempts"] = _runs(attempts)
    if (error := receipts.error[rows]).any():
        used, error = np.unique(np.append(error, 0), return_inverse=True)
        found["errors"] = [receipts.errors[number] for number in used[1:].tolist()]
        found["error"] = _runs(error[:-1])
    if receipts.index is not receipts.sequence and (shift := receipts.index[rows] - receipts.sequence[rows]).any():
        found["index_shift"] = _runs(shift)
    return found


def _digests(digests: Ints, sums: Ints) -> dict[str, object]:
    """Returns the directory's keys for the digests. The base is the part of a sum that the record's digests lack."""
    is_known = digests != NO_DIGEST
    if not is_known.any():
        return {}
    known = digests[is_known]
    bases = sums.copy()
    bases[is_known] = (sums[is_known] - np.cumsum(known)) & MAX_DIGEST
    return {"digests": base64.b64encode(known.astype("<u4").tobytes()).decode(), "digest_base": _runs(bases)}


def _runs(values: Ints) -> list[int]:
    """Returns the length and the value of each run of equal values, in one flat list."""
    changes = np.flatnonzero(values[1:] != values[:-1]) + 1
    if not len(changes):
        return [len(values), values.item(0)]
    starts = np.append(0, changes)
    flat: list[int] = np.column_stack((np.diff(starts, append=len(values)), values[starts])).ravel().tolist()
    return flat


def _stream(columns: Mapping[str, npt.NDArray[Any]], rows: int, directory: bytes) -> memoryview:
    """Returns an Arrow IPC stream with one record batch."""
    schema, arrays, written = _SCHEMA.modify(metadata={METADATA: directory}), [], BytesIO()
    for child, (name, kind) in zip(schema.children, COLUMNS.items(), strict=True):
        values = np.packbits(columns[name], bitorder="little") if kind == "bool" else np.asarray(columns[name], kind)
        arrays.append(na.c_array_from_buffers(child, rows, [None, values], null_count=0))
    with StreamWriter.from_writable(written) as writer:
        writer.write_array(na.c_array_from_buffers(schema, rows, [None], children=arrays))
    return written.getbuffer()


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

"""The content of one batch in one stamps partition: the stamps, the frontier and the digest.

The engine produces it and subscribers read it. stamps_codec.py converts it to and from Kafka records.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.sequencer.wire.arrays import Ints, spans

DIGEST_BYTES = 16
_AT_ONCE = 1 << 14
"""The number of rows and entries converted to Python values at a time."""


class KafkaTopic(NamedTuple):
    """A Kafka topic's name and id. A topic that is deleted and recreated counts as a different topic."""

    name: str
    topic_id: str


class Source(NamedTuple):
    """An event partition, identified by topic name, topic id and partition number."""

    topic: str
    topic_id: str
    partition: int

    @property
    def kafka_topic(self) -> KafkaTopic:
        """The Kafka topic that the partition belongs to."""
        return KafkaTopic(self.topic, self.topic_id)


class Stamp(NamedTuple):
    """One row of StampRows as Python values. `entries` are (topic id, n) pairs."""

    topic: int
    n: int
    g: int
    source: int
    offset: int
    crc: int
    entries: list[tuple[int, int]]


@dataclass(frozen=True, kw_only=True)
class StampRows:
    """Stamps as columns, with one row per event, sorted by (topic id, g).

    Row r gives the event at `offset[r]` of `sources[source[r]]` its topic sequence number `n[r]` and its global
    sequence number `g[r]`. Its entries are `entry_topic[a:b]` and `entry_n[a:b]`, where a, b = `entry_start[r:r+2]`,
    sorted by topic id. Unless `keyframe[r]` is set, the entries omit group members that have not advanced since the
    previous event of the same topic.
    """

    topic: Ints
    n: Ints
    g: Ints
    source: Ints
    offset: Ints
    crc: Ints
    keyframe: npt.NDArray[np.bool_]
    entry_start: Ints
    entry_topic: Ints
    entry_n: Ints

    def __len__(self) -> int:
        return len(self.topic)

    def entries(self, row: int) -> dict[int, int]:
        """Returns a row's entries, which map a topic id to that topic's clock at the event's position."""
        start, end = int(self.entry_start[row]), int(self.entry_start[row + 1])
        return dict(zip(self.entry_topic[start:end].tolist(), self.entry_n[start:end].tolist(), strict=True))

    def plain(self, rows: Ints) -> Iterator[Stamp]:
        """Yields the given rows. They are converted in chunks, which is five times faster than one at a time."""
        starts = self.entry_start[rows]
        lengths = self.entry_start[rows + 1] - starts
        weight = np.cumsum(lengths + 1)
        done = 0
        while done < len(rows):
            before = weight[done - 1] if done else 0
            end = max(done + 1, int(np.searchsorted(weight, before + _AT_ONCE, side="right")))
            yield from self._plain(rows[done:end], starts[done:end], lengths[done:end])
            done = end

    def _plain(self, rows: Ints, starts: Ints, lengths: Ints) -> Iterator[Stamp]:
        at, ends = spans(starts, lengths), np.cumsum(lengths).tolist()
        entries = list(zip(self.entry_topic[at].tolist(), self.entry_n[at].tolist(), strict=True))
        columns = (self.topic, self.n, self.g, self.source, self.offset, self.crc)
        values = zip(*(column[rows].tolist() for column in columns), strict=True)
        for (topic, n, g, source, offset, crc), (start, end) in zip(values, pairwise([0, *ends]), strict=True):
            yield Stamp(topic, n, g, source, offset, crc, entries[start:end])

    def part(self, start: int, end: int) -> "StampRows":
        """Returns the rows from `start` to `end` (exclusive)."""
        first, last = int(self.entry_start[start]), int(self.entry_start[end])
        return StampRows(
            topic=self.topic[start:end],
            n=self.n[start:end],
            g=self.g[start:end],
            source=self.source[start:end],
            offset=self.offset[start:end],
            crc=self.crc[start:end],
            keyframe=self.keyframe[start:end],
            entry_start=self.entry_start[start : end + 1] - first,
            entry_topic=self.entry_topic[first:last],
            entry_n=self.entry_n[first:last],
        )

    @classmethod
    def empty(cls) -> "StampRows":
        """Returns an instance without rows."""
        none = np.zeros(0, dtype=np.int64)
        return cls(
            topic=none,
            n=none,
            g=none,
            source=none,
            offset=none,
            crc=none,
            keyframe=np.zeros(0, dtype=np.bool_),
            entry_start=np.zeros(1, dtype=np.int64),
            entry_topic=none,
            entry_n=none,
        )


@dataclass(frozen=True, kw_only=True)
class StampedBatch:
    """The content of one batch in one stamps partition. It also marks the frontier: complete through `batch` and `g`.

    Every partition gets one for every non-empty batch, even if none of the batch's events belongs to that partition.
    """

    domain: str
    partition: int
    partitions: int
    """The number of stamps partitions."""
    incarnation: int
    batch: int
    """The batch number. It counts the domain's non-empty batches from 1."""
    time_ms: int
    cut: int
    """The number of the batch's cut, counted from 1. A cut without events or requests produces no batch."""
    min_subscriptions: int
    """The threshold for sequencing groups. With 1, the vector stamps make every subscriber follow the total order."""
    g: int
    """The batch's last position in the total order."""
    control_g: int
    """The frontier of the grants topic: the position of the last response at or before `g`, or 0 if there is none."""
    sources: tuple[Source, ...]
    """The event partitions that the batch advances, in order of first appearance. Equal in all stamps partitions."""
    ends: tuple[int, ...]
    """For each of `sources`, the offset after the last record that the batch read."""
    names: Mapping[int, str]
    """Names of every topic id used in `rows`."""
    rows: StampRows
    previous_digest: str
    digest: str = field(default="")
    """Chains the batches: a hash of the previous digest and the batch's input, or in format 4 its content."""
    checksum: str = ""
    """Hashes the digest and the content. Format 4 has none."""

    @property
    def version(self) -> int:
        """The format in which the batch is written."""
        return 5 if self.checksum else 4

    @property
    def is_intact(self) -> bool:
        """Whether the content matches its hash."""
        return self.with_checksum().checksum == self.checksum if self.checksum else self.compute_digest() == self.digest

    @property
    def next_offsets(self) -> dict[Source, int]:
        """The offset after the last record read, for each event partition that the batch advances."""
        return dict(zip(self.sources, self.ends, strict=True))

    def sealed(self) -> "StampedBatch":
        """Returns a copy in format 4, with the digest filled in."""
        return replace(self, digest=self.compute_digest(), checksum="")

    def with_checksum(self) -> "StampedBatch":
        """Returns a copy in format 5, with the checksum filled in. The digest must be set."""
        both = (self.digest + self.compute_digest()).encode()
        return replace(self, checksum=hashlib.blake2b(both, digest_size=DIGEST_BYTES).hexdigest())

    def compute_digest(self) -> str:
        """Returns a 16-byte BLAKE2b hash, in hex, of the previous digest and the decoded content, not its encoding."""
        head = {
            "domain": self.domain,
            "partition": self.partition,
            "partitions": self.partitions,
            "incarnation": self.incarnation,
            "batch": self.batch,
            "time_ms": self.time_ms,
            "cut": self.cut,
            "min_subscriptions": self.min_subscriptions,
            "g": self.g,
            "control_g": self.control_g,
            "sources": _digest_of(self.sources, self.ends),
            "names": sorted(self.names.items()),
            "previous": self.previous_digest,
            "sizes": [len(self.rows), len(self.rows.entry_topic)],
        }
        digest = hashlib.blake2b(json.dumps(head, separators=(",", ":")).encode(), digest_size=DIGEST_BYTES)
        rows = self.rows
        for column in (rows.topic, rows.n, rows.g, rows.source, rows.offset, rows.crc):
            digest.update(np.ascontiguousarray(column, dtype="<i8").data)
        digest.update(np.ascontiguousarray(rows.keyframe, dtype=np.uint8).tobytes())
        for column in (rows.entry_start, rows.entry_topic, rows.entry_n):
            digest.update(np.ascontiguousarray(column, dtype="<i8").data)
        return digest.hexdigest()


@lru_cache(maxsize=4)
def _digest_of(sources: tuple[Source, ...], ends: tuple[int, ...]) -> str:
    """Returns a digest of the end offsets. It is cached because all stamps partitions of a batch share them."""
    text = json.dumps([sources, ends], separators=(",", ":"))
    return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).hexdigest()


def first_digest(domain: str, partition: int, identity: str) -> str:
    """Returns the previous digest for the first batch of a stamps partition.

    `identity` is the checkpoint's random name. It distinguishes two jobs that both started the same domain.
    """
    seed = json.dumps([domain, partition, identity]).encode()
    return hashlib.blake2b(seed, digest_size=DIGEST_BYTES).hexdigest()

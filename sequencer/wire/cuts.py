"""Encodes and decodes cuts: the offset ranges of each batch, written as one record per batch to `<domain>.cuts`.

Given the cuts and the events, any Kafka client can recompute the total order without Spark's write-ahead log (see
docs/internals/protocol.md).

A record's value is a zstd frame that contains a JSON header and integer columns as byte planes (arrays.py). A *key cut*
lists all sources with their start offsets, so a reader can start there. The following cuts record only how far each
source advanced since the previous cut. A checksum identifies that previous cut, because two processes of a job may have
written different cuts with the same number, and the next cut continues only one of them.

One Spark trigger can take several consecutive cuts. The record header `earlier` counts those before a cut, and is left
out for the first. A trigger's cuts are published before any of its batches is written, and after the previous trigger
has finished. So only the newest trigger's cuts can be unstamped, and only they can be replaced.
"""

import hashlib
import json
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import chain, islice, pairwise
from typing import Any, NamedTuple

import numpy as np
import zstandard

from totalorder.errors import Contradiction, EventsLost, LimitExceeded, SettingsError, WireError
from totalorder.sequencer.wire.arrays import Ints, differences, from_planes, to_planes, width_of
from totalorder.sequencer.wire.chain import CONFLICT_REMEDY
from totalorder.sequencer.wire.limits import (
    MAX_CUT_ADVANCES,
    MAX_CUT_SLICES,
    MAX_CUT_SOURCES,
    MAX_CUTS_PER_TRIGGER,
    MAX_DIRECTORY_BYTES,
    MAX_KAFKA_TOPIC_CHARS,
    MAX_PARTITION_NUMBER,
    MAX_RAW_PART_BYTES,
    MAX_ROW_BYTES,
    MAX_TOPIC_ID_CHARS,
)
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import WireRecord, unpacked

VERSION = 2
"""Version 2 has the time of each slice, and is ordered slice by slice. Version 1 is still read and replayed."""
KIND = "cuts"
KEY_EVERY = 64
"""The maximum interval between key cuts, which limits how many extra cuts a reader must read."""
LAST_CUTS = KEY_EVERY + 2 * MAX_CUTS_PER_TRIGGER
"""So many final records include the newest trigger and a key cut from which to decode it, also after a replay."""
_KEY_EACH_S = 600.0
"""The time after which the next cut is a key cut. On a quiet domain, retention could otherwise delete the only one."""
_LEVEL, _FAST_FROM_BYTES = 6, 1 << 16
"""Large cuts get zstd's fastest level."""
_LENGTH = struct.Struct("<I")
_MAX_OFFSET = 1 << 62
"""An upper bound on offsets that keeps their sums from overflowing."""
_CHECK_BYTES, _DIGEST_BYTES = 8, 16
_UNREADABLE = (
    *(zstandard.ZstdError, SettingsError, OSError, ValueError, KeyError, TypeError, AttributeError, IndexError),
    *(struct.error, RecursionError, OverflowError),  # truncated data, JSON too deep, numbers too large
)
_FOREIGN = "Only the sequencer may write to this topic. Find the other writer and revoke its access"


class SlicePart(NamedTuple):
    """The offsets of one source, from `begin` to `end` (exclusive), that belong to one slice of a cut."""

    slice: int
    source: Source
    begin: int
    end: int


@dataclass(frozen=True, kw_only=True, eq=False)
class Cut:
    """The offset ranges of one batch, divided into slices at the offset samples.

    `cut` counts from 1. `begins` holds the batch's start offset for each of `sources`. In slice s, source
    `source_index[i]` advances by `count[i]` offsets, for each i in `range(slice_start[s], slice_start[s + 1])`. Within
    a slice the sources ascend, and those that do not advance are omitted. There is one slice, possibly empty, for each
    sample in the batch, and a final slice for the records after the last sample. `topic_order` breaks ties between
    equal timestamps within a slice. `times` has each slice's time in the slice log, or is None for a version 1 cut.
    `earlier` is the number of cuts before this one in its trigger. Invalid values raise ValueError.
    """

    domain: str
    incarnation: int
    cut: int
    sources: tuple[Source, ...]
    begins: Ints
    slice_start: Ints
    source_index: Ints
    count: Ints
    topic_order: tuple[str, ...] = ()
    times: tuple[int, ...] | None = None
    earlier: int = 0

    def __post_init__(self) -> None:
        DomainTopics(domain=self.domain)
        _check_within("cut", self.cut, 1)
        _check_within("incarnation", self.incarnation, 0)
        if not 0 <= self.earlier < min(self.cut, MAX_CUTS_PER_TRIGGER):
            raise ValueError("the number of earlier cuts in the trigger is out of range")
        _ = self._table
        if self.begins.shape != (len(self.sources),) or (self.begins < 0).any():
            raise ValueError("a source has a missing or negative start offset")
        self._check_advances()
        if self.times is not None and (
            len(self.times) != len(self.slice_start) - 1 or min(self.times) < 0 or max(self.times) >= _MAX_OFFSET
        ):
            raise ValueError("a slice's time is missing or out of range")
        # Sum as floats first, which cannot overflow. If this check passes, the integer sums cannot either.
        float_ends = self.begins + np.bincount(self.source_index, self.count, minlength=len(self.begins))
        if (float_ends >= _MAX_OFFSET).any():
            raise ValueError("a source's end offset is too large")

    def _check_advances(self) -> None:
        bounds = self.slice_start
        if self.source_index.shape != self.count.shape or self.source_index.ndim != 1:
            raise ValueError("the columns differ in length")
        if (
            len(bounds) < 2
            or bounds[0] != 0
            or bounds[-1] != len(self.source_index)
            or (bounds[1:] < bounds[:-1]).any()
        ):
            raise ValueError("the slices do not match the advances")
        if not len(self.source_index):
            return
        if self.count.min() < 1 or self.source_index.min() < 0 or self.source_index.max() >= len(self.sources):
            raise ValueError("an advance has an unknown source or is not positive")
        rises = self.source_index[1:] > self.source_index[:-1]
        firsts = bounds[1:-1]
        rises[firsts[(firsts > 0) & (firsts < len(self.source_index))] - 1] = True
        if not rises.all():
            raise ValueError("the sources of a slice do not ascend")

    @classmethod
    def of(
        cls,
        *,
        domain: str,
        incarnation: int,
        cut: int,
        sources: Sequence[Source],
        begins: Sequence[int],
        ends: Sequence[int],
        looks: Iterable[Iterable[tuple[int, int]]],
        topic_order: Sequence[str] = (),
        times: Sequence[int] | None = None,
    ) -> "Cut":
        """Builds a cut from a batch's entry in the offset log.

        `begins` and `ends` are in the order of `sources`. `looks` has the (source index, count) advances of each offset
        sample since the previous one. Raises ValueError if a sample exceeds the end offsets.
        """
        slices = [sorted(look) for look in looks]
        rest = np.array(ends, dtype=np.int64) - np.array(begins, dtype=np.int64)
        for source_index, count in chain.from_iterable(slices):
            if not 0 <= source_index < len(rest):
                raise ValueError("an offset sample refers to an unknown source")
            rest[source_index] -= count
        if (rest < 0).any():
            raise ValueError("an offset sample is beyond the batch's end")
        moved = np.flatnonzero(rest)
        slices.append(list(zip(moved.tolist(), rest[moved].tolist(), strict=True)))
        flat = list(chain.from_iterable(slices))
        return cls(
            domain=domain,
            incarnation=incarnation,
            cut=cut,
            sources=tuple(sources),
            begins=np.array(begins, dtype=np.int64),
            slice_start=np.cumsum([0, *map(len, slices)], dtype=np.int64),
            source_index=np.array([source_index for source_index, _ in flat], dtype=np.int64),
            count=np.array([count for _, count in flat], dtype=np.int64),
            topic_order=tuple(topic_order),
            times=None if times is None else tuple(times),
        )

    @property
    def by_slice(self) -> bool:
        """Whether the cut comes from the slice log, so that the order within a slice depends on that slice alone."""
        return self.times is not None

    @property
    def first_of_trigger(self) -> int:
        """The number of the first cut of this cut's trigger."""
        return self.cut - self.earlier

    @cached_property
    def ends(self) -> Ints:
        """The next offset after the batch, in the order of `sources`."""
        found = self.begins.copy()
        np.add.at(found, self.source_index, self.count)
        return found

    @property
    def looks(self) -> tuple[tuple[tuple[int, int], ...], ...]:
        """The advances of each offset sample since the previous one, in the form that `Cut.of` takes."""
        pairs = list(zip(self.source_index.tolist(), self.count.tolist(), strict=True))
        return tuple(tuple(pairs[start:end]) for start, end in pairwise(self.slice_start.tolist()))[:-1]

    @property
    def slice_of(self) -> Ints:
        """The slice number of each advance, counted from 0."""
        return np.repeat(np.arange(len(self.slice_start) - 1), np.diff(self.slice_start))

    @cached_property
    def begin(self) -> Ints:
        """The start offset of each advance, which covers `count` offsets."""
        by_source = self._by_source
        source_index, count = self.source_index[by_source], self.count[by_source]
        taken = np.cumsum(count) - count
        firsts = np.flatnonzero(differences(source_index, -1))
        before = taken - np.repeat(taken[firsts], np.diff(np.append(firsts, len(source_index))))
        found: Ints = np.empty_like(before)
        found[by_source] = before
        return found + self.begins[self.source_index]

    @cached_property
    def _by_source(self) -> Ints:
        """The indexes of the advances, grouped by source and ordered by slice."""
        return np.argsort(self.source_index, kind="stable")

    @cached_property
    def parts(self) -> tuple[SlicePart, ...]:
        """All offset ranges of the batch, ordered by slice and source."""
        columns = (self.slice_of, self.source_index, self.begin, self.begin + self.count)
        return tuple(
            SlicePart(number, self.sources[at], begin, end)
            for number, at, begin, end in zip(*(column.tolist() for column in columns), strict=True)
        )

    @cached_property
    def digest(self) -> str:
        """A 16-byte BLAKE2b hash, in hex, of everything that affects the order. A duplicate cut has the same digest."""
        head = [self.domain, self.incarnation, self.cut, self.topic_order, self.parts]
        head += [] if self.times is None else [self.times]
        return hashlib.blake2b(json.dumps(head).encode(), digest_size=_DIGEST_BYTES).hexdigest()

    @property
    def begin_check(self) -> str:
        """A checksum of the cut's start. It equals the previous cut's `end_check`, unless a key cut is needed."""
        return _check(self._table, self.cut - 1, self.begins)

    @property
    def end_check(self) -> str:
        """A checksum of the cut's end."""
        return _check(self._table, self.cut, self.ends)

    @cached_property
    def _table(self) -> bytes:
        return _table(self.domain, self.sources, self.topic_order)

    def same_as(self, other: "Cut") -> bool:
        """Returns whether the cuts are equal, including the sources that do not advance."""
        return (self.digest, self.begin_check) == (other.digest, other.begin_check)

    def continues(self, before: "Cut") -> bool:
        """Returns whether this is the next cut and starts where `before` ends in every source that they share."""
        ends = dict(zip(before.sources, before.ends.tolist(), strict=True))
        begins = zip(self.sources, self.begins.tolist(), strict=True)
        return self.cut == before.cut + 1 and all(ends.get(source, begin) == begin for source, begin in begins)


def _check(table: bytes, cut: int, offsets: Ints) -> str:
    content = table + struct.pack("<q", cut) + np.ascontiguousarray(offsets, dtype="<i8").tobytes()
    return hashlib.blake2b(content, digest_size=_CHECK_BYTES).hexdigest()


@lru_cache(maxsize=4)
def _table(domain: str, sources: tuple[Source, ...], topic_order: tuple[str, ...]) -> bytes:
    """Returns a digest of the fields that a non-key cut inherits. Raises ValueError if they are invalid.

    It is cached because it rarely changes, and a thousand sources take a millisecond to hash.
    """
    if len(set(sources)) != len(sources):
        raise ValueError("duplicate source")
    if len(set(topic_order)) != len(topic_order):
        raise ValueError("topic_order lists a topic twice")
    for topic in {*topic_order, *(source.topic for source in sources)}:
        _check_text(topic, MAX_KAFKA_TOPIC_CHARS)
    for topic_id in {source.topic_id for source in sources}:
        _check_text(topic_id, MAX_TOPIC_ID_CHARS)
    for source in sources:
        if type(source.partition) is not int or not 0 <= source.partition <= MAX_PARTITION_NUMBER:
            raise ValueError("a partition is out of range")
    text = json.dumps([domain, sources, topic_order]).encode()
    return hashlib.blake2b(text, digest_size=_CHECK_BYTES).digest()


def _check_within(name: str, value: object, least: int) -> None:
    if type(value) is not int or not least <= value < _MAX_OFFSET:
        raise ValueError(f"{name} is out of range")


def _check_text(text: object, max_length: int) -> None:
    if not isinstance(text, str) or not 0 < len(text) <= max_length:
        raise ValueError(f"a name or id is not a string of 1 to {max_length} characters")
    text.encode()


# --- writing ----------------------------------------------------------------------------------------------------------


class _Head(NamedTuple):
    """The header before the columns. It is a JSON list, because field names would make up half of a small cut.

    Only a key cut has `topics`, as (name, id) pairs, and columns for the topic, partition and start offset of its
    sources. Every cut then has columns for the slice lengths and for the source index and count of each advance, and
    from version 2 on for the differences between the slices' times. `widths` are the columns' widths in bytes.
    """

    domain: str
    incarnation: int
    cut: int
    check: str
    slices: int
    advances: int
    widths: list[int]
    sources: int = 0
    topics: list[tuple[str, str]] | None = None
    topic_order: list[str] | None = None


class CutEncoder:
    """Encodes the cuts of one process in order, starting with a key cut."""

    def __init__(self, *, key_every: int = KEY_EVERY) -> None:
        self._key_every = key_every
        self._last: Cut | None = None
        self._since_key, self._key_s = 0, 0.0

    def encode(self, cut: Cut, *, now_s: float = 0.0) -> WireRecord:
        """Encodes the next cut at time `now_s`. Raises LimitExceeded if it exceeds a count or size limit."""
        _check_limits(cut)
        last = self._last
        self._since_key += 1
        is_due = self._since_key >= self._key_every or now_s - self._key_s >= _KEY_EACH_S
        is_key = last is None or is_due or cut.begin_check != last.end_check
        record = encode_cut(cut, is_key=is_key)
        self._last = cut
        if is_key:
            self._since_key, self._key_s = 0, now_s
        return record


def encode_cut(cut: Cut, *, is_key: bool) -> WireRecord:
    """Encodes one cut. A non-key cut can be decoded only after the previous cut."""
    columns = {"slices": np.diff(cut.slice_start), "place": _steps_in_slices(cut), "count": cut.count}
    if cut.times is not None:
        columns["time"] = differences(np.array(cut.times, dtype=np.int64), 0)
    topics = list(dict.fromkeys(source[:2] for source in cut.sources)) if is_key else []
    if is_key:
        columns = _source_columns(cut, topics) | columns
    widths = [width_of(column) for column in columns.values()]
    head = _Head(
        domain=cut.domain,
        incarnation=cut.incarnation,
        cut=cut.cut,
        check=cut.begin_check,
        slices=len(cut.slice_start) - 1,
        advances=len(cut.source_index),
        widths=widths,
        sources=len(cut.sources),
        topics=topics if is_key else None,
        topic_order=list(cut.topic_order) if is_key else None,
    )
    text = json.dumps(head if is_key else head[:-3], separators=(",", ":")).encode()
    planes = [to_planes(column, width) for column, width in zip(columns.values(), widths, strict=True)]
    raw = b"".join([_LENGTH.pack(len(text)), text, *planes])
    value = zstandard.compress(raw, _LEVEL if len(raw) < _FAST_FROM_BYTES else 1)
    if len(raw) > MAX_RAW_PART_BYTES or len(text) > MAX_DIRECTORY_BYTES or len(value) > MAX_ROW_BYTES:
        raise LimitExceeded(
            f"Cut is too large: cut {cut.cut} needs {len(raw)} bytes, {len(text)} of them for its header, and "
            f"{len(value)} when compressed",
            remedy="Use fewer event partitions or shorter topic names",
        )
    version = VERSION if cut.by_slice else 1
    earlier = {"earlier": cut.earlier} if cut.earlier else {}
    return WireRecord.of(
        value, kind=KIND, version=version, incarnation=cut.incarnation, cut=cut.cut, key=int(is_key), **earlier
    )


def _check_limits(cut: Cut) -> None:
    found = {
        "sources": (len(cut.sources), MAX_CUT_SOURCES),
        "slices": (len(cut.slice_start) - 1, MAX_CUT_SLICES),
        "advances": (len(cut.source_index), MAX_CUT_ADVANCES),
    }
    for what, (size, limit) in found.items():
        if size > limit:
            raise LimitExceeded(
                f"Cut is too large: cut {cut.cut} has {size} {what}, and the limit is {limit}",
                remedy="Use fewer partitions",
            )


def _source_columns(cut: Cut, topics: Sequence[tuple[str, str]]) -> dict[str, Ints]:
    number = {topic: at for at, topic in enumerate(topics)}
    topic = np.array([number[source[:2]] for source in cut.sources], dtype=np.int64)
    partition = np.array([source.partition for source in cut.sources], dtype=np.int64)
    return {"topic": differences(topic, 0), "partition": differences(partition, 0), "begin": cut.begins}


def _steps_in_slices(cut: Cut) -> Ints:
    """Delta-codes the source indexes within each slice. The first index of a slice is stored unchanged."""
    steps = differences(cut.source_index, 0)
    firsts = _first_of_slices(cut.slice_start)
    steps[firsts] = cut.source_index[firsts]
    return steps


def _first_of_slices(slice_start: Ints) -> Ints:
    return slice_start[:-1][np.diff(slice_start) > 0]


# --- reading ----------------------------------------------------------------------------------------------------------


TriggerVersions = tuple[tuple[Cut, ...], ...]
"""The sequences of cuts that were published for one trigger. There is one, unless the trigger was planned again."""


def is_key_cut(headers: Mapping[str, bytes]) -> bool:
    """Whether reading can start at the record with these headers."""
    return headers.get("key") == b"1"


def start_of_newest_trigger(headers: Sequence[Mapping[str, bytes]], *, cuts_before: int = 0) -> int:
    """Returns the index of the record from which the newest trigger and `cuts_before` more cuts can be decoded.

    `headers` are those of the topic's last records. If they do not reach back so far, the result is 0.
    """
    numbers = [(_count(each.get("cut")), _count(each.get("earlier"))) for each in headers]
    wanted = max((number - earlier for number, earlier in numbers), default=0) - cuts_before
    keys = [(number, index) for index, (number, _) in enumerate(numbers) if is_key_cut(headers[index])]
    return max((key for key in keys if key[0] <= wanted), default=(0, 0))[1]


def _count(header: bytes | None) -> int:
    """Returns a header's number, or 0 if it has none. The assembler reports a malformed header."""
    return int(header) if header and header.isdigit() and len(header) < _MAX_DIGITS else 0


def stamped_offsets(trigger: Sequence[Cut], stamped_cut: int) -> dict[Source, int]:
    """Returns how far the sources are stamped, given the newest trigger's cuts and the cut of the newest batch."""
    stamped = [cut for cut in trigger if cut.cut <= stamped_cut]
    offsets: dict[Source, int] = {}
    for cut in reversed(trigger[len(stamped) :]):
        offsets |= zip(cut.sources, cut.begins.tolist(), strict=True)
    if stamped:
        offsets |= zip(stamped[-1].sources, stamped[-1].ends.tolist(), strict=True)
    return offsets


class CutsAssembler:
    """Decodes a domain's cuts in log order, starting at the first key cut or after the known cut `after`.

    A job plans a trigger again if it stopped before Spark logged it, or if its records were lost before any was
    stamped. The same numbers then appear with different content. A new version of one of the newest trigger's cuts
    replaces that cut and revokes the later ones, unless the next cut continues them. A version that no cut continues
    was never stamped, which a reader that also has the stamps can verify. If reading started at such a version, the
    assembler starts again at the next key cut. Cut 1 counts as such a version only with `seeks_newest`, because other
    readers that find it rely on having the whole history.
    """

    def __init__(self, *, domain: str, after: Cut | None = None, seeks_newest: bool = False) -> None:
        self._domain, self._start_cut, self._seeks_newest = domain, after, seeks_newest
        self._last: Cut | None = after
        """The last valid cut."""
        self._versions: dict[int, list[Cut]] = {after.cut: [after]} if after else {}
        """The versions of each cut from the one before the newest trigger on. Up to `_last`, the last one is valid."""

    @property
    def newest(self) -> tuple[Cut, ...]:
        """The versions of the last valid cut, with the valid one last."""
        return tuple(self._versions[self._last.cut]) if self._last else ()

    @property
    def trigger(self) -> tuple[Cut, ...]:
        """The valid cuts of the newest trigger, as far as they have been read."""
        numbers = range(self._last.first_of_trigger, self._last.cut + 1) if self._last else ()
        return tuple(self._versions[number][-1] for number in numbers if number in self._versions)

    def trigger_versions(self) -> TriggerVersions:
        """Returns every sequence of cuts that the newest trigger may have run. Those published last come first."""
        if self._last is None:
            return ()
        firsts = reversed(self._versions[self.trigger[0].cut])
        return tuple(islice(chain.from_iterable(map(self._continuations, firsts)), _MAX_SEQUENCES))

    def _continuations(self, cut: Cut) -> Iterator[tuple[Cut, ...]]:
        following = [known for known in reversed(self._versions.get(cut.cut + 1, ())) if known.continues(cut)]
        if not following:
            yield (cut,)
        for known in following:
            yield from ((cut, *rest) for rest in self._continuations(known))

    def add(self, value: bytes | None, headers: Mapping[str, bytes]) -> tuple[Cut, ...]:
        """Adds the next record and returns the cuts that become valid. Each replaces any earlier cut with its number.

        The result is usually one cut. It is more if the new cut shows that earlier versions of its predecessors were
        the valid ones. It is empty for a duplicate, a cut from a replaced sequencer, or a cut before the first key cut.

        Raises WireError if the record is not a cut of this domain, EventsLost if earlier cuts are missing, and
        Contradiction if it does not continue the previous cut.
        """
        incarnation, number, earlier = self._identity(headers)
        last = self._last
        if last is None:
            return self._begin(value, headers)
        if (incarnation, number - earlier) < (last.incarnation, last.first_of_trigger):
            return ()

        try:
            return self._add(value, headers, number, last)
        except Contradiction, EventsLost:
            before = self._valid(last.first_of_trigger - 1)
            if before is not None and before is self._start_cut and number == last.cut + 1:
                raise EventsLost(
                    f"Cuts are missing: {self._domain}.cuts has a cut {last.cut}, but not the version that cut "
                    f"{number} continues",
                    remedy="Retention may have left only a version that never ran. Retain cuts for as long as stamps",
                ) from None
            if before is not None or (1 in self._versions and not self._seeks_newest) or last is self._start_cut:
                raise
            # No cut continues the trigger in which reading started, so its records are stale.
            self._last, self._versions = None, {}
            return self._begin(value, headers)

    def _begin(self, value: bytes | None, headers: Mapping[str, bytes]) -> tuple[Cut, ...]:
        return self._accept([self._read(value, headers, ())]) if is_key_cut(headers) else ()

    def _add(self, value: bytes | None, headers: Mapping[str, bytes], number: int, last: Cut) -> tuple[Cut, ...]:
        if number < last.first_of_trigger:
            raise self._discontinuity(number)
        previous = self._versions.get(number - 1, [])
        if not previous and number > last.cut:
            raise EventsLost(
                f"Cuts are missing: {self._domain}.cuts goes from cut {last.cut} to {number}, and Kafka has deleted "
                "the cuts in between",
                remedy="Nothing was skipped. Start again from the oldest data that Kafka still has",
            )
        if not previous and not is_key_cut(headers):
            return ()

        cut = self._read(value, headers, previous)
        if (valid := self._valid(number)) is not None and cut.same_as(valid):
            return ()
        return self._accept(self._with_predecessors(cut))

    def _valid(self, number: int) -> Cut | None:
        is_valid = self._last is not None and number <= self._last.cut and number in self._versions
        return self._versions[number][-1] if is_valid else None

    def _with_predecessors(self, cut: Cut) -> list[Cut]:
        """Returns the cut after those of its predecessors that are not valid now. Raises Contradiction if none fits."""
        cuts = [cut]
        while previous := self._versions.get(cut.cut - 1):
            # A new source may start at any offset, so prefer the version that shares the most sources, then the last.
            fitting = [known for known in reversed(previous) if cut.continues(known)]
            if not fitting:
                raise self._discontinuity(cut.cut)
            sources = set(cut.sources) if len(fitting) > 1 else set()
            cut = max(fitting, key=lambda known: len(sources.intersection(known.sources)))
            if cut is self._valid(cut.cut):
                break
            cuts.append(cut)
        return cuts[::-1]

    def _accept(self, cuts: Sequence[Cut]) -> tuple[Cut, ...]:
        """Makes consecutive cuts the last valid ones, and forgets the versions that no later cut can continue."""
        last = cuts[-1]
        if self._last is not None and self._last.incarnation < last.incarnation:
            self._versions = {number: known for number, known in self._versions.items() if number < last.cut}
        for cut in cuts:
            others = [known for known in self._versions.get(cut.cut, ()) if not known.same_as(cut)]
            self._versions[cut.cut] = [*others[1 - _MAX_KNOWN :], cut]

        before = last.first_of_trigger - 1
        self._versions = {number: known for number, known in self._versions.items() if number >= before}
        if before in self._versions:
            del self._versions[before][:-1]
        self._last = last
        return tuple(cuts)

    def _read(self, value: bytes | None, headers: Mapping[str, bytes], before: Iterable[Cut]) -> Cut:
        """Decodes a record into a complete cut. A non-key cut must continue one of the cuts in `before`."""
        if value is None:
            raise self._error("it has no value")
        with _readable():
            head, columns = _unpack(value, has_times=headers["version"] != b"1")
        incarnation, number, earlier = self._identity(headers)
        if (head.domain, head.incarnation, head.cut) != (self._domain, incarnation, number):
            raise self._error(f"its content is cut {head.cut} of {head.domain}")
        with _readable():
            if head.topics is not None:
                return _key_cut(head, columns, earlier)
            for known in before:
                if known.end_check == head.check:
                    return _cut(head, columns, known.sources, known.ends, known.topic_order, earlier)
        raise self._discontinuity(head.cut)

    def _discontinuity(self, number: int) -> Contradiction:
        return Contradiction(
            f"Conflicting cuts: cut {number} of {self._domain}.cuts does not continue the recorded cut {number - 1}",
            remedy=CONFLICT_REMEDY,
        )

    def _identity(self, headers: Mapping[str, bytes]) -> tuple[int, int, int]:
        if headers.get("kind") != KIND.encode():
            raise self._error(f"it has no header kind={KIND}")
        if headers.get("version") not in (b"1", str(VERSION).encode()):
            raise WireError(
                f"Unsupported cuts format: the record has version {headers.get('version')!r}, but this release reads "
                f"1 and {VERSION}",
                remedy="Upgrade totalorder for this process",
            )
        try:
            return int(headers["incarnation"]), int(headers["cut"]), int(headers.get("earlier", b"0"))
        except KeyError, ValueError:
            raise self._error("its cut headers are missing or malformed") from None

    def _error(self, why: str) -> WireError:
        return WireError(f"Invalid record on {self._domain}.cuts: {why}", remedy=_FOREIGN)


_MAX_KNOWN = 4
"""The number of versions kept per cut. A job normally has one process, plus at times one that is shutting down."""
_MAX_SEQUENCES = 16
_MAX_DIGITS = 20


@contextmanager
def _readable() -> Iterator[None]:
    try:
        yield
    except _UNREADABLE as error:
        raise WireError(f"Cannot read a record on the cuts topic: {error!r}", remedy=_FOREIGN) from None


def _unpack(value: bytes, *, has_times: bool) -> tuple[_Head, list[Ints]]:
    head, planes = unpacked(value, lambda head: sum(size * width for size, width in _layout(_Head(*head), has_times)))
    head = _Head(*head)
    return head, _columns(_layout(head, has_times), planes)


def _layout(head: _Head, has_times: bool) -> list[tuple[int, int]]:
    """Returns the length and width in bytes of each column, in stored order."""
    for name, limit in (("slices", MAX_CUT_SLICES), ("advances", MAX_CUT_ADVANCES), ("sources", MAX_CUT_SOURCES)):
        size = getattr(head, name)
        if type(size) is not int or not 0 <= size <= limit:
            raise ValueError(f"{size!r} {name}")
    sizes = [head.sources] * 3 if head.topics is not None else []
    sizes += [head.slices, head.advances, head.advances, *([head.slices] if has_times else [])]
    return list(zip(sizes, head.widths, strict=True))


def _columns(layout: Iterable[tuple[int, int]], planes: memoryview) -> list[Ints]:
    """Returns the decoded columns, each at its full length."""
    found = []
    for size, width in layout:
        column, planes = from_planes(planes, size, width)
        found.append(column)
    return found


def _key_cut(head: _Head, columns: Sequence[Ints], earlier: int) -> Cut:
    topic, partition, begins, *advances = columns
    pairs = zip(np.cumsum(topic).tolist(), np.cumsum(partition).tolist(), strict=True)
    topics = {at: (name, topic_id) for at, (name, topic_id) in enumerate(map(_list, _list(head.topics)))}
    sources = tuple(Source(*topics[at], number) for at, number in pairs)
    cut = _cut(head, advances, sources, begins, tuple(_list(head.topic_order)), earlier)
    if cut.begin_check != head.check:
        raise ValueError("the checksum does not match the start offsets")
    return cut


def _list(value: object) -> list[Any]:
    if not isinstance(value, list):
        raise ValueError(f"{value!r} is not a list")
    return value


def _cut(
    head: _Head,
    advances: Sequence[Ints],
    sources: tuple[Source, ...],
    begins: Ints,
    topic_order: tuple[str, ...],
    earlier: int,
) -> Cut:
    lengths, steps, count, *times = advances
    if lengths.min(initial=0) < 0 or lengths.max(initial=0) > len(steps) or lengths.sum() != len(steps):
        raise ValueError("the slices do not match the advances")
    slice_start = np.append(0, np.cumsum(lengths))
    climbed, firsts = np.cumsum(steps), _first_of_slices(slice_start)
    before = climbed[firsts] - steps[firsts]
    return Cut(
        domain=head.domain,
        incarnation=head.incarnation,
        cut=head.cut,
        sources=sources,
        begins=begins,
        slice_start=slice_start,
        source_index=climbed - np.repeat(before, lengths[lengths > 0]),
        count=count,
        topic_order=topic_order,
        times=tuple(np.cumsum(times[0]).tolist()) if times else None,
        earlier=earlier,
    )

"""A source task: reads its offset ranges and packs the records into chunks."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.errors import BrokerUnavailable, StateError, TopicChanged
from totalorder.jobs.reading import expansion, pool
from totalorder.jobs.reading.chunk import MAX_EVENTS, Chunk
from totalorder.jobs.reading.fallback import PythonRangeReader
from totalorder.jobs.reading.ranges import Range, ReadPlan
from totalorder.jobs.reading.records import NONE, Names, OnQuiet, RangeReader, Records

Ints = npt.NDArray[np.int64]
Verify = Callable[[ReadPlan], Mapping[str, str | None]]
"""Fetches the current ids of the plan's topics from the brokers, with None for a topic that does not exist."""
MAX_CHUNK_BYTES = 8_000_000
"""The maximum total size of the control record values in a chunk, not counting the last value."""


class _Piece(NamedTuple):
    """Records from the range with index `at` in the plan."""

    at: int
    records: Records


def read(plan: ReadPlan, *, verify: Verify | None = None, reader: RangeReader | None = None) -> Iterator[Chunk]:
    """Yields every committed record of the plan's ranges in chunks. It yields no empty chunks.

    `verify` checks the topic ids before each chunk is yielded, after a read that found no records, and while no records
    arrive. `reader` replaces this process's pooled reader.

    Raises StateError for offsets that Kafka no longer has, TopicChanged if a topic was deleted or recreated, and
    BrokerUnavailable if none of the remaining records arrive for `silence_s`.
    """
    reader = pool.of(plan) if reader is None else reader
    names = Names()
    for pieces in _batched(_read(plan, names, verify, reader)):
        if verify is not None and (changed := _changed(plan, verify(plan))) is not None:
            raise _other(changed, reader)
        if pieces:
            yield _packed(plan, pieces, names)


def _read(plan: ReadPlan, names: Names, verify: Verify | None, reader: RangeReader) -> Iterator[tuple[int, Records]]:
    """Yields the reader's records. If offsets are missing, checks whether a deleted or recreated topic is the cause."""
    try:
        yield from _bounded(plan, names, _Quiet(plan, verify, reader), reader)
    except StateError as error:
        if verify is not None and (changed := _changed(plan, verify(plan))) is not None:
            raise _other(changed, reader) from error
        raise


def _bounded(plan: ReadPlan, names: Names, on_quiet: OnQuiet, reader: RangeReader) -> Iterator[tuple[int, Records]]:
    """Like `reader.read`, but a backlog that would expand too much gets a temporary reader with smaller fetches."""
    topics, settings = expansion.limited(plan)
    if not topics:
        yield from reader.read(plan, names, on_quiet)
        return
    make = pool.plain if isinstance(reader, PythonRangeReader) else pool.make
    with closing(make(settings)) as careful:
        for one, is_limited in ((reader, False), (careful, True)):
            indexes = [at for at, part in enumerate(plan.ranges) if (part.topic in topics) == is_limited]
            share = replace(plan, ranges=tuple(plan.ranges[at] for at in indexes))
            yield from ((indexes[at], records) for at, records in one.read(share, names, on_quiet))


class _Changed(NamedTuple):
    """A topic whose current id differs from the planned one."""

    topic: str
    planned: str
    present: str | None


def _changed(plan: ReadPlan, found: Mapping[str, str | None]) -> _Changed | None:
    for wanted in plan.ranges:
        present = found.get(wanted.topic)
        if present != wanted.topic_id:
            return _Changed(wanted.topic, wanted.topic_id, present)
    return None


def _other(changed: _Changed, reader: RangeReader) -> TopicChanged:
    """Drops the topic's prefetched records and returns the error to raise."""
    reader.forget(changed.topic)
    did = "deleted and recreated" if changed.present else "deleted"
    return TopicChanged(
        f"Topic was {did} before all of its records were stamped: {changed.topic} (planned id {changed.planned}, "
        f"current id {changed.present})",
        remedy="Start the job again",
    )


class _Quiet:
    """Checks the topic ids while no records arrive, because a deleted topic will never send any.

    It raises TopicChanged only if two checks in a row agree, since a broker may not know about a new topic yet.
    """

    def __init__(self, plan: ReadPlan, verify: Verify | None, reader: RangeReader) -> None:
        self._plan, self._verify, self._reader = plan, verify, reader
        self._last: _Changed | None = None

    def __call__(self) -> None:
        if self._verify is None:
            return
        try:
            changed = _changed(self._plan, self._verify(self._plan))
        except BrokerUnavailable:  # The reader's timeout decides how long an outage is tolerated.
            return
        if changed is not None and changed == self._last:
            raise _other(changed, self._reader)
        self._last = changed


def _batched(pieces: Iterator[tuple[int, Records]]) -> Iterator[list[_Piece]]:
    """Groups pieces so that each group has at most MAX_EVENTS records and about MAX_CHUNK_BYTES of values at most.

    The last group is yielded after everything has been read, and is empty if there were no records.
    """
    held: list[_Piece] = []
    events = size = 0
    for at, records in pieces:
        for part in _cut(records):
            held_bytes = sum(map(len, part.control.values()))
            if held and (events + len(part.offset) > MAX_EVENTS or size + held_bytes > MAX_CHUNK_BYTES):
                yield held
                held, events, size = [], 0, 0
            held.append(_Piece(at, part))
            events, size = events + len(part.offset), size + held_bytes
    yield held


def _cut(records: Records) -> Iterator[Records]:
    """Splits the records into parts that fit in a chunk. Each control record is a separate part."""
    step = 1 if records.control else MAX_EVENTS
    for begin in range(0, len(records.offset), step):
        yield records.part(begin, begin + step) if len(records.offset) > step else records


def _packed(plan: ReadPlan, pieces: list[_Piece], names: Names) -> Chunk:
    pieces = sorted(pieces, key=lambda piece: piece.at)  # The stable sort keeps each range in offset order.
    used = sorted({at for at, _ in pieces})
    number = {at: source for source, at in enumerate(used)}
    counts = [len(records.offset) for _, records in pieces]
    starts = np.cumsum([0, *counts]).tolist()
    topic, named = _used_names(np.concatenate([records.topic for _, records in pieces]), names)
    return Chunk(
        cut=plan.cut,
        topic_order=plan.topic_order,
        by_slice=plan.by_slice,
        sources=tuple(plan.ranges[at].source for at in used),
        names=named,
        source=np.repeat([number[at] for at, _ in pieces], counts),
        offset=np.concatenate([records.offset for _, records in pieces]),
        timestamp_ms=np.concatenate([records.timestamp_ms for _, records in pieces]),
        crc=np.concatenate([records.crc for _, records in pieces]),
        slice=np.concatenate([_slices(plan.ranges[at], records) for at, records in pieces]),
        topic=topic,
        control={
            start + place: value
            for start, (_, records) in zip(starts, pieces, strict=False)
            for place, value in records.control.items()
        },
    )


def _slices(wanted: Range, records: Records) -> Ints:
    """The number of the slice of each record."""
    if len(wanted.slices) == 1:
        return np.full(len(records.offset), wanted.slices[0].slice, dtype=np.int64)
    ends = np.array([part.end for part in wanted.slices], dtype=np.int64)
    numbers = np.array([part.slice for part in wanted.slices], dtype=np.int64)
    return numbers[np.searchsorted(ends, records.offset, side="right")]


def _used_names(codes: Ints, names: Names) -> tuple[Ints, tuple[str, ...]]:
    """Renumbers the codes for only the names in this chunk, in the order in which they were first seen."""
    used, places = np.unique(codes, return_inverse=True)
    nameless = int(len(used) > 0 and used[0] == NONE)
    return places - nameless, tuple(names[code] for code in used[nameless:].tolist())

"""A source task: reads its offset ranges and packs the records into chunks."""

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from totalorder.jobs.reading import pool
from totalorder.jobs.reading.chunk import COLUMNS, MAX_EVENTS, Chunk, Ints
from totalorder.jobs.reading.ranges import Range, ReadPlan, SliceEnds
from totalorder.jobs.reading.reader import RangeReader
from totalorder.jobs.reading.records import NONE, Names, Records, controls_of, events_named, events_of
from totalorder.sequencer.order import pi_order

MAX_CHUNK_BYTES = 8_000_000
"""The maximum total size of the control record values in a chunk, not counting the last value."""


class _Piece(NamedTuple):
    """Records from the range with index `at` in the plan."""

    at: int
    records: Records


def read(plan: ReadPlan, *, reader: RangeReader | None = None) -> Iterator[Chunk]:
    """Yields every committed record of the plan's ranges in chunks. It yields no empty chunks.

    `reader` replaces this process's pooled reader. See `RangeReader.read` for the errors.
    """
    names = Names()
    for pieces in _batched(_pieces(plan, names, reader or pool.of(plan))):
        yield _packed(plan, pieces, names)


def read_sorted(plan: ReadPlan) -> Chunk | None:
    """Like `read`, but returns one chunk as `in_total_order` sorts it, or None if there are no records."""
    precedence = {name: at for at, name in enumerate(plan.topic_order)} | {plan.control: -1}
    ranges = sorted(plan.ranges, key=lambda one: (precedence.get(one.topic, len(precedence)), one.topic, one.partition))
    plan = replace(plan, ranges=tuple(ranges))
    names = Names()
    pieces = list(_pieces(plan, names, pool.of(plan)))
    return in_total_order(_packed(plan, pieces, names)) if pieces else None


def in_total_order(chunk: Chunk) -> Chunk:
    """Sorts a chunk whose sources are in tie-breaking order. Only the engine can sort that of a version 1 cut."""
    if not chunk.by_slice:
        return chunk
    same = np.zeros(len(chunk), dtype=np.int64)
    columns = {"slice_": chunk.slice, "offset": chunk.offset, "timestamp_ms": chunk.timestamp_ms}
    order = pi_order(rank=chunk.source, precedence=same, partition=same, time_ms=None, **columns)
    control = {row: chunk.control[order[row]] for row in np.flatnonzero(np.isin(order, list(chunk.control))).tolist()}
    return replace(chunk, **{name: getattr(chunk, name)[order] for name in COLUMNS}, control=control)


def _pieces(plan: ReadPlan, names: Names, reader: RangeReader) -> Iterator[_Piece]:
    """Yields the records in pieces that fit in a chunk. Each control record is a separate piece."""
    for at, block in reader.read(plan):
        topic = plan.ranges[at].topic
        is_control = topic == plan.control
        step = 1 if is_control else MAX_EVENTS
        for part in (block[begin : begin + step] for begin in range(0, len(block), step)):
            if is_control:
                yield _Piece(at, controls_of(part))
            elif plan.topic_by != "topic" and topic == plan.services:
                yield _Piece(at, events_named(part, topic, names))
            else:
                yield _Piece(at, events_of(part, plan.topic_by, names))


def _batched(pieces: Iterator[_Piece]) -> Iterator[list[_Piece]]:
    """Groups pieces so that each group has at most MAX_EVENTS records and about MAX_CHUNK_BYTES of values at most."""
    held: list[_Piece] = []
    events = size = 0
    for piece in pieces:
        count, values_bytes = len(piece.records.offset), sum(map(len, piece.records.control.values()))
        if held and (events + count > MAX_EVENTS or size + values_bytes > MAX_CHUNK_BYTES):
            yield held
            held, events, size = [], 0, 0
        held.append(piece)
        events, size = events + count, size + values_bytes
    if held:
        yield held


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
    table = SliceEnds.of(wanted.slices).table
    return table[:, 0].take(table[:, 1].searchsorted(records.offset, side="right"))


def _used_names(codes: Ints, names: Names) -> tuple[Ints, tuple[str, ...]]:
    """Renumbers the codes for only the names in this chunk, in the order in which they were first seen."""
    used, places = np.unique(codes, return_inverse=True)
    nameless = int(len(used) > 0 and used[0] == NONE)
    return places - nameless, tuple(names.texts[code] for code in used[nameless:].tolist())

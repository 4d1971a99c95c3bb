"""Divides a batch into the shares of its reading tasks, and joins the rows that they produce. Pure (ADR 57)."""

import struct
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby

import numpy as np

from totalorder.errors import StateError
from totalorder.jobs.reading.chunk import Chunk, Ints, decode, encode
from totalorder.jobs.reading.ranges import Range, ReadPlan, SliceEnds

MIN_CORES = 3
"""With fewer cores, several reading tasks are slower than one, because the driver needs a core too."""
SHARE = b"TORH\x01"
"""The prefix of a row that holds part of a share."""
_HEAD = struct.Struct("<5sIIII")
_ROW_BYTES = 8_000_000
_TASK_EVENTS = 20_000
"""Reading this many events takes about as long as scheduling a task."""
_RANGE_EVENTS = 2_000
"""The shortest mean range that is worth a fetch of its own. A fetch returns up to 2 MB, however short the range is."""
_UNEVEN = 1.25
"""How much larger the largest share may be in a division by slices, which spares every shard a merge."""


def count_tasks(events: int, *, configured: int | None, cores: int) -> int:
    """Returns how many tasks should read a batch. `configured` is the setting `reading_tasks`."""
    if events < _TASK_EVENTS:
        return 1
    return configured or (min(cores, events // _TASK_EVENTS) if cores >= MIN_CORES else 1)


def divide(plan: ReadPlan, tasks: int) -> list[ReadPlan]:
    """Returns up to `tasks` shares of the plan for a whole batch. Each has ranges, in the order that breaks ties.

    The shares are consecutive slices if that is efficient. Otherwise, as in a backlog, they are consecutive partitions.
    """
    precedence = {name: at for at, name in enumerate(plan.topic_order)} | {plan.control: -1}
    ranges = sorted(plan.ranges, key=lambda one: (precedence.get(one.topic, len(precedence)), one.topic, one.partition))
    if tasks == 1 or not ranges:
        return [replace(plan, ranges=tuple(ranges))] if ranges else []
    sizes = np.array([one.end - one.begin for one in ranges])
    task_of, largest = _spread(sizes, tasks)
    parts = list(zip(task_of.tolist(), ranges, strict=True))
    if plan.by_slice and sizes.sum() >= _RANGE_EVENTS * tasks * len(ranges):
        tables = [SliceEnds.of(one.slices).table for one in ranges]
        counts = [np.diff(table[:, 1], prepend=one.begin) for one, table in zip(ranges, tables, strict=True)]
        in_slices = np.bincount(np.concatenate(tables)[:, 0], np.concatenate(counts))
        task_of, by_slices = _spread(in_slices.astype(np.int64), tasks)
        if by_slices <= _UNEVEN * largest:
            parts = sorted((part for one in ranges for part in _split(one, task_of)), key=lambda part: part[0])
    return [replace(plan, ranges=tuple(one for _, one in share)) for _, share in groupby(parts, lambda part: part[0])]


def _spread(sizes: Ints, tasks: int) -> tuple[Ints, float]:
    """Assigns consecutive items to tasks by their midpoints. Returns each item's task and the largest total size."""
    task_of = ((np.cumsum(sizes) - sizes / 2) * tasks / sizes.sum()).astype(np.int64)
    return task_of, float(np.bincount(task_of, sizes).max())


def _split(whole: Range, task_of_slice: Ints) -> Iterator[tuple[int, Range]]:
    table, begin = SliceEnds.of(whole.slices).table, whole.begin
    for part in np.split(table, np.flatnonzero(np.diff(task_of_slice[table[:, 0]])) + 1):
        end = int(part[-1, 1])
        yield int(task_of_slice[part[0, 0]]), replace(whole, begin=begin, end=end, slices=SliceEnds(part.tobytes()))
        begin = end


def share_rows(chunk: Chunk | None, number: int, shares: int) -> list[bytes]:
    """Encodes a share as numbered rows. A share without records has a row too, so that a missing one is noticed."""
    data = b"" if chunk is None else encode(chunk)
    parts = [data[at : at + _ROW_BYTES] for at in range(0, len(data) or 1, _ROW_BYTES)]
    return [_HEAD.pack(SHARE, number, shares, at, len(parts)) + part for at, part in enumerate(parts)]


def joined(rows: Sequence[bytes]) -> list[Chunk]:
    """Returns the shares' chunks in order, from rows in any order. Raises StateError unless each row is there once."""
    whole = [row for row in rows if row.startswith(SHARE) and len(row) >= _HEAD.size]
    labelled = sorted((_HEAD.unpack_from(row)[1:], row) for row in whole)
    shares = [list(parts) for _, parts in groupby(labelled, lambda part: part[0][0])]
    due = [(number, len(shares), at, len(parts)) for number, parts in enumerate(shares) for at in range(len(parts))]
    if len(whole) < len(rows) or [label for label, _ in labelled] != due:
        raise StateError(
            f"Batch is incomplete: a shard's {len(rows)} rows are not exactly the output of all reading tasks",
            remedy="Start the job again to reread the batch",
        )
    return [decode(data) for parts in shares if (data := b"".join(row[_HEAD.size :] for _, row in parts))]

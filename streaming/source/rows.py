"""Encodes the source's rows. A row holds a chunk, part of a share (shares.py), a read plan or an initial state.

A read plan is used when a single task both reads and stamps. The stamping worker then reads the records itself, so
Spark needs no separate worker for the source. Initial states appear only in the first batch of a recovered checkpoint.

Rows never contain connection settings or passwords, because Spark may write rows to disk.
"""

import base64
import json
import struct
from collections.abc import Iterator
from typing import NamedTuple

from totalorder.errors import StateError
from totalorder.jobs.reading import chunk
from totalorder.jobs.reading.chunk import Chunk
from totalorder.jobs.reading.ranges import Range, ReadPlan, SliceEnds
from totalorder.streaming.source.settings import SourceSettings
from totalorder.streaming.source.shares import share_rows

_PLAN, _SEED = b"TORP\x01", b"TORS\x01"
"""Prefixes that no encoded chunk starts with."""
_SEED_HEAD = struct.Struct("<5sIQ")


def encode_plan(plan: ReadPlan) -> bytes:
    """Encodes the batch-specific fields of a plan as a row."""
    ranges = [
        (at.topic, at.topic_id, at.partition, at.begin, at.end, base64.b64encode(SliceEnds.of(at.slices).data).decode())
        for at in plan.ranges
    ]
    content = {"cut": plan.cut, "order": plan.topic_order, "ranges": ranges, "by_slice": plan.by_slice}
    return _PLAN + json.dumps(content, separators=(",", ":")).encode()


def decode_plan(data: bytes, settings: SourceSettings) -> ReadPlan:
    """Decodes the output of `encode_plan` and adds the query's settings. Raises StateError for any other data."""
    try:
        if not data.startswith(_PLAN):
            raise ValueError(f"unexpected prefix {data[: len(_PLAN)]!r}")
        content = json.loads(data[len(_PLAN) :])
        ranges = [_range(*fields) for fields in content["ranges"]]
        by_slice = content["by_slice"] is True
        return settings.plan(cut=content["cut"], topic_order=content["order"], ranges=ranges, by_slice=by_slice)
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise StateError(
            f"Cannot decode a read plan from the source: {type(error).__name__}: {error}",
            remedy="Start the job again",
        ) from error


def _range(topic: str, topic_id: str, partition: int, begin: int, end: int, slices: str) -> Range:
    ends = SliceEnds(base64.b64decode(slices, validate=True))
    types = list(map(type, (topic, topic_id, partition, begin, end)))
    if types != [str, str, int, int, int] or len(ends.data) % ends.ITEM_BYTES:
        raise ValueError("a field of an offset range has the wrong type")
    return Range(topic=topic, topic_id=topic_id, partition=partition, begin=begin, end=end, slices=ends)


class InitialState(NamedTuple):
    """The encoded hot and cold state that the query starts with after a recovery."""

    hot: bytes
    cold: bytes


def encode_seed(seed: InitialState) -> bytes:
    """Encodes an initial state as a row."""
    return _SEED_HEAD.pack(_SEED, 0, len(seed.hot)) + seed.hot + seed.cold


def seed_in(data: bytes) -> InitialState | None:
    """Returns the initial state in a row, or None for other kinds of row. Raises StateError if it is truncated."""
    if not data.startswith(_SEED):
        return None
    size = len(data) - _SEED_HEAD.size
    if size >= 0:
        _, _, hot = _SEED_HEAD.unpack_from(data)
        if hot <= size:
            middle = _SEED_HEAD.size + hot
            return InitialState(data[_SEED_HEAD.size : middle], data[middle:])
    raise StateError("Initial state of a recovered checkpoint is truncated", remedy="Run `totalorder recover` again")


def read_share(plan: ReadPlan, number: int, shares: int) -> list[bytes]:
    """Reads and sorts one of a batch's shares, and returns its rows. Raises read errors."""
    from totalorder.jobs.reading import task

    return share_rows(task.read_sorted(plan), number, shares)


def chunks_of(data: bytes, settings: SourceSettings) -> Iterator[Chunk]:
    """Yields a row's chunk, or reads the chunks of its plan. Raises read errors, or StateError for invalid data."""
    if not data.startswith(_PLAN):
        yield chunk.decode(data)
        return
    # Imported lazily, because the process in which Spark initializes the processor must start within ten seconds.
    from totalorder.jobs.reading import task

    yield from task.read(decode_plan(data, settings))

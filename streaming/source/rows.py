"""Encodes the source's rows. A row holds a chunk, a read plan, a plan with its tally, or an initial state.

A lone cut comes as its chunks, or as a plan that the operator reads itself, so that Spark needs no separate worker for
the source. Each of several cuts comes as a tally. An initial state appears only in the first batch of a recovered
checkpoint.

Rows never contain connection settings or passwords, because Spark may write rows to disk.
"""

import base64
import json
import pickle
import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from totalorder.errors import StateError
from totalorder.jobs.reading import chunk
from totalorder.jobs.reading.chunk import Chunk
from totalorder.jobs.reading.ranges import Range, ReadPlan, SliceEnds
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.tally import Tally
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.streaming.source.batches import to_batch
from totalorder.streaming.source.settings import SourceSettings

_PLAN, _SEED, _TALLIED = b"TORP\x01", b"TORS\x01", b"TORT\x01"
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


class Tallied(NamedTuple):
    """A cut's number in its trigger, the row of its plan, and its tally, which is None if it has no records."""

    number: int
    plan: bytes
    tally: Tally | None


def encode_tallied(cut: Tallied) -> bytes:
    """Encodes a tallied cut as a row."""
    return _TALLIED + pickle.dumps(cut, pickle.HIGHEST_PROTOCOL)


def tallied_in(data: bytes) -> Tallied | None:
    """Returns the tallied cut in a row, or None for other kinds of row."""
    return pickle.loads(data[len(_TALLIED) :]) if data.startswith(_TALLIED) else None  # noqa: S301 (from our own task)


def batch_of(rows: Sequence[bytes], settings: SourceSettings, *, time_ms: int) -> Batch | None:
    """Builds the engine's batch from the chunks or the plan of one cut. Returns None if it has no records."""
    chunks = [one for row in rows for one in chunks_of(row, settings)]
    control = DomainTopics(domain=settings.domain).control
    return to_batch(chunks, time_ms=time_ms, control_topic=control, topic_by=settings.topic_by) if chunks else None


def chunks_of(data: bytes, settings: SourceSettings) -> Iterator[Chunk]:
    """Yields a row's chunk, or reads the chunks of its plan. Raises read errors, or StateError for invalid data."""
    if not data.startswith(_PLAN):
        yield chunk.decode(data)
        return
    # Imported lazily, because the process in which Spark initializes the processor must start within ten seconds.
    from totalorder.jobs.reading import task

    yield from task.read(decode_plan(data, settings))

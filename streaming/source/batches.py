"""Combines chunks into the engine's batch."""

from collections.abc import Hashable, Sequence
from itertools import accumulate, chain, count

import numpy as np
import numpy.typing as npt

from totalorder.errors import StateError
from totalorder.jobs.reading.chunk import Chunk
from totalorder.sequencer.batch import Batch

Ints = npt.NDArray[np.int64]
CHUNK, TIME_MS = "chunk", "time_ms"
"""The names of the Spark columns that hold a chunk and the batch time."""
_COPIED = ("offset", "timestamp_ms", "slice", "crc")


def to_batch(chunks: Sequence[Chunk], *, time_ms: int, control_topic: str, topic_by: str) -> Batch:
    """Combines all chunks of a batch, in any order. Raises StateError if they belong to different cuts."""
    first = chunks[0]
    if any((chunk.cut, chunk.topic_order) != (first.cut, first.topic_order) for chunk in chunks):
        raise StateError("Batch contains records of two cuts", remedy="Start the job again to reread the batch")
    sources, source = _joined([(chunk.sources, chunk.source) for chunk in chunks])
    if topic_by == "topic":
        topics = list(dict.fromkeys(name for name, _, _ in sources if name != control_topic))
        code_of = {name: code for code, name in enumerate(topics)}
        topic = np.array([code_of.get(name, -1) for name, _, _ in sources], dtype=np.int64)[source]
    else:
        topics, topic = _joined([(chunk.names, chunk.topic) for chunk in chunks])
    placed = zip(accumulate(map(len, chunks), initial=0), chunks, strict=False)
    return Batch(
        time_ms=time_ms,
        cut=first.cut,
        topic_order=first.topic_order,
        by_slice=first.by_slice,
        sources=tuple(sources),
        topics=tuple(topics),
        source=source,
        topic=topic,
        control={at + row: value for at, chunk in placed for row, value in chunk.control.items()},
        **{name: np.concatenate([getattr(chunk, name) for chunk in chunks], dtype=np.int64) for name in _COPIED},
    )


def _joined[T: Hashable](parts: Sequence[tuple[Sequence[T], Ints]]) -> tuple[list[T], Ints]:
    """Joins dictionary-encoded columns into one column and one table. -1 stays -1."""
    table = dict(zip(dict.fromkeys(chain.from_iterable(listed for listed, _ in parts)), count()))
    joined, done = np.empty(sum(len(column) for _, column in parts), dtype=np.int64), 0
    for listed, column in parts:
        indexes = np.fromiter(chain(map(table.__getitem__, listed), [-1]), np.int64, len(listed) + 1)
        indexes.take(column, out=joined[done : done + len(column)], mode="wrap")
        done += len(column)
    return list(table), joined

"""Ends a batch before offsets that were accepted as damaged, so that the next batch can skip them. Pure.

A *barrier* is the first damaged offset that lies ahead in a partition.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from totalorder.jobs.reading.chunk import Chunk, Ints
from totalorder.sequencer.wire.control import Skip
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.slice_queue import PendingSlices

NO_BARRIER = np.iinfo(np.int64).max


def slices_before(waiting: PendingSlices, barriers: Ints) -> PendingSlices:
    """Returns the slices before the first that passes a barrier. If there are none, it returns that slice alone."""
    passing = np.flatnonzero(waiting.ends > barriers[waiting.indexes])
    if not len(passing):
        return waiting

    count = max(1, int(np.searchsorted(waiting.sizes.cumsum(), passing[0], side="right")))
    advances = int(waiting.sizes[:count].sum())
    return replace(
        waiting,
        sizes=waiting.sizes[:count],
        indexes=waiting.indexes[:advances],
        ends=waiting.ends[:advances],
        counts=waiting.counts[:advances],
        times=waiting.times[:count],
    )


def prefix_ends(ordered: Chunk | None, barriers: Mapping[Source, int]) -> dict[Source, int]:
    """Returns the end offsets of the shortest prefix of a slice that reaches one of the barriers within it.

    `ordered` has the slice's records before the barriers, in total order. Live subscribers may have delivered them, and
    only a split after a prefix keeps their order.
    """
    sources: Sequence[Source] = ()
    offsets: Sequence[int] = ()
    if ordered is not None:
        sources = [ordered.sources[index] for index in ordered.source.tolist()]
        offsets = ordered.offset.tolist()

    lengths = {source: row + 1 for row, source in enumerate(sources)}
    first = min(barriers, key=lambda source: lengths.get(source, 0))
    ends = {sources[row]: offsets[row] + 1 for row in range(lengths.get(first, 0))}
    return ends | {first: barriers[first]}


def split_request(control: Source) -> Skip:
    """Returns a request that is always rejected, for the batch that takes a prefix of a slice.

    Live subscribers assume that a batch has taken whole slices, unless it has a rejection or a skip. The real skip must
    wait for the next batch: after a crash, it could otherwise be answered before the prefix is stamped.
    """
    return Skip(id="repair", nonce="split", **control._asdict(), begin=0, end=1)

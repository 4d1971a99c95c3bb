"""Splits the data exchanged with Spark into chunks of bounded size in bytes.

Rows can have any size, and the JVM holds several copies of them at once, so a row limit would not prevent it from
running out of memory.
"""

from collections.abc import Callable, Iterable, Iterator

import numpy as np
import numpy.typing as npt

AT_ONCE_BYTES = 64_000_000
"""The maximum size of one collect or append. A single item that is larger is handled on its own."""


def runs(sizes: npt.NDArray[np.int64], max_bytes: int) -> Iterator[tuple[int, int]]:
    """Splits rows with these sizes into consecutive ranges (first, end) of at most `max_bytes`."""
    ends = np.cumsum(sizes)
    first = 0
    while first < len(sizes):
        before = int(ends[first - 1]) if first else 0
        end = max(first + 1, int(np.searchsorted(ends, before + max_bytes, side="right")))
        yield first, end
        first = end


def chunks[T](items: Iterable[T], size: Callable[[T], int], max_bytes: int) -> Iterator[list[T]]:
    """Groups items into chunks. A chunk ends with the item that brings its size to `max_bytes`."""
    chunk: list[T] = []
    held = 0
    for item in items:
        chunk.append(item)
        held += size(item)
        if held >= max_bytes:
            yield chunk
            chunk, held = [], 0
    if chunk:
        yield chunk

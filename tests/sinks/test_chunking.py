"""Tests splitting rows into chunks by size."""

import numpy as np

from totalorder.sinks.chunking import chunks, runs


def test_runs_fill_up_to_the_limit_and_an_oversized_item_gets_its_own() -> None:
    sizes = np.array([3, 3, 4, 50, 0, 10, 1])
    assert list(runs(sizes, 10)) == [(0, 3), (3, 4), (4, 6), (6, 7)]
    assert list(runs(sizes, 1000)) == [(0, 7)]
    assert list(runs(sizes[:0], 10)) == []


def test_chunk_ends_with_the_item_that_reaches_the_limit() -> None:
    assert list(chunks([3, 3, 4, 50, 1], int, 10)) == [[3, 3, 4], [50], [1]]
    assert list(chunks([], int, 10)) == []

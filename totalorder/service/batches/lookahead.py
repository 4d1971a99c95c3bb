"""`Lookahead`: loads the rows of later events together. It affects only speed.

A row that a handler needs and that is not loaded is a *miss*, which costs a query. If misses are frequent and teach
`prefetch` nothing, *dry runs* of the remaining events find their rows. A dry run gets its own payload, ends at the
first unknown row, and leaves nothing behind.
"""

import time
from collections import defaultdict
from collections.abc import Sequence
from itertools import compress
from typing import Any

from totalorder.service.batches.calls import MAX_S, Calls
from totalorder.service.batches.payloads import Payloads
from totalorder.service.batches.prefetch import Prefetcher
from totalorder.service.rows.workspace import Rows

_MAX_ROUNDS = 8
"""Rounds of dry runs in one batch."""
_MIN_DRY_EVENTS = 2
_DRY_RUNS_PER_QUERY = 30
"""They cost about the same."""


class Lookahead:
    """It serves one batch."""

    def __init__(self, prefetcher: Prefetcher, calls: Calls, payloads: Payloads) -> None:
        self._prefetcher = prefetcher
        self._calls = calls
        self._payloads = payloads
        self._rounds = 0
        self._queries = 0
        self._queries_from = 0
        """The number of misses since the last round, and the event of that round."""

    def load_guesses(self, parsed: Sequence[Any]) -> None:
        """Load the rows whose keys are in these payloads."""
        topics = self._payloads.topics
        by_topic = {topic: list(compress(parsed, map(topic.__eq__, topics))) for topic in set(topics)}
        self._prefetcher.load(self._calls.workspace, by_topic)

    def after_misses(self, parsed: Sequence[Any]) -> None:
        """Load what the remaining events need, if that is cheaper than their misses would be."""
        index, misses = self._calls.index, self._calls.misses
        topic = self._payloads.topics[index]
        has_learned = [self._prefetcher.learn(topic, parsed[index], rows.table, key) for rows, key in misses]
        self._queries += len(misses)
        misses.clear()

        if any(has_learned):
            self.load_guesses(parsed)
        elif self._queries * _DRY_RUNS_PER_QUERY > index - self._queries_from:
            self._find_rows(range(index + 1, len(parsed)))
        else:
            return
        self._queries = 0
        self._queries_from = index

    def _find_rows(self, remaining: Sequence[int]) -> None:
        while len(remaining) >= _MIN_DRY_EVENTS and self._rounds < _MAX_ROUNDS:
            self._rounds += 1
            remaining = self._run_dry(remaining)

            keys: defaultdict[Rows, list[Any]] = defaultdict(list)
            for rows, key in self._calls.misses:
                keys[rows].append(key)
            for rows, own in keys.items():
                self._calls.workspace.preload(rows, own)
            self._calls.misses.clear()

    def _run_dry(self, indexes: Sequence[int]) -> list[int]:
        """Return the events that have ended at an unknown row."""
        unfinished = []
        self._calls.dry_counts.clear()
        deadline = time.monotonic() + MAX_S
        for index in indexes:
            if self._calls.call_dry(index):
                unfinished.append(index)
            if time.monotonic() > deadline:
                break
        return unfinished

"""`Lookahead`: loads the rows of later events together. It affects only speed.

A row or a group that a handler needs and that is not loaded is a *miss*, which costs a query. Once misses have cost as
much as a remedy would, the first of these that applies is tried:

1. The key is a field of the payload, so `prefetch` finds those of the other events.
2. The key is in a loaded row with a foreign key, so the other loaded rows have the keys of their relatives.
3. *Dry runs* of the remaining events find their rows. A dry run gets its own payload, ends at the first unknown row,
   and leaves nothing behind.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import compress
from typing import Any

from totalorder.service.batches.calls import MAX_S, Calls
from totalorder.service.batches.payloads import Payloads
from totalorder.service.batches.prefetch import Prefetcher, key_fields_of
from totalorder.service.rows.loaded import Lookup, Rows
from totalorder.service.rows.tables import Field

_MAX_ROUNDS = 8
"""Rounds of dry runs in one batch."""
_MAX_LOADS = 3
"""How often one batch loads the guessed groups of the same columns."""
_MIN_MISSES = 3
_MIN_DRY_EVENTS = 2
_PER_QUERY = 30
"""A query costs about as much as this many dry runs, or further keys in a load."""
_PER_SELECT = 10
"""Building a SELECT costs about as much as this many dry runs without one."""
_SAMPLE = 64
"""Dry runs end if this many have found too little."""


class Lookahead:
    """It serves one batch."""

    def __init__(self, prefetcher: Prefetcher, calls: Calls, payloads: Payloads) -> None:
        self._prefetcher = prefetcher
        self._calls = calls
        self._workspace = calls.workspace
        self._payloads = payloads
        self._rounds = 0
        self._queries = 0
        self._queries_from = 0
        """The number of misses without a remedy since the last round, and the handlers' work before that round."""
        self._missed: Counter[tuple[Field, ...]] = Counter()
        self._loads: Counter[tuple[Field, ...]] = Counter()

    def load_guesses(self, needed: Mapping[Rows, list[Any]]) -> None:
        """Load the rows whose keys are in the payloads. See `Prefetcher.load`."""
        parts = self._payloads.sketches() if self._prefetcher.trusts_json else self._payloads.parts()
        self._prefetcher.load(self._workspace, self._by_topic(parts), needed)

    def _by_topic(self, parts: Iterable[tuple[int, list[Any]]]) -> Iterator[tuple[str, list[Any]]]:
        for first, part in parts:
            topics = self._payloads.topics[first : first + len(part)]
            for topic in set(topics):
                yield topic, list(compress(part, map(topic.__eq__, topics)))

    def after_misses(self, payload: object) -> None:
        """Load what the events after this payload's need, if that is cheaper than their misses would be."""
        index, misses = self._calls.index, self._workspace.misses.copy()
        self._workspace.misses.clear()
        for lookup, key in misses:
            self._missed[key_fields_of(lookup)] += 1
            if not self._load_guessed(lookup, key, payload) and not self._load_relatives(lookup, key):
                self._queries += 1

        if self._queries >= _MIN_MISSES and self._queries * _PER_QUERY > self._work() - self._queries_from:
            self._find_rows(range(index + 1, len(self._payloads.topics)))
            self._queries = 0
            self._queries_from = self._work()

    def _work(self) -> int:
        return self._calls.index + _PER_SELECT * self._calls.selects

    def _load_guessed(self, lookup: Lookup, key: Any, payload: object) -> bool:
        """Return whether the payload has the key. Only primary keys are loaded before their first miss."""
        index, fields = self._calls.index, key_fields_of(lookup)
        topic = self._payloads.topics[index]
        is_new = self._prefetcher.learn(topic, payload, lookup, key)
        if key not in self._prefetcher.keys_for(lookup, [(topic, [payload])]):
            return False

        if isinstance(lookup, Rows):
            is_due = is_new or self._prefetcher.trusts_json
            self._prefetcher.trusts_json &= is_new
        else:
            is_due = self._missed[fields] * _PER_QUERY > index and self._loads[fields] < _MAX_LOADS
            self._loads[fields] += is_due
        if is_due:
            later = self._by_topic(self._payloads.parts(index + 1))
            self._workspace.preload(lookup, self._prefetcher.keys_for(lookup, later))
        return True

    def _load_relatives(self, lookup: Lookup, key: Any) -> bool:
        """Return whether it has loaded the relatives of the rows of a table, one of which has led to this key."""
        fields = key_fields_of(lookup)
        missed = self._missed[fields]
        for rows, field in self._relatives(lookup, fields[0]) if len(fields) == 1 else ():
            if missed * _PER_QUERY < len(rows.known):
                continue
            self._missed[fields] = 0
            keys = {row[field.name]: None for row in rows.known.values() if row is not None}
            if key in keys and len(keys) > 1:
                self._workspace.preload(lookup, [each for each in keys if type(each) is type(key)])
                return True
        return False

    def _relatives(self, lookup: Lookup, own: Field) -> Iterator[tuple[Rows, Field]]:
        """Yield the columns that refer to a primary key, or the one that a group's column refers to."""
        for rows in self._workspace.by_name.values():
            for field in rows.table.fields if rows.known else ():
                child, parent = (field, own) if isinstance(lookup, Rows) else (own, field)
                if child.column.references(parent.column):
                    yield rows, field

    # --- dry runs -----------------------------------------------------------------------------------------------------

    def _find_rows(self, remaining: Sequence[int]) -> None:
        misses = self._workspace.misses
        while len(remaining) >= _MIN_DRY_EVENTS and self._rounds < _MAX_ROUNDS:
            self._rounds += 1
            remaining = self._run_dry(remaining)

            keys: defaultdict[Lookup, list[Any]] = defaultdict(list)
            for lookup, key in misses:
                keys[lookup].append(key)
            for lookup, own in keys.items():
                self._workspace.preload(lookup, own)
            misses.clear()

    def _run_dry(self, indexes: Sequence[int]) -> list[int]:
        """Return the events that have ended at an unknown row."""
        unfinished = []
        self._calls.dry_counts.clear()
        deadline = time.monotonic() + MAX_S
        for count, index in enumerate(indexes, 1):
            if self._calls.call_dry(index):
                unfinished.append(index)
            if count % _SAMPLE == 0 and len(self._workspace.misses) * _PER_QUERY < count:
                self._rounds = _MAX_ROUNDS
                break
            if time.monotonic() > deadline:
                break
        return unfinished

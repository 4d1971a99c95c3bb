"""The sort keys of many events as a table, and how to find those of events that their stamps deliver."""

from collections.abc import Callable, Sequence

import numpy as np

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.slices.records import Layout
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.live.ordering import slice_kernel
from totalorder.subscriber.live.ordering.slices import BEGIN, NUMBER, QueuedSlice
from totalorder.subscriber.live_position import Key

TIME, TAU, RANK, PARTITION, OFFSET = range(5)
"""The columns of a table of keys. A row may have only its time, or nothing; the rest is then UNKNOWN."""
UNKNOWN = -(1 << 63)


def unknown_keys(count: int) -> Ints:
    """Return a table in which nothing is known."""
    return np.full((count, 5), UNKNOWN)


def key_in(row: list[int]) -> Key:
    """Return the known part of a row."""
    return tuple(row) if row[RANK] != UNKNOWN else () if row[TIME] == UNKNOWN else (row[TIME],)


def greatest(keys: Ints) -> Key:
    """Return the greatest key of a table."""
    for column in (TIME, TAU, RANK, PARTITION, OFFSET):
        if len(keys) > 1 and not (is_greatest := keys[:, column] == keys[:, column].max()).all():
            keys = keys.compress(is_greatest, axis=0)
    return key_in(keys[0].tolist()) if len(keys) else ()


class StampedKeys:
    """Finds the keys of stamped events, which must be passed in their order.

    τ depends on all earlier records of an event's range. `latest(source, begin, end)` returns the highest timestamp of
    those that were not passed here: UNKNOWN if the offsets have no records, and None if that is not certain.
    `sources` has the partitions by their numbers in the slices, and may grow.
    """

    def __init__(self, sources: Sequence[Source], latest: Callable[[Source, int, int], int | None]) -> None:
        self._sources = sources
        self._latest = latest
        self._known_to = self._taus = np.zeros(0, np.int64)
        """For each partition, the offset after its last event with a known τ, and that τ."""
        self._partitions = self._ranks = np.zeros(0, np.int64)
        self._ranked: Layout | None = None

    def of(self, events: EventColumns, number: Ints, slices: Sequence[QueuedSlice]) -> Ints:
        """Return the keys. An event in a backlog has only its time, and one outside `slices` has nothing.

        `number` is that of each event's partition in the slices, which are consecutive.
        """
        self._grow()
        records = events.records
        table = np.concatenate([each.table for each in slices], axis=1)
        located = np.empty(len(events), np.int64)
        slice_kernel.locate(table, len(self._sources), number, records.offsets, located)

        times = np.array([each.time_ms for each in slices]).repeat([len(each.numbers) for each in slices])
        ranks = np.concatenate(list(map(self._ranks_in, slices)))
        keys = np.empty((len(events), OFFSET + 1), np.int64)
        slice_kernel.fill_keys(
            keys,
            (located, records.offsets, records.timestamps),
            (table[NUMBER], table[BEGIN], times, ranks, self._partitions[table[NUMBER]]),
            self._known_to,
            self._taus,
            lambda number, begin, end: self._latest(self._sources[number], begin, end),
        )
        return keys

    def _grow(self) -> None:
        if len(zeros := np.zeros(len(self._sources) - len(self._taus), np.int64)):
            self._known_to, self._taus = np.append(self._known_to, zeros), np.append(self._taus, zeros)
            self._partitions = np.array([source.partition for source in self._sources], np.int64)
            self._ranked = None

    def _ranks_in(self, queued: QueuedSlice) -> Ints:
        """Return the rank of each partition that advanced."""
        if queued.is_backlog:
            return np.full(len(queued.numbers), UNKNOWN)
        if queued.layout is not self._ranked:
            self._ranked = queued.layout
            self._ranks = np.array([queued.layout.ranks.get(source.topic_id, 0) for source in self._sources], np.int64)
        return self._ranks[queued.numbers]

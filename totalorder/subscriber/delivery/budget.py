"""Limits the events that a machine buffers: by their number in each partition, and by their bytes in total.

Up to half of `BUFFER_BYTES`, every partition reads ahead. Beyond that, only those are read whose next missing event is
among the next pending ones. A fetch may still bring more than is needed soon, so above `BUFFER_BYTES` the events that
come last in the order are discarded, and fetched again when their turn is near.

This cannot deadlock. The first pending event is always among the next ones, and it is the last to be discarded.
"""

from collections.abc import Callable, Collection, Iterator

import numpy as np

from totalorder.kafka.block import ROW_BYTES, Ints, RecordBlock
from totalorder.sequencer.wire.loops import kernel
from totalorder.subscriber.delivery.effects import Effect, PauseEvents, ReadEvents, ResumeEvents
from totalorder.subscriber.delivery.event_partition import GONE, EventPartition
from totalorder.subscriber.delivery.order import Found, Order, Taken
from totalorder.subscriber.delivery.rows import Rows

BUFFER_BYTES = 32 << 20
"""The most that a machine buffers after it has processed a poll, unless the next event alone is larger."""
BATCH_BYTES = 4 << 20
"""A block of deliveries ends with the event that reaches this size, and a batch with the block that does."""
_PIECE_PARTITIONS = 64
_UNSTAMPED = 2**62
"""Greater than any g."""


class Budget:
    """Pauses, resumes and rewinds event partitions, by appending to `effects`."""

    def __init__(self, effects: list[Effect], max_buffered: int) -> None:
        self._effects = effects
        self.max_buffered = max_buffered
        self._bytes = 0
        """At least the bytes in all buffers. Deliveries are subtracted only when this gets large."""
        self._is_tight = False

    def added(self, state: EventPartition, records: RecordBlock) -> None:
        """Count records that a partition has buffered, and pause it if it has too many."""
        self._bytes += records.memory
        if state.records.count >= self.max_buffered:
            self._set(state, paused=True, deferred=state.deferred)

    def resume(self, state: EventPartition) -> None:
        """End a pause for the number of events, if the partition has space again."""
        if state.paused and state.records.count <= self.max_buffered // 2:
            self._set(state, paused=False, deferred=state.deferred)

    def _set(self, state: EventPartition, *, paused: bool, deferred: bool) -> None:
        if (paused or deferred) != (state.paused or state.deferred):
            self._effects.append((PauseEvents if paused or deferred else ResumeEvents)(source=state.source))
        state.paused = paused
        state.deferred = deferred

    def regulate(self, states: Collection[EventPartition], order: Order) -> None:
        """Apply the limit in bytes to the partitions being read. Call it when nothing more can be delivered."""
        if not self._is_tight and self._bytes <= BUFFER_BYTES // 2:
            return
        self._bytes = sum(state.records.memory for state in states)
        if self._bytes > BUFFER_BYTES:
            self._discard([state for state in states if state.records.count and state.received_to != GONE])
            self._bytes = sum(state.records.memory for state in states)
        self._is_tight = self._bytes > BUFFER_BYTES // (4 if self._is_tight else 2)
        near_g = 0
        if self._is_tight:  # The next events are those that take a quarter of the limit, at the buffered ones' size.
            near_g = order.g_at(BUFFER_BYTES // 4 * sum(state.records.count for state in states) // self._bytes)
        for state in states:
            deferred = self._is_tight and not state.pending_offsets.is_due(state.received_to, near_g)
            if deferred != state.deferred:
                self._set(state, paused=state.paused, deferred=deferred)

    def _discard(self, states: list[EventPartition]) -> None:
        """Keep the events that come first, in three quarters of the limit. Release the bytes of delivered ones too."""
        if not states:
            return
        sizes = np.concatenate([block.sizes for state in states for block in state.records.blocks]) + ROW_BYTES
        order = np.concatenate(list(map(_ranks, states))).argsort(kind="stable")
        kept = order[: max(1, sizes[order].cumsum().searchsorted(BUFFER_BYTES * 3 // 4))]
        owners = np.arange(len(states)).repeat([state.records.count for state in states])
        for state, count in zip(states, np.bincount(owners[kept], minlength=len(states)).tolist(), strict=True):
            if count < state.records.count:
                state.rewind(count)
                self.read_again(state)
            state.records.compact()

    def read_again(self, state: EventPartition) -> None:
        """Fetch a partition that was rewound."""
        self._effects.append(ReadEvents(source=state.source, offset=state.received_to))
        state.paused = state.deferred = False  # as after any ReadEvents
        self._set(state, paused=state.records.count >= self.max_buffered, deferred=False)


def _ranks(state: EventPartition) -> Ints:
    """Return the g by which each buffered event is needed. Events without a stamp come after all others."""
    offsets, _, g = state.pending_offsets.pending
    at = offsets.searchsorted(state.held_offsets)
    stamped = at[at < len(g)]
    return np.concatenate((g[stamped], _UNSTAMPED + np.arange(len(at) - len(stamped))))


def pieces(rows: Rows, found: Found, state_of: Callable[[int], EventPartition]) -> Iterator[Taken]:
    """Divide deliverable rows into pieces of about `BATCH_BYTES`, because a piece is copied, and freed as a whole.

    A piece also has a cost for each of its partitions, so with many it is up to four times as large.
    """
    numbers = kernel.tally(rows.source)
    size = 0
    for number, count, _ in numbers:
        records = state_of(number).records
        size += records.memory * count // (records.count or 1)
    if size <= (limit := BATCH_BYTES * min(4, 1 + len(numbers) // _PIECE_PARTITIONS)):
        yield rows, found
        return
    step = max(1, len(rows) * limit // size)
    for start in range(0, len(rows), step):
        yield rows.part(start, min(len(rows), start + step)), found[start : start + step]

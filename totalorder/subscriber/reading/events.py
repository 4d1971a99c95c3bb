"""Tracks a Reader's event partitions: the fetched events, and the offsets that are stamped and chosen."""

from collections.abc import Callable, Collection, Iterator, Sequence

import numpy as np

from totalorder.errors import Contradiction
from totalorder.kafka.block import Ints, RecordBlock
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.subscriber.delivery.effects import Effect
from totalorder.subscriber.delivery.event_partition import (
    Bools,
    EventPartition,
    Here,
    held_of,
    record_label,
    release,
    source_name,
)
from totalorder.subscriber.delivery.events import NONE, EventBuffers, by_source
from totalorder.subscriber.delivery.pending import offsets_in
from totalorder.subscriber.delivery.rows import BySource, Rows
from totalorder.subscriber.reading.stamps import CompleteBatch


class ReaderBuffers(EventBuffers):
    """Buffers the chosen events. Each partition is read from its first such event."""

    def __init__(
        self, effects: list[Effect], contradicts: Callable[[str], Contradiction], *, max_buffered: int
    ) -> None:
        super().__init__(effects, contradicts, max_buffered=max_buffered)
        self._known_to: dict[Source, int] = {}
        """For each partition, stamps are known for all offsets below this one."""
        self._retired: set[KafkaTopic] = set()
        """Topics that will get no more stamps."""

    # --- stamps -------------------------------------------------------------------------------------------------------

    def mark_pending(self, whole: CompleteBatch) -> Rows:
        """Mark a batch's events as pending and read their partitions. Returns its rows with local partition numbers."""
        rows = whole.rows
        if len(rows):
            grouped = BySource(rows)
            numbers = np.zeros(len(whole.sources), np.int64)
            stamped, is_rising = grouped.pending()
            for at, start, end in grouped.spans:
                numbers[at] = self._add_pending(
                    whole.sources[at], stamped[:, start:end], whole.ends[at], is_rising=is_rising
                )
            rows.source[:] = numbers[rows.source]

        for source, end in zip(whole.sources, whole.ends, strict=True):
            if (state := self.read.get(source)) is not None:
                self._known_to[source] = end
                self._discard_unchosen(state)
        return rows

    def _add_pending(self, source: Source, stamped: Ints, end: int, *, is_rising: bool) -> int:
        """Mark a partition's events as pending, and return its number."""
        offsets = offsets_in(stamped)
        first, last = offsets.item(0), offsets.item(-1)
        if source not in self.read:
            if source in self.closed:
                raise self._contradicts(f"{record_label(source, first)} is stamped after its topic was retired")
            self._open(source, first).closed = source.kafka_topic in self._retired
        number = self._numbers[source]
        disorder = self.pending_offsets[number].add(stamped, is_rising=is_rising)
        if disorder is not None or first < self._known_to.get(source, 0) or last >= end:
            raise self._contradicts(
                f"{record_label(source, first)} to {last} are stamped twice, out of offset order, or "
                f"outside their batch, which ends at offset {end}"
            )
        return number

    def _discard_unchosen(self, state: EventPartition) -> None:
        """Discard buffered events that the stamps now show are not chosen."""
        if state.records.count and not self._are_chosen(state, state.first_held, state.received_to):
            state.keep(self._chosen(state, state.held_offsets))
            self._budget.resume(state)

    def _chosen(self, state: EventPartition, offsets: Ints) -> Bools:
        """Return which offsets are chosen, or may be once their stamps are known."""
        return (offsets >= self._known_to.get(state.source, 0)) | state.pending_offsets.has(offsets)

    def _are_chosen(self, state: EventPartition, begin: int, end: int) -> bool:
        """Check cheaply that all offsets of `begin:end` are `_chosen`."""
        return state.pending_offsets.has_all(begin, min(end, self._known_to.get(state.source, 0)))

    # --- events -------------------------------------------------------------------------------------------------------

    def _hold(self, state: EventPartition, records: RecordBlock, _topics: Sequence[str | None] | None) -> None:
        if not self._are_chosen(state, records.first_offset, state.received_to):
            records = records.only(self._chosen(state, records.offsets))
        if len(records):
            state.hold(held_of(records, 0), records)
            self._budget.added(state, records)

    def release(self, rows: Rows, here: Here) -> RecordBlock:
        """Mark rows as delivered, and return the records of those that are `here`."""
        released = release(rows, here, self.state)
        self._check_values(rows, here, released.records)
        for state, count in released.counts:
            state.pending_offsets.acknowledge(count)
            if state.paused or state.closed:
                self._resume_or_stop(state)
        return released.records

    def awaiting_stamps(self) -> Iterator[tuple[Source, int]]:
        """Yield the first buffered event of each partition that has no pending stamp."""
        for state in self.read.values():
            if state.records.count and state.pending_offsets.next is None:
                yield state.source, state.first_held

    def retire(self, topics: Collection[KafkaTopic]) -> None:
        """Record that these topics will get no more stamps."""
        self._retired.update(topics)
        for state in list(self.read.values()) if topics else ():
            state.closed = state.source.kafka_topic in self._retired
            self._resume_or_stop(state)

    def stop(self) -> None:
        """Stop reading all partitions, because every wanted event is delivered."""
        for source in list(self.read):
            self._stop(source)

    def check_whole(self, rows: Rows) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py). `rows` are the queued rows."""
        in_line = by_source(rows)
        assert in_line.keys() <= {self._numbers[source] for source in self.read}, "a queued row's partition is not read"
        for source, state in self.read.items():
            name = source_name(source)
            stamped = in_line.get(self._numbers[source], NONE)
            state.check_whole(self._budget.max_buffered)
            assert np.array_equal(stamped, state.pending_offsets.pending[:, : stamped.shape[1]]), (
                f"the pending events of {name} differ from the queued rows"
            )
            assert self._chosen(state, state.held_offsets).all(), f"{name} buffers an event that is not chosen"

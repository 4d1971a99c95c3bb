"""Tracks a Reader's event partitions: the fetched events, and the offsets that are stamped and chosen."""

from collections.abc import Callable, Collection, Iterator

import numpy as np
import numpy.typing as npt

from totalorder.errors import Contradiction
from totalorder.kafka.block import RecordBlock
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.subscriber.delivery.budget import Budget
from totalorder.subscriber.delivery.effects import Effect, ReadEvents, StopEvents
from totalorder.subscriber.delivery.event_partition import (
    EventPartition,
    MissingEvent,
    altered_value,
    held_of,
    record_label,
    release,
    source_name,
    statuses,
)
from totalorder.subscriber.delivery.events import NONE, EventBlock, by_source
from totalorder.subscriber.delivery.order import Order
from totalorder.subscriber.delivery.pending import PendingOffsets
from totalorder.subscriber.delivery.rows import BySource, Rows
from totalorder.subscriber.reading.stamps import CompleteBatch

Ints = npt.NDArray[np.int64]


class Sources:
    """The event partitions that have a chosen event, by number. Each is read from its first such event."""

    def __init__(
        self, effects: list[Effect], contradicts: Callable[[str], Contradiction], *, max_buffered: int
    ) -> None:
        self._effects, self._contradicts, self._budget = effects, contradicts, Budget(effects, max_buffered)
        self.sources: list[Source] = []
        self._states: list[EventPartition] = []
        self._numbers: dict[Source, int] = {}
        self._known_to: dict[Source, int] = {}
        """For each partition, stamps are known for all offsets below this one."""
        self._closed: set[KafkaTopic] = set()
        """Topics that will get no more stamps."""
        self._read: dict[Source, EventPartition] = {}
        """The partitions that are still read."""

    @property
    def held(self) -> int:
        """The number of buffered events."""
        return sum(state.records.count for state in self._states)

    # --- stamps -------------------------------------------------------------------------------------------------------

    def mark_pending(self, whole: CompleteBatch) -> Rows:
        """Mark a batch's events as pending and read their partitions. Returns its rows with local partition numbers."""
        rows = whole.rows
        if len(rows):
            grouped, numbers = BySource(rows), np.zeros(len(whole.sources), np.int64)
            stamped, is_rising = grouped.pending()
            for at, start, end in grouped.spans:
                number = numbers[at] = self._number(whole.sources[at], stamped.item(0, start))
                self._add_pending(number, stamped[:, start:end], whole.ends[at], is_rising=is_rising)
            rows.source[:] = numbers[rows.source]
        for source, end in zip(whole.sources, whole.ends, strict=True):
            if source in self._numbers:
                self._known_to[source] = end
                self._discard_unchosen(self._states[self._numbers[source]])
        return rows

    def _number(self, source: Source, offset: int) -> int:
        number = self._numbers.get(source)
        if number is None:
            number = self._numbers[source] = len(self.sources)
            self.sources.append(source)
            self._states.append(EventPartition(source, offset, offset, PendingOffsets()))
            self._read[source] = self._states[number]
            self._effects.append(ReadEvents(source=source, offset=offset))
        return number

    def _add_pending(self, number: int, stamped: Ints, end: int, *, is_rising: bool) -> None:
        state, source = self._states[number], self.sources[number]
        first, last = stamped.item(0, 0), stamped.item(0, -1)
        disorder = state.pending_offsets.add(stamped, is_rising=is_rising)
        if disorder is not None or first < self._known_to.get(source, 0) or last >= end:
            raise self._contradicts(
                f"{record_label(source, first)} to {last} are stamped twice, out of offset order, or "
                f"outside their batch, which ends at offset {end}"
            )
        if source not in self._read:
            raise self._contradicts(f"{record_label(source, first)} is stamped after its topic was retired")

    def _discard_unchosen(self, state: EventPartition) -> None:
        """Discard buffered events that the stamps now show are not chosen."""
        if state.records.count and not self._are_chosen(state, state.held.item(0, 0), state.received_to):
            state.keep(self._chosen(state, state.held[0]))
            self._budget.resume(state)

    def _chosen(self, state: EventPartition, offsets: Ints) -> npt.NDArray[np.bool_]:
        """Return which offsets are chosen, or may be once their stamps are known."""
        return (offsets >= self._known_to.get(state.source, 0)) | state.pending_offsets.has(offsets)

    def _are_chosen(self, state: EventPartition, begin: int, end: int) -> bool:
        """Check cheaply that all offsets of `begin:end` are `_chosen`."""
        return state.pending_offsets.has_all(begin, min(end, self._known_to.get(state.source, 0)))

    # --- events -------------------------------------------------------------------------------------------------------

    def take(self, block: EventBlock) -> bool:
        """Buffer a partition's next records. Returns False if none was expected."""
        source, records, _ = block
        if (state := self._read.get(source)) is None:
            return False
        begin, end = records.first_offset, records.end_offset
        if begin < state.received_to or not self._are_chosen(state, begin, end):
            records = records.only((records.offsets >= state.received_to) & self._chosen(state, records.offsets))
        state.received_to = max(state.received_to, end)
        if len(records):
            state.hold(held_of(records, 0), records)
            self._budget.added(state, records)
        return True

    def note_deleted(self, source: Source, offset: int) -> bool:
        """Record that Kafka has deleted a partition's records below `offset`. Returns False if that changes nothing."""
        number = self._numbers.get(source)
        if number is None or offset <= self._states[number].received_to:
            return False
        self._states[number].lose(self._states[number].received_to, offset)
        return True

    def missing(self, row: Rows) -> MissingEvent | None:
        """See delivery.events.Events."""
        return self._states[int(row.source[0])].missing(int(row.offset[0]))

    def remove(self, source: Source, end: int, *, is_compacted: bool) -> None:
        """Call EventPartition.remove for a partition."""
        self._states[self._numbers[source]].remove(end, is_compacted=is_compacted)

    def regulate(self, order: Order) -> None:
        """Call Budget.regulate."""
        self._budget.regulate(self._read.values(), order)

    # --- delivery -----------------------------------------------------------------------------------------------------

    def has_come(self, number: int, offset: int) -> bool:
        """See delivery.events.Events."""
        return offset < self._states[number].received_to

    def state(self, number: int) -> EventPartition:
        """See delivery.events.Events."""
        return self._states[number]

    def statuses(self, rows: Rows) -> npt.NDArray[np.int8]:
        """See delivery.events.Events."""
        return statuses(rows, self._states.__getitem__)

    def release(self, rows: Rows, here: npt.NDArray[np.bool_]) -> RecordBlock:
        """Mark rows as delivered, and return the records of those that are `here`."""
        released = release(rows, here, self._states.__getitem__)
        if (altered := altered_value(rows, here, released.records, self.sources)) is not None:
            raise self._contradicts(altered)
        for state, count in released.counts:
            state.pending_offsets.acknowledge(count)
            self._budget.resume(state)
            self._stop_closed(state)
        return released.records

    def unstamped(self) -> Iterator[tuple[Source, int]]:
        """Yield the first buffered event of each partition that has no pending stamp."""
        for state in self._states:
            if state.records.count and state.pending_offsets.next is None:
                yield state.source, int(state.held[0, 0])

    def found_after(self, number: int, offset: int) -> int:
        """See delivery.events.Events."""
        return self._states[number].found_after(offset)

    def check_whole(self, rows: Rows) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py). `rows` are the queued rows."""
        in_line = by_source(rows)
        for number, (source, state) in enumerate(zip(self.sources, self._states, strict=True)):
            name, stamped, pending = source_name(source), in_line.get(number, NONE), state.pending_offsets.pending
            if source not in self._read:
                assert not state.records.count, f"{name} is no longer read but has buffered events"
                continue
            state.check_whole(self._budget.max_buffered)
            assert np.array_equal(stamped, pending[:, : stamped.shape[1]]), (
                f"the pending events of {name} differ from the queued rows"
            )
            let_go = (state.held[0] < self._known_to.get(source, 0)) & ~state.pending_offsets.has(state.held[0])
            assert not let_go.any(), f"{name} buffers an event that is not chosen"

    # --- retired topics -----------------------------------------------------------------------------------------------

    def close(self, topics: Collection[KafkaTopic]) -> None:
        """Record that these topics will get no more stamps."""
        self._closed.update(topics)
        for state in self._states if topics else ():
            self._stop_closed(state)

    def _stop_closed(self, state: EventPartition) -> None:
        if self._closed and state.source.kafka_topic in self._closed and state.pending_offsets.next is None:
            self._stop(state)

    def stop(self) -> None:
        """Stop reading all partitions, because every wanted event is delivered."""
        for state in self._states:
            self._stop(state)

    def _stop(self, state: EventPartition) -> None:
        if self._read.pop(state.source, None) is not None:
            state.release(state.records.count)
            self._effects.append(StopEvents(source=state.source))

"""The buffered events of a partition, and how stamped rows of many partitions are matched with them."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.kafka.block import EMPTY, Ints, RecordBlock, RecordQueue
from totalorder.sequencer.wire.damage import Damage
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.pending import PendingOffsets
from totalorder.subscriber.delivery.rows import BySource, Rows

Bools = npt.NDArray[np.bool_]
Here = Bools | slice
"""Selects rows. A slice selects all or none, and needs no copy."""
GONE = 2**63 - 1
"""Greater than any offset. Used as the start offset of a deleted topic."""
NOT_YET, LOST, HERE, COMPACTED, LIVE = range(5)
"""The status of a stamped event.

NOT_YET: it, or an earlier event, has not arrived, or it is missing for a reason that is not known yet. LOST: Kafka has
deleted or damaged it. HERE: it is the next event of its partition once all earlier ones are delivered. COMPACTED: log
compaction has removed it. LIVE: the application has received it live, so its record is not needed.
"""
_OFFSET, _TOPIC = range(2)
"""The lines of `EventPartition.held`."""
_NONE_HELD: Ints = np.zeros((2, 0), np.int64)


class MissingEvent(NamedTuple):
    """The stamped event that delivery needs next and that has not arrived, although records below `received_to` have.

    If `offset` is below `received_to`, or the consumer has passed it, the record was removed from within the log. The
    same describes an event that has arrived but has no stamp, because it was missing when the sequencer read the log.
    """

    source: Source
    offset: int
    received_to: int


@dataclass(eq=False)
class EventPartition:
    """The state of an event partition being read. No pending event lies below `delivered_to`."""

    source: Source
    read_from: int
    """GONE while reading is suspended until a stamp points to the partition."""
    received_to: int
    pending_offsets: PendingOffsets
    delivered_to: int = 0
    ready_batch: int = 0
    """If not 0, the first offset to read is certain only once all stamps up to this batch are known."""
    paused: bool = False
    deferred: bool = False
    """Whether reading waits for this partition's number of events, and for the bytes of all partitions (`Budget`)."""
    closed: bool = False
    """Whether the partition will get no more stamps."""
    held: Ints = field(default_factory=lambda: _NONE_HELD)
    """The offset and topic id of each buffered event, in offset order."""
    records: RecordQueue = field(default_factory=RecordQueue)
    lost: list[tuple[int, int]] = field(default_factory=list)
    """Offset ranges in which a record that has not arrived is lost."""
    compacted_to: int = 0
    """Below this offset, a record that has not arrived and is not lost was removed by compaction."""

    foreign: float = 0
    """The number of records of other topics that have arrived, or -inf once one of the subscription's has."""
    live_to: int = 0
    """The events below this offset were delivered live."""
    damage: Sequence[Damage] = ()
    """The ranges whose records must not be used. Their stamped events are lost."""

    @property
    def held_offsets(self) -> Ints:
        """The offsets of the buffered events."""
        return self.held[_OFFSET, :]

    @property
    def first_held(self) -> int:
        """The offset of the first buffered event. There must be one."""
        return self.held.item(_OFFSET, 0)

    @property
    def first_topic(self) -> int:
        """The topic id of that event."""
        return self.held.item(_TOPIC, 0)

    def is_damaged(self, offsets: Ints) -> Bools:
        """Return which offsets lie in a damaged range."""
        found = np.zeros(len(offsets), np.bool_)
        for damage in self.damage:
            found |= (damage.begin <= offsets) & (offsets < damage.end)
        return found

    @property
    def has_damage(self) -> bool:
        """Whether delivery has yet to pass a damaged range."""
        return any(damage.end > self.delivered_to for damage in self.damage)

    def skip_live(self, end: int) -> None:
        """Record that the events below this offset were delivered live, and discard their records."""
        self.live_to, self.received_to = end, max(self.received_to, end)
        if self.records.count:
            self.release(int(self.held_offsets.searchsorted(end)))

    def lose(self, begin: int, end: int) -> None:
        """Record that the records of `begin:end` are lost, unless they have arrived."""
        self.lost = [(first, until) for first, until in self.lost if until > self.delivered_to]
        if self.lost and self.lost[-1][0] <= begin <= self.lost[-1][1] <= end:
            begin, _ = self.lost.pop()
        self.lost.append((begin, end))
        self.received_to = max(self.received_to, end)

    def remove(self, end: int, *, is_compacted: bool) -> None:
        """Record why the log has no other records below `end` than those that have arrived."""
        if is_compacted:
            self.compacted_to, self.received_to = max(self.compacted_to, end), max(self.received_to, end)
        else:
            self.lose(self.compacted_to, end)

    def missing(self, offset: int) -> MissingEvent | None:
        """Describe the next pending offset if its event has not arrived and is not known to be lost or compacted."""
        if self.ready_batch or (self.records.count and self.first_held <= offset):
            return None
        if offset < max(self.compacted_to, self.live_to) or any(begin <= offset < end for begin, end in self.lost):
            return None
        if offset < self.received_to and any(damage.begin <= offset < damage.end for damage in self.damage):
            return None
        return MissingEvent(self.source, offset, self.received_to)

    def hold(self, held: Ints, records: RecordBlock) -> None:
        """Append events to the buffer."""
        assert held.shape[1] == len(records), "each buffered event must have a record"
        rises = not self.records.count or held.item(_OFFSET, 0) > self.held.item(_OFFSET, -1)
        assert rises, f"the buffered offsets of {source_name(self.source)} do not increase"
        self.held = np.concatenate((self.held, held), axis=1) if self.records.count else held
        self.records.append(records)

    def keep(self, wanted: Bools) -> None:
        """Discard the buffered events that are not `wanted`."""
        if not wanted.all():
            self.held = self.held[:, wanted]
            self.records.append(RecordBlock.joined(self.records.take(len(wanted))).only(wanted))

    def rewind(self, count: int) -> None:
        """Keep the first `count` buffered events, and forget all that has arrived or was reported after them."""
        self.rewind_to(self.held.item(_OFFSET, count))

    def rewind_to(self, end: int) -> None:
        """Forget all that has arrived or was reported from offset `end` on."""
        self.received_to, count = end, int(self.held_offsets.searchsorted(end))
        self.lost = [(begin, min(until, end)) for begin, until in self.lost if begin < end]
        self.compacted_to = min(self.compacted_to, end)
        kept = self.records.take(count)
        self.held = self.held[:, :count].copy()
        self.records = RecordQueue()
        self.records.append(RecordBlock.joined(kept))

    def release(self, count: int) -> list[RecordBlock]:
        """Remove the first `count` buffered events and return their records."""
        assert count <= self.records.count, (
            f"{count} events of {source_name(self.source)} are released, but fewer are buffered"
        )
        self.held = self.held[:, count:] if count < self.records.count else _NONE_HELD
        return self.records.take(count)

    def check_whole(self, max_buffered: int) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py)."""
        name = source_name(self.source)
        offsets = self.held_offsets
        assert self.held.shape == (2, self.records.count), f"{name} has different numbers of events and records"
        assert self.records.memory == sum(block.memory for block in self.records.blocks), f"{name} miscounts its bytes"
        assert (offsets[1:] > offsets[:-1]).all(), f"the buffered offsets of {name} do not increase"
        assert not len(offsets) or offsets[-1] < self.received_to, f"{name} buffers an offset that has not arrived"
        assert len(offsets) < max_buffered or self.paused, f"{name} buffers {len(offsets)} events but is not paused"
        assert not self.paused or len(offsets) > max_buffered // 2, f"{name} is paused with only {len(offsets)} events"
        self.pending_offsets.check_whole()

    def found_after(self, offset: int) -> int:
        """Return the known offset at which reading resumed after a lost one, or GONE if the topic was deleted."""
        at = int(np.searchsorted(self.held_offsets, offset))
        return int(self.held[_OFFSET, at]) if at < self.records.count else self.received_to

    def statuses(self, offsets: Ints) -> npt.NDArray[np.int8]:
        """Return the status of each of the next pending offsets."""
        if self.ready_batch or not (self.records.count or offsets[0] < self.received_to):
            return np.zeros(len(offsets), dtype=np.int8)
        held = self.held_offsets
        if not len(held):
            return self._absent(offsets).astype(np.int8)
        at = np.searchsorted(held, offsets)
        here = held.take(at, mode="clip") == offsets
        # A buffered event without a stamp blocks later ones: only events taken in this call may precede an offset.
        is_next = at == np.cumsum(here) - here
        return np.where(is_next, np.where(here, HERE, self._absent(offsets)), NOT_YET).astype(np.int8)

    def _absent(self, offsets: Ints) -> Ints:
        """Return the status that each offset has if its event is not buffered."""
        found = np.where(offsets < self.compacted_to, COMPACTED, NOT_YET)
        for begin, end in self.lost:
            found[(begin <= offsets) & (offsets < end)] = LOST
        if self.damage:
            found[self.is_damaged(offsets) & (offsets < self.received_to)] = LOST
        return found


def held_of(records: RecordBlock, topic: int | list[int]) -> Ints:
    """Return the table for `EventPartition.hold`."""
    held = np.empty((2, len(records)), np.int64)
    held[_OFFSET] = records.offsets
    held[_TOPIC] = topic
    return held


def statuses(rows: Rows, state_of: Callable[[int], EventPartition]) -> npt.NDArray[np.int8]:
    """Return the status of each row. Rows must be in g order and next in their partitions.

    One comparison decides for all partitions whose buffers start with the stamped offsets.
    """
    grouped = BySource(rows)
    held = np.full(len(rows), -1)
    irregular = []
    rest = []
    found = np.zeros(len(rows), np.int8)

    for number, first, end in grouped.spans:
        state = state_of(number)
        start = first
        if state.live_to and not state.ready_batch:
            start += int(grouped.offset[first:end].searchsorted(state.live_to))
            found[first:start] = LIVE
            if start == end:
                continue

        rest.append(span := (number, start, end))
        if state.ready_batch or state.lost or state.compacted_to or (state.damage and state.has_damage):
            irregular.append(span)
        elif count := min(state.records.count, end - start):
            held[start : start + count] = state.held[_OFFSET, :count]

    if rest:
        is_here = held == grouped.offset
        found[is_here] = HERE
        for number, start, end in irregular if (is_here | (held < 0)).all() else rest:
            found[start:end] = state_of(number).statuses(grouped.offset[start:end])
    return found[grouped.places]


def rows_here(found: npt.NDArray[np.int8]) -> Here:
    """Select the rows whose status is HERE."""
    is_here: Bools = found == HERE
    count = int(np.count_nonzero(is_here))
    return slice(count) if count in (0, len(found)) else is_here


class Released(NamedTuple):
    """The records and topic ids of delivered events in their order, and the number of rows of each partition."""

    records: RecordBlock
    topics: Ints
    counts: list[tuple[EventPartition, int]]


def release(rows: Rows, here: Here, state_of: Callable[[int], EventPartition]) -> Released:
    """Mark rows as delivered, and take the events of those that are `here` from the buffers."""
    grouped = BySource(rows)
    counts = []
    for number, start, end in grouped.spans:
        state = state_of(number)
        assert state.pending_offsets.next == grouped.offset.item(start), "g order must follow offset order"
        before = state.delivered_to
        state.delivered_to = grouped.offset.item(end - 1) + 1
        assert before < state.delivered_to, f"{source_name(state.source)} is delivered again below offset {before}"
        state.pending_offsets.deliver(end - start)
        counts.append((state, end - start))

    if not len(offsets := rows.offset[here]):
        return Released(EMPTY, offsets, counts)
    if not isinstance(here, slice):
        grouped = BySource(rows.take(here.nonzero()[0]))

    blocks = []
    topics = []
    for number, start, end in grouped.spans:
        state = state_of(number)
        topics.append(state.held[_TOPIC, : end - start])
        blocks += state.release(end - start)
    joined = RecordBlock.joined(blocks)
    records = RecordBlock(joined.table.take(grouped.places, axis=0), joined.data)  # faster than indexing
    assert (records.offsets == offsets).all(), "the delivered events must be the first buffered ones"
    return Released(records, np.concatenate(topics)[grouped.places], counts)


def runs(rows: Rows, found: npt.NDArray[np.int8], records: RecordBlock) -> Iterator[tuple[int, int, int, RecordBlock]]:
    """Yield the status, start, end and records of each run of equal statuses. Each lost event is a run of its own.

    LIVE events count as HERE, with stand-ins for their records. They only confirm the live deliveries.
    """
    if len(records) == len(found):
        yield HERE, 0, len(found), records
        return

    starts = ((found[1:] != found[:-1]) | (found[1:] == LOST)).nonzero()[0] + 1
    for start, end in pairwise([0, *starts.tolist(), len(found)]):
        if found[start] == LIVE:
            yield HERE, start, end, RecordBlock.without_contents(rows.offset[start:end], rows.crc[start:end])
            continue
        count = end - start if found[start] == HERE else 0
        yield int(found[start]), start, end, records[:count]
        records = records[count:]


def record_label(source: Source, offset: int) -> str:
    """Format an offset of an event partition, for messages."""
    return f"{source_name(source)}@{offset}"


def source_name(source: Source) -> str:
    """Format an event partition, for messages."""
    return f"{source.topic}[{source.partition}]"

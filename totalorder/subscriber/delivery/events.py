"""Tracks the event partitions: where each is read, its buffered events, and its pending stamped offsets."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.errors import Contradiction
from totalorder.kafka.block import Ints, RecordBlock
from totalorder.kafka.transport import NeedsRepair
from totalorder.sequencer.wire.control import Skipped
from totalorder.sequencer.wire.damage import Damage, damage_in, repair_command, reported_ranges
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.subscriber.delivery.budget import Budget
from totalorder.subscriber.delivery.effects import DeliverLost, Effect, ReadEvents, StopEvents, Tag
from totalorder.subscriber.delivery.event_partition import (
    GONE,
    Bools,
    EventPartition,
    Here,
    MissingEvent,
    held_of,
    record_label,
    release,
    source_name,
    statuses,
)
from totalorder.subscriber.delivery.order import Order
from totalorder.subscriber.delivery.partition import StampsPartition
from totalorder.subscriber.delivery.pending import PendingOffsets, offsets_in
from totalorder.subscriber.delivery.rows import OFFSET, TOPIC, BySource, G, Row, Rows, among, groups
from totalorder.subscriber.delivery.stamps import Stamps
from totalorder.subscriber.delivery.topic_sets import TopicSets

_UNKNOWN = -1
NONE: Ints = np.zeros((3, 0), dtype=np.int64)
"""An empty table of offsets, topic ids and g."""


class RecordReplaced(Contradiction, NeedsRepair):
    """The record at a stamped offset is not the one that was stamped, as after the truncation of its log."""


class EventBlock(NamedTuple):
    """The next records of one event partition, in log order. There is at least one.

    `topics` has the pub/sub topic of each record, with None for one that has none. If it is absent, all records belong
    to their Kafka topic.
    """

    source: Source
    records: RecordBlock
    topics: Sequence[str | None] | None = None


class EventBuffers:
    """The event partitions of a machine, by number. A subclass decides which partitions and events are needed.

    Read effects are appended to `effects`, and `contradicts` builds the error for inconsistent input.
    """

    def __init__(
        self, effects: list[Effect], contradicts: Callable[[str], Contradiction], *, max_buffered: int
    ) -> None:
        self._effects = effects
        self._contradicts = contradicts
        self._budget = Budget(effects, max_buffered)

        self.sources: list[Source] = []
        """The partitions by number. Numbers are stable for the life of the machine."""
        self.pending_offsets: list[PendingOffsets] = []
        """The stamped, unacknowledged offsets by partition number, including partitions that are no longer read."""
        self._numbers: dict[Source, int] = {}

        self.read: dict[Source, EventPartition] = {}
        """The partitions being read."""
        self._by_number: dict[int, EventPartition] = {}
        self.state = self._by_number.__getitem__
        """Returns a partition that is being read, by its number."""
        self.closed: set[Source] = set()
        """Partitions whose stamped events are all delivered and that will get no more stamps."""

        self.repeated = 0
        """The number of duplicate records dropped."""
        self._live_to: dict[Source, int] = {}
        self._damage: dict[Source, tuple[Damage, ...]] = {}

    def number(self, source: Source) -> int:
        """Return an event partition's number, assigning one if it is new."""
        number = self._numbers.get(source)
        if number is None:
            number = self._numbers[source] = len(self.sources)
            self.sources.append(source)
            self.pending_offsets.append(PendingOffsets())
        return number

    @property
    def held(self) -> int:
        """The number of buffered events."""
        return sum(state.records.count for state in self.read.values())

    # --- reading ------------------------------------------------------------------------------------------------------

    def _open(self, source: Source, offset: int) -> EventPartition:
        number = self.number(source)
        state = EventPartition(
            source, offset, offset, self.pending_offsets[number], damage=self._damage.get(source, ())
        )
        self.read[source] = self._by_number[number] = state
        return self._read(state)

    def _read(self, state: EventPartition) -> EventPartition:
        state.skip_live(self._live_to.get(state.source, 0))
        self._effects.append(ReadEvents(source=state.source, offset=state.received_to))
        return state

    def _stop(self, source: Source) -> None:
        del self.read[source], self._by_number[self._numbers[source]]
        self._effects.append(StopEvents(source=source))

    def _resume_or_stop(self, state: EventPartition) -> None:
        """Resume a partition that has space again. Stop a closed one once all its stamped events are delivered."""
        self._budget.resume(state)
        if state.closed and state.pending_offsets.next is None:
            self._stop(state.source)
            self.closed.add(state.source)

    def regulate(self, order: Order) -> None:
        """Call Budget.regulate."""
        self._budget.regulate(self.read.values(), order)

    # --- events -------------------------------------------------------------------------------------------------------

    def take(self, block: EventBlock) -> bool:
        """Buffer a partition's next records. Returns False if none was expected."""
        source, records, topics = block
        if (state := self.read.get(source)) is None or state.read_from == GONE:
            return False

        if records.first_offset < state.received_to:
            repeated = records.count_below(state.received_to)
            self.repeated += repeated
            if repeated == len(records):
                return False
            records = records[repeated:]
            topics = topics and topics[repeated:]

        state.received_to = records.end_offset
        if state.damage and any(damage.end > records.first_offset for damage in state.damage):
            is_intact = ~state.is_damaged(records.offsets)
            records, topics = records.only(is_intact), topics and list(compress(topics, is_intact))
        if len(records):
            self._hold(state, records, topics)
        return True

    def _hold(self, state: EventPartition, records: RecordBlock, topics: Sequence[str | None] | None, /) -> None:
        """Buffer those of the new records that may be needed, and add them to the budget."""
        raise NotImplementedError

    def skip_live(self, ends: Mapping[Source, int]) -> list[EventPartition]:
        """Call EventPartition.skip_live, now or when a partition is opened. Returns those that are being read."""
        self._live_to.update(ends)
        states = [state for source in ends if (state := self.read.get(source)) is not None]
        for state in states:
            state.skip_live(ends[state.source])
            self._budget.resume(state)
        return states

    def note_deleted(self, source: Source, offset: int) -> bool:
        """Record that Kafka has deleted a partition's records below `offset`. Returns False if that changes nothing."""
        state = self.read.get(source)
        if state is None or offset <= state.received_to:
            return False
        state.lose(state.received_to, offset)
        return True

    def note_damage(self, damage: Damage) -> None:
        """Discard the records of a damaged range, now and whenever they arrive."""
        known = self._damage.get(damage.source, ())
        if damage in known:
            return
        self._damage[damage.source] = known = (*known, damage)
        if (state := self.read.get(damage.source)) is None:
            return

        state.damage = known
        state.keep(~state.is_damaged(state.held_offsets))
        self._budget.resume(state)
        # A truncated log may have had records after the range, if the job never saw them.
        self.refetch(damage.source, damage.begin)

    def refetch(self, source: Source, begin: int = 0) -> None:
        """Discard a partition's undelivered records from offset `begin` on, and fetch them again."""
        if (state := self.read.get(source)) is not None and state.received_to != GONE:
            state.rewind_to(min(state.received_to, max(begin, state.read_from, state.delivered_to, state.live_to)))
            self._budget.read_again(state)

    def loss_of(self, row: Row, topic: str, sequence: int, found: int) -> DeliverLost:
        """Return the loss of a stamped event, without a tag. It has a cause if the record was damaged."""
        source = self.sources[row.source]
        causes = (each.cause for each in self._damage.get(source, ()) if each.begin <= row.offset < each.end)
        return DeliverLost(
            topic=topic,
            source=source,
            begin=row.offset,
            end=row.offset + 1,
            n=row.n,
            g=row.g,
            tag=None,
            sequence=sequence,
            found=found,
            cause=next(causes, None),
        )

    def missing(self, row: Rows) -> MissingEvent | None:
        """Call EventPartition.missing for the first pending row."""
        return self.state(int(row.source[0])).missing(int(row.offset[0]))

    def remove(self, source: Source, end: int, *, is_compacted: bool) -> None:
        """Call EventPartition.remove."""
        self.read[source].remove(end, is_compacted=is_compacted)

    # --- delivery -----------------------------------------------------------------------------------------------------

    def has_come(self, number: int, offset: int) -> bool:
        """Check cheaply whether a pending event of partition `number` may have another status than NOT_YET."""
        state = self.state(number)
        return not state.ready_batch and (offset < state.received_to)

    def statuses(self, rows: Rows) -> npt.NDArray[np.int8]:
        """Return the status of each row. Rows must be in g order and next in their partitions."""
        return statuses(rows, self.state)

    def found_after(self, number: int, offset: int) -> int:
        """Call EventPartition.found_after for partition `number`."""
        return self.state(number).found_after(offset)

    def _check_values(self, rows: Rows, here: Here, records: RecordBlock) -> None:
        """Raise RecordReplaced if the checksum of a released record differs from its stamp's."""
        if len(wrong := (records.crcs != rows.crc[here]).nonzero()[0]):
            number, offset, stamped = (line[here].item(wrong[0]) for line in (rows.source, rows.offset, rows.crc))
            at = record_label(self.sources[number], offset)
            crc = records.crcs.item(wrong[0])
            error = self._contradicts(f"{at} has a value with crc32 {crc:08x}, but its stamp has {stamped:08x}")
            raise RecordReplaced(error.what, remedy=f"{error.remedy}. {truncation_remedy(self.sources[number])}")


class SubscriptionBuffers(EventBuffers):
    """Buffers the events of a subscription's active and upcoming topic sets.

    If topics come from keys or headers, any partition may have such events, so all are read ahead of the stamps. One
    whose first `max_foreign` records all belong to other topics is suspended until a stamp points to it.
    """

    def __init__(
        self,
        sets: TopicSets,
        effects: list[Effect],
        stamps: Stamps,
        contradicts: Callable[[str], Contradiction],
        *,
        max_buffered: int,
        max_foreign: float,
    ) -> None:
        super().__init__(effects, contradicts, max_buffered=max_buffered)
        self._sets = sets
        self._stamps = stamps
        self._max_foreign = max_foreign
        self._unready: set[Source] = set()
        self._unstamped: dict[Source, int] = {}
        """The partitions whose first buffered event will get no stamp, for a reason that is not known yet."""
        self._retiring: dict[KafkaTopic, int] = {}
        """The g at which each topic was retired, kept until all stamps up to it are known."""
        self._skipped: dict[Source, list[tuple[int, int]]] = {}
        """Offset ranges that were never stamped and never will be."""

    @property
    def head_times(self) -> list[int]:
        """The timestamp of the first buffered event of each partition that has one."""
        return [state.records.first_timestamp for state in self.read.values() if state.records.count]

    def oldest_pending(self, source: Source) -> int | None:
        """Return the first stamped offset that is not acknowledged."""
        number = self._numbers.get(source)
        return None if number is None else self.pending_offsets[number].oldest

    # --- reading ------------------------------------------------------------------------------------------------------

    def begin(self, source: Source, offset: int) -> EventPartition:
        """Read an event partition from `offset`, discarding its buffer if it was already being read."""
        if (state := self.read.get(source)) is None:
            return self._open(source, offset)
        state.read_from = state.received_to = offset
        state.lost = []
        state.compacted_to = 0
        self._unstamped.pop(source, None)
        state.release(state.records.count)
        self._budget.resume(state)
        state.deferred = False
        return self._read(state)

    def join(self, source: Source, offset: int, *, again: bool) -> None:
        """Prepare for an upcoming set whose events start at `offset`. `again` is true if the set adds topics."""
        state = self.read.get(source)
        if state is None:
            self.begin(source, offset)
        elif self._sets.topic_by != "topic" and again and offset < state.received_to:
            # Events of the new topics were discarded when they were first read.
            self.begin(source, min(offset, state.first_held) if state.records.count else offset)

    def seek_stamped(self, topic: str) -> None:
        """Read a topic's partitions from their next stamped events, because no grant gives their offsets."""
        for source in [source for source in self.read if source.topic == topic]:
            if (offset := self.read[source].pending_offsets.next) is None:
                self._stop(source)
            else:
                self.begin(source, offset)

    def forget_dropped(self) -> None:
        """Stop reading partitions that no set needs."""
        if self._sets.topic_by == "topic":
            for source in [source for source in self.read if source.topic not in self._sets.ids]:
                self._stop(source)

    def _stop(self, source: Source) -> None:
        super()._stop(source)
        self._unready.discard(source)
        self._unstamped.pop(source, None)

    def regulate(self, order: Order) -> None:
        """See EventBuffers."""
        super().regulate(order)
        for source in [source for source, offset in self._unstamped.items() if offset >= self.read[source].received_to]:
            del self._unstamped[source]  # it was discarded

    # --- events -------------------------------------------------------------------------------------------------------

    def _hold(self, state: EventPartition, records: RecordBlock, topics: Sequence[str | None] | None) -> None:
        source = state.source

        ids = self._sets.ids
        topic = (
            ids.get(source.topic, _UNKNOWN) if topics is None else [ids.get(name or "", _UNKNOWN) for name in topics]
        )
        held = held_of(records, topic)

        if topics is not None or not self._wants_all(records, state):
            wanted = self._wanted(held, state)
            self._check_unwanted(state, records.offsets, ~wanted, topics)
            state.foreign += 0 if topics is None else len(records)
            held = held[:, wanted]
            records = records.only(wanted)

        if len(records):
            state.foreign = -math.inf
            state.hold(held, records)
            self.check_first(state)
            self._budget.added(state, records)
        elif state.foreign >= self._max_foreign and state.pending_offsets.next is None:
            state.foreign = 0
            state.read_from = GONE
            state.received_to = GONE
            self._effects.append(StopEvents(source=source))

    def skip_live(self, ends: Mapping[Source, int]) -> list[EventPartition]:
        """See EventBuffers."""
        for state in (states := super().skip_live(ends)):
            self._unstamped.pop(state.source, None)
            self.check_first(state)
        return states

    def refetch(self, source: Source, begin: int = 0) -> None:
        """See EventBuffers."""
        super().refetch(source, begin)
        if self._unstamped.pop(source, None) is not None:
            self.check_first(self.read[source])

    def _wants_all(self, records: RecordBlock, state: EventPartition) -> bool:
        """Check cheaply that events of the partition's own topic are all `_wanted`."""
        topic = self._sets.ids.get(state.source.topic)
        is_active = topic in self._sets.topics and records.first_offset >= state.delivered_to
        return is_active and not state.closed and state.source not in self._skipped

    @property
    def unstamped(self) -> MissingEvent | None:
        """A buffered event that the stamps have passed, if there is one. See `check_first`."""
        found = (MissingEvent(at, offset, self.read[at].received_to) for at, offset in self._unstamped.items())
        return next(found, None)

    def remove(self, source: Source, end: int, *, is_compacted: bool) -> None:
        """Call EventPartition.remove. Raises Contradiction for an unstamped event if compaction is not the reason."""
        super().remove(source, end, is_compacted=is_compacted)
        self.check_first(state := self.read[source])
        if self._unstamped.pop(source, None) is not None and (part := self._passed_first(state)) is not None:
            offset = state.first_held
            topic = state.first_topic
            raise self._contradicts(
                f"{record_label(source, offset)} of topic {self._sets.names[topic]!r} has no stamp, though "
                f"{part.name} is complete through offset {part.frontier[source] - 1} of that partition"
            )

    def _wanted(self, held: Ints, state: EventPartition) -> Bools:
        """Return which events belong, or may turn out to belong, to the active set or an upcoming one."""
        offsets, ids = held
        wanted: Bools = among(ids, self._sets.topics) & (offsets >= state.delivered_to)
        for switch in self._sets.switches:
            wanted |= among(ids, switch.topics) & (offsets >= switch.next_offsets.get(state.source, 0))
        never = np.full(len(offsets), state.closed) | self._is_skipped(state.source, offsets)
        if never.any():
            wanted &= ~never | state.pending_offsets.has(offsets)
        return wanted

    def _check_unwanted(
        self, state: EventPartition, offsets: Ints, unwanted: Bools, topics: Sequence[str | None] | None
    ) -> None:
        """Raise Contradiction if a discarded event has a pending stamp."""
        wrong = np.flatnonzero(unwanted & state.pending_offsets.has(offsets))
        if len(wrong):
            offset = int(offsets[wrong[0]])
            topic = state.source.topic if topics is None else topics[wrong[0]]
            raise self._mistaken(state, offset, state.pending_offsets.topic_of(offset), topic)

    def _mistaken(self, state: EventPartition, offset: int, stamped: int, topic: str | None) -> Contradiction:
        return self._contradicts(
            f"{record_label(state.source, offset)} is stamped as an event of {self._sets.names[stamped]!r}, but by "
            f"topic_by={self._sets.topic_by!r} it belongs to {topic!r}"
        )

    def check_first(self, state: EventPartition) -> None:
        """Handle the first buffered events if they have no stamp and can no longer get one.

        Compaction may remove a record after a subscriber has fetched it and before the sequencer does. No subscriber
        may deliver it then. Until the partition is known to be compacted, the event is reported as `unstamped`.
        """
        while (part := self._passed_first(state)) is not None:
            offsets, topics = state.held
            if not state.compacted_to:
                self._unstamped[state.source] = int(offsets[0])
                return
            # The same holds for the other events of its topic up to the frontier or the next stamped offset.
            end = min(
                part.frontier[state.source], GONE if state.pending_offsets.next is None else state.pending_offsets.next
            )
            state.keep((offsets > offsets[0]) & ((topics != topics[0]) | (offsets >= end)))
            self._budget.resume(state)

    def _passed_first(self, state: EventPartition) -> StampsPartition | None:
        """Return the stamps partition that is complete beyond the first buffered event without having stamped it."""
        if not state.records.count:
            return None
        offset = state.first_held
        topic = state.first_topic
        if state.pending_offsets.next == offset or topic not in self._sets.topics:
            return None
        dropped = next((switch.g for switch in self._sets.switches if topic not in switch.topics), None)
        if dropped is not None:
            pending = state.pending_offsets
            if pending.next is None or offset >= pending.next or pending.next_g > dropped:
                return None  # it may come after the change that drops its topic
        part = self._stamps.holding(topic)
        is_passed = part.frontier.get(state.source, 0) > offset and not state.pending_offsets.has(np.array([offset]))[0]
        return part if is_passed else None

    # --- stamps -------------------------------------------------------------------------------------------------------

    def mark_pending(self, rows: Rows, batch: int) -> None:
        """Mark the events of a batch's rows as pending, and make sure that their partitions are read."""
        grouped = BySource(rows)
        stamped, is_rising = grouped.pending()
        for number, start, end in grouped.spans:
            self._add_pending(number, stamped[:, start:end], batch, is_rising=is_rising)

    def _add_pending(self, number: int, stamped: Ints, batch: int, *, is_rising: bool) -> None:
        source = self.sources[number]
        disorder = self.pending_offsets[number].add(stamped, is_rising=is_rising)
        if disorder is not None:
            (offset, _, g), (other_offset, _, other) = (column.tolist() for column in disorder)
            raise self._contradicts(
                f"{record_label(source, offset)} is stamped twice, as g {g} and {other}"
                if offset == other_offset
                else f"{record_label(source, offset)} is stamped as g {g}, "
                f"but {record_label(source, other_offset)} as g {other}"
            )
        if source in self._skipped and len(skipped := np.flatnonzero(self._is_skipped(source, offsets_in(stamped)))):
            offset, _, g = stamped[:, skipped[0]].tolist()
            raise self._contradicts(
                f"{record_label(source, offset)} is stamped as g {g}, but was already reported as lost"
            )

        state = self.read.get(source)
        first = offsets_in(stamped).item(0)
        if state is None:
            state = self.begin(source, first)
        elif first < state.delivered_to:
            raise self._contradicts(
                f"{record_label(source, first)} is stamped after delivery has passed offset {state.delivered_to - 1}"
            )
        elif first < state.read_from:
            self.begin(source, first)
        else:
            return

        # Another stamps partition may still name a smaller offset in this batch or an earlier one. Do not wait for
        # later batches: a partition may be paused until this batch's pending events are delivered.
        state.ready_batch = batch
        self._unready.add(source)

    def frontier_moved(self, through_batch: int, through_g: int) -> None:
        """Record that all stamps are known up to batch `through_batch`, which ends at `through_g`."""
        for source in [source for source in self._unready if self.read[source].ready_batch <= through_batch]:
            self._unready.discard(source)
            self.read[source].ready_batch = 0
        self._close_retired(through_g)
        for state in self.read.values():
            if state.records.count:
                self.check_first(state)

    # --- delivery -----------------------------------------------------------------------------------------------------

    def release(self, rows: Rows, here: Here) -> tuple[RecordBlock, list[EventPartition]]:
        """Mark rows as delivered. `here` selects those whose events have arrived.

        Returns the records of those, and the affected partitions, which the caller passes to `after_delivery`.
        """
        released = release(rows, here, self.state)
        stamped = rows.topic[here]
        if len(wrong := (released.topics != stamped).nonzero()[0]):
            topic, number, offset = (line[here].item(wrong[0]) for line in (rows.topic, rows.source, rows.offset))
            raise self._mistaken(self.state(number), offset, topic, self._sets.names[released.topics[wrong[0]]])
        self._check_values(rows, here, released.records)
        return released.records, [state for state, _ in released.counts]

    def after_delivery(self, states: list[EventPartition]) -> None:
        """Check, resume or stop partitions after some of their events were delivered."""
        for state in states:
            self.check_first(state)
            self._resume_or_stop(state)

    # --- set changes and retired topics -------------------------------------------------------------------------------

    def switched(self, g: int, next_offsets: Mapping[Source, int]) -> None:
        """Apply a set change at `g`: discard earlier events, and all events of topics retired by then."""
        for source, state in list(self.read.items()):
            state.delivered_to = max(state.delivered_to, next_offsets.get(source, 0))
            state.closed |= self._retiring.get(source.kafka_topic, g + 1) <= g
            state.keep(self._wanted(state.held, state))
            self._resume_or_stop(state)

    def retire(self, topic: KafkaTopic, g: int) -> None:
        """Record that a topic has no stamps after `g`."""
        self._retiring[topic] = g

    def _close_retired(self, through: int) -> None:
        """Discard the unstamped events of topics that were retired at or before g `through`."""
        over = {topic for topic, g in self._retiring.items() if g <= through}
        if not over:
            return
        self._retiring = {topic: g for topic, g in self._retiring.items() if g > through}
        self._stamps.forget_retired(over)
        for state in [state for source, state in self.read.items() if source.kafka_topic in over]:
            state.closed = True
            state.keep(state.pending_offsets.has(state.held_offsets))
            self._resume_or_stop(state)

    def skip(self, answer: Skipped) -> bool:
        """Record offsets that were lost before stamping and will never be stamped. Returns False for a duplicate."""
        for source, begin, end in ranges(answer):
            if (begin, end) in self._skipped.setdefault(source, []):
                return False
            self._skipped[source].append((begin, end))
            if (state := self.read.get(source)) is not None:
                state.keep((state.held_offsets < begin) | (state.held_offsets >= end))
                self._budget.resume(state)
                self.check_first(state)
        return True

    def check_whole(self, rows: Rows) -> None:
        """Check expensive invariants (sequencer/wire/invariants.py). `rows` are the queued, undelivered rows."""
        in_order = by_source(rows)
        for number, (source, pending_offsets) in enumerate(zip(self.sources, self.pending_offsets, strict=True)):
            name = source_name(source)
            state = self.read.get(source)
            stamped = in_order.get(number, NONE)
            stamped = stamped[:, np.argsort(offsets_in(stamped), kind="stable")]
            assert np.array_equal(stamped, pending_offsets.pending), (
                f"the queued rows of {name} differ from its pending events"
            )
            assert state is not None or pending_offsets.next is None, f"{name} has a pending event but is not read"
            assert state is None or state.pending_offsets is pending_offsets, f"{name} has two tables of pending events"

        for source, state in self.read.items():
            name = source_name(source)
            state.check_whole(self._budget.max_buffered)
            assert self._wanted(state.held, state).all(), f"{name} buffers an event that no set needs"
            first = state.pending_offsets.next
            assert first is None or first >= state.delivered_to, f"{name} has a pending event before its deliveries"
            assert (source in self._unready) == (state.ready_batch > 0), f"{name} disagrees with the unready set"
        assert self._unready <= self.read.keys(), "a partition that is not read waits for a batch"

    def _is_skipped(self, source: Source, offsets: Ints) -> Bools:
        found = np.zeros(len(offsets), dtype=np.bool_)
        for begin, end in self._skipped.get(source, ()):
            found |= (begin <= offsets) & (offsets < end)
        return found


def by_source(rows: Rows) -> dict[int, Ints]:
    """Return the offsets, topic ids and g of rows, grouped by event partition number."""
    return {number: rows.table[[OFFSET, TOPIC, G]][:, at] for number, at in groups(rows.source)} if len(rows) else {}


def truncation_remedy(source: Source) -> str:
    """Return the remedy for a truncation that the grants topic has not recorded."""
    return (
        f"If the job has stopped at a truncated log, run {repair_command(source.topic, source.partition)}, and "
        'start the job. on_lost="skip" (--on-lost skip) then continues from the same position, and reports the loss'
    )


def unstamped_losses(notice: Skipped, topic_by: str, first: int, tag: Tag | None) -> Iterator[DeliverLost]:
    """Yield the losses of a response, numbered from `first`. A repair adds the cause and the reused offsets."""
    damage = damage_in(notice)
    for sequence, (source, begin, end) in enumerate(ranges(notice), first):
        reported, _ = reported_ranges(notice)[source.partition]
        yield DeliverLost(
            topic=source.topic if topic_by == "topic" else None,
            source=source,
            begin=reported,
            end=end,
            n=0,
            g=notice.g,
            tag=tag,
            sequence=sequence,
            found=end,
            cause=None if damage is None else damage.cause,
            reused=begin - reported,
        )


def ranges(answer: Skipped) -> list[tuple[Source, int, int]]:
    """Return the lost offset ranges of a response; there is at most one."""
    return [(Source(answer.topic, answer.topic_id, part), begin, end) for part, (begin, end) in answer.lost.items()]

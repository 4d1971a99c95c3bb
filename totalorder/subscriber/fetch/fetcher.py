"""Carries out a machine's read effects on a Transport, and decodes the fetched records for the machine."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import groupby
from typing import Protocol

from totalorder.errors import BrokerUnavailable, EventsLost
from totalorder.kafka.block import Fetched, blocks_of, poll_blocks
from totalorder.kafka.compacted import read_compacted_to_end
from totalorder.kafka.live import truncated_by
from totalorder.kafka.losses import CorruptRecords
from totalorder.kafka.transport import NeedsRepair, Partition, Record, Transport, headers_of
from totalorder.sequencer.wire.control import Answer, decode_answer
from totalorder.sequencer.wire.damage import Damage
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.sequencer.wire.stamps_codec import StampsAssembler
from totalorder.subscriber.delivery.effects import (
    PauseEvents,
    PauseStamps,
    ReadEvents,
    Reads,
    ReadStamps,
    RereadStamps,
    ResumeEvents,
    StopEvents,
    StopStamps,
)
from totalorder.subscriber.delivery.event_partition import GONE, MissingEvent
from totalorder.subscriber.delivery.events import EventBlock, truncation_remedy
from totalorder.subscriber.fetch.damage import DamagedPartitions, GrantsCatchUp, Suspension
from totalorder.subscriber.fetch.removed_records import RemovedRecords
from totalorder.subscriber.fetch.shared import FetchedEvents, SharedReader
from totalorder.subscriber.fetch.stamps_scanner import first_offset


class FetchListener(Protocol):
    """The owner of a machine. Each method passes its read effects to `DomainFetcher.apply` before it returns."""

    def take_answer(self, answer: Answer, /) -> None:
        """Process the next grants record."""

    def take_gap(self, *, is_open: bool) -> None:
        """Process the opening or closing of a gap in grants. See DomainFetcher.has_gap."""

    def needs_stamps(self, value: bytes | None, /) -> bool:
        """Return whether a stamps record may have rows that the machine needs. See StampsAssembler."""

    def take_stamps(self, batch: StampedBatch, offsets: range, /) -> None:
        """Process the next batch of a stamps partition, whose parts lie within `offsets`."""

    def take_events(self, blocks: list[EventBlock], /) -> None:
        """Process the next records of event partitions. They have no `topics` yet."""

    def take_deleted(self, source: Source, offset: int, /) -> None:
        """Process the deletion of an event partition's records below `offset`, or of its topic if that is `GONE`."""

    def take_damage(self, damage: Damage, /) -> None:
        """Process a corrupt batch of an event partition."""

    def take_truncated(self, source: Source, /) -> None:
        """Process the truncation of an event partition at an unknown offset."""

    def missing_event(self) -> MissingEvent | None:
        """Return the stamped event that the machine needs next, if it has not arrived."""

    def take_removed(self, source: Source, end: int, /, *, is_compacted: bool) -> None:
        """Process the reason why an event partition has no other records below `end` than those that have arrived."""

    def take_others(self, records: list[Record], /) -> None:
        """Process the next records of a domain topic other than stamps and grants."""


class DomainFetcher:
    """Reads a domain's stamps and events as a machine directs. Other code may read from the same Transport.

    The events of a Kafka topic that `reads` refuses are never fetched, so the machine reports the first as missing.
    For `repair_wait_s`, see DamagedPartitions, and for `needs_all`, RemovedRecords.
    """

    def __init__(
        self,
        transport: Transport,
        domain: str,
        fed: FetchListener,
        reads: Callable[[str], bool] = lambda _: True,
        *,
        clock: Callable[[], float] = time.monotonic,
        repair_wait_s: float = 0.0,
        needs_all: bool = False,
    ) -> None:
        self.event_partitions: dict[Source, bool] = {}
        """The event partitions being read, and whether the machine has paused each."""
        self.given: Counter[Partition] = Counter()
        """The number of records received from each partition of the domain's topics, except stamps."""
        self.has_gap = False
        """Whether a response may still arrive that belongs before those already passed on.

        Compaction can remove a response in favour of a later duplicate from a replaced job. So this is true from a gap
        in the grants offsets until grants are read to an end offset fetched after the gap.
        """
        self._next_answer = 0
        self._needed: tuple[tuple[Source, ...], tuple[int, ...]] = (), ()
        self._closing: Iterator[None] | None = None

        self._transport = transport
        self._domain = domain
        self._fed = fed
        self._reads = reads

        self._names = DomainTopics(domain=domain)
        self._own = self._names.own()
        self._cuts = Partition(self._names.cuts, 0)

        self._assemblers: dict[int, StampsAssembler] = {}
        self._moved: set[Partition] = set()
        """Partitions that were repositioned since the last poll. Their remaining records from it are stale."""
        self._holding = self._awaits_grants = False
        self._damaged = DamagedPartitions(clock, repair_wait_s)
        self._catch_up = GrantsCatchUp(transport, Partition(self._names.grants, 0), clock)
        self._removed = RemovedRecords(transport, self.position, needs_all=needs_all)
        self._events: Transport | SharedReader = transport
        """Reads the event partitions."""

    def share_events(self, fetched: FetchedEvents) -> None:
        """Take events from those that live delivery has fetched, where possible. Call it before reading any."""
        self._events = SharedReader(self._transport, fetched)

    def need(self, ends: Mapping[Source, int]) -> None:
        """Make sure that those of these event partitions that are being read get as far as these offsets."""
        if isinstance(self._events, SharedReader):
            self._events.need(ends)

    def skip(self, ends: Mapping[Source, int]) -> None:
        """Skip the events below these offsets, which live delivery has fetched and delivered."""
        assert isinstance(self._events, SharedReader)
        self._events.skip(ends)

    def position(self, partition: Partition) -> int:
        """Return the next offset to read from an event partition, past any trailing gap, or GONE if it is suspended."""
        return GONE if partition.source in self._damaged.suspended else self._events.position(partition)

    @property
    def may_lack_repairs(self) -> bool:
        """Whether events must wait until `pump` has read the grants. See GrantsCatchUp."""
        return self._catch_up.is_due

    @property
    def stamps(self) -> list[Partition]:
        """The stamps partitions being read."""
        return [Partition(self._names.stamps, number) for number in self._assemblers]

    # --- incoming records ---------------------------------------------------------------------------------------------

    def pump(self, timeout_s: float) -> int:
        """Process new records, waiting up to `timeout_s` if there are none. Returns their number."""
        self._await_grants()
        if self._skip_accepted():
            timeout_s = 0.0

        self._moved.clear()
        fetched = self._poll(timeout_s)
        self._catch_up.polled()
        gone = [at for at in self._events.vanished() if self.event_partitions.pop(at.source, None) is not None]

        self._give_blocks(fetched)
        count = sum(len(block) for _, block in fetched)
        # A timeout in kafka-python leaves all calling frames in a reference cycle, which would keep these alive.
        fetched.clear()

        for partition in gone:
            self._fed.take_deleted(partition.source, GONE)
        if self.has_gap:
            self._close_gap()
        self._explain_missing()
        return count

    def _explain_missing(self) -> None:
        """Give the machine the reason for each next event that the consumer has passed without returning it."""
        while (missing := self._fed.missing_event()) is not None:
            if missing.source in self._damaged.suspended:
                if not self._damaged.may_retry(missing.source):
                    return
                self._end_suspension(missing.source)
            end: int | None = missing.received_to
            if missing.offset >= missing.received_to:
                end = self._removed.passed_to(missing) if missing.source in self.event_partitions else None
            if end is None:
                return
            self._fed.take_removed(missing.source, end, is_compacted=self._removed.is_compacted(missing.source))

    def _close_gap(self) -> None:
        grants = Partition(self._names.grants, 0)
        self._closing = self._closing or read_compacted_to_end(
            self._transport, grants, lambda: self.given[grants], once=True
        )
        try:
            next(self._closing)
        except BrokerUnavailable:  # poll enforces the outage timeout
            self._closing = None
        except StopIteration:
            self.has_gap = False
            self._closing = None
            self._fed.take_gap(is_open=False)

    def poll(self, timeout_s: float) -> list[Record]:
        """Return new records to pass to `give`."""
        return [record for at, block in self._poll(timeout_s) for record in block.records(at)]

    def poll_aside(self, topic: str, timeout_s: float) -> list[Record]:
        """Return new records of a topic that other code has assigned, and pass the others to the listener."""
        self._moved.clear()
        fetched = self._poll(timeout_s)
        self._give_blocks([(at, block) for at, block in fetched if at.topic != topic])
        return [record for at, block in fetched if at.topic == topic for record in block.records(at)]

    def _poll(self, timeout_s: float) -> Fetched:
        """Return new blocks. If Kafka has deleted events or cuts, continue after them.

        The machine decides whether a pending event was lost: the deleted offsets may hold other topics' events, or
        none. Later cuts repeat the information in deleted ones.
        """
        try:
            events = self._events
            return events.poll(timeout_s) if isinstance(events, SharedReader) else poll_blocks(events, timeout_s)
        except EventsLost as error:
            if self._handle_damage(error):
                return []
            if not error.gone or error.gone.keys() - self.event_partitions.keys() - {self._cuts.source}:
                raise
            for partition, offset in error.gone.items():
                source = Source(*partition)
                if source == self._cuts.source:
                    self._transport.read(self._cuts, offset)
                elif source in self.event_partitions:  # an earlier loss may have completed a change that drops it
                    self._seek(source, offset)
                    self._fed.take_deleted(source, offset)
            return []

    def give(self, records: list[Record]) -> None:
        """Pass records to the listener, including records that were polled outside `pump`."""
        self._give_blocks(blocks_of(records))

    def _give_blocks(self, fetched: Fetched) -> None:
        """Pass on the records of each partition, unless it has been repositioned since they were fetched."""
        for is_own, run in groupby(fetched, lambda each: each[0].topic in self._own):
            if is_own:
                for at, block in run:
                    self._give_own(at, block.records(at))
            elif blocks := [EventBlock(at.source, block) for at, block in run if at not in self._moved]:
                self._fed.take_events(blocks)

    def _give_own(self, at: Partition, records: list[Record]) -> None:
        topic = at.topic
        if topic != self._names.stamps:
            self.given[at] += len(records)
        if topic == self._names.grants:
            for record in records:
                self._give_answer(record)
        elif topic == self._names.stamps:
            for record in records:
                if at in self._moved:
                    break
                self._give_stamps(record)
        else:
            self._fed.take_others(records)

    def _give_answer(self, record: Record) -> None:
        if record.offset > self._next_answer:
            self.has_gap = True
            self._closing = None
            self._fed.take_gap(is_open=True)
        self._next_answer = record.offset + 1
        if record.value is not None:
            answer = decode_answer(record.value)
            for source in self._damaged.released_by(answer):
                self._end_suspension(source)
            self._fed.take_answer(answer)

    def _give_stamps(self, record: Record) -> None:
        assembler = self._assemblers.get(record.partition)
        if assembler is None:
            return
        batch = assembler.add(record.value, headers_of(record), offset=record.offset)
        if batch is not None:
            if self._needed != (ends := (batch.sources, batch.ends)):  # They are equal in all stamps partitions.
                self._needed = ends
                self.need(batch.next_offsets)
            self._fed.take_stamps(batch, range(assembler.began_at, record.offset + 1))

    # --- damaged partitions -------------------------------------------------------------------------------------------

    def _await_grants(self) -> None:
        must_wait = bool(self._assemblers or self.event_partitions) and self._catch_up.must_wait()
        if must_wait != self._awaits_grants:
            self._awaits_grants = must_wait
            for source in self.event_partitions:
                self._let_flow(source)

    def _skip_accepted(self) -> bool:
        """Move partitions out of damaged ranges, which a broker may not serve at all. Returns whether any moved."""
        has_moved = False
        for source, begin, end, _ in self._damaged.accepted:
            if source in self.event_partitions and begin <= self.position(Partition.of(source)) < end:
                self._seek(source, end)
                self._fed.take_deleted(source, end)
                has_moved = True
        return has_moved

    def _handle_damage(self, error: EventsLost) -> bool:
        """Handle a poll's error if it means that event partitions are corrupt or truncated. Otherwise return False."""
        if isinstance(error, CorruptRecords) and error.source in self.event_partitions:
            self._handle_corruption(error.source, error.offsets)
            return True

        partitions = truncated_by(error)
        truncated = [source for source in self.event_partitions if (source.topic, source.partition) in partitions]
        for source in truncated:
            advised = NeedsRepair(error.what, remedy=truncation_remedy(source))
            self._damaged.tolerate(advised)
            self._suspend(source, advised)
            self._fed.take_truncated(source)
        return bool(truncated)

    def _handle_corruption(self, source: Source, offsets: range) -> None:
        missing = self._fed.missing_event()
        if missing is None or missing.source != source:
            self._suspend(source)
            return

        self._fed.take_damage(Damage(source, offsets.start, offsets.stop, "corrupt"))
        if source in self.event_partitions:
            self._seek(source, offsets.stop)
            self._fed.take_deleted(source, offsets.stop)

    def _suspend(self, source: Source, truncation: EventsLost | None = None) -> None:
        partition = Partition.of(source)
        former = self._damaged.suspended.get(source)
        offset = self._events.position(partition) if former is None else former.offset
        self._damaged.suspended[source] = Suspension(offset, truncation)
        self._events.stop(partition)

    def _end_suspension(self, source: Source) -> None:
        self._seek(source, self._damaged.suspended.pop(source).offset)

    def _seek(self, source: Source, offset: int) -> None:
        self._events.read(Partition.of(source), offset)
        self._let_flow(source)

    # --- read effects -------------------------------------------------------------------------------------------------

    def apply(self, effect: Reads) -> None:
        """Carry out one of the machine's read effects."""
        if isinstance(effect, ReadEvents | StopEvents | PauseEvents | ResumeEvents):
            self._apply_to_events(effect)
            return

        partition = Partition(self._names.stamps, effect.partition)
        if isinstance(effect, ReadStamps | RereadStamps):
            offset = effect.offset if isinstance(effect, ReadStamps) else first_offset(self._transport, partition)
            from_batch = effect.from_batch if isinstance(effect, ReadStamps) else 0
            self._assemblers[effect.partition] = StampsAssembler(
                domain=self._domain, partition=effect.partition, from_batch=from_batch, needs=self._fed.needs_stamps
            )
            self._transport.read(partition, offset)
            self._moved.add(partition)
        elif isinstance(effect, StopStamps):
            del self._assemblers[effect.partition]
            self._transport.stop(partition)
        elif isinstance(effect, PauseStamps):
            self._transport.pause(partition)
        else:
            self._transport.resume(partition)

    def _apply_to_events(self, effect: ReadEvents | StopEvents | PauseEvents | ResumeEvents) -> None:
        source = effect.source
        partition = Partition.of(effect.source)
        if isinstance(effect, StopEvents):
            self._damaged.suspended.pop(source, None)
            if self.event_partitions.pop(source, None) is not None:
                self._events.stop(partition)
            return

        if isinstance(effect, ReadEvents) and source in self._damaged.suspended:
            self._damaged.suspended[source].offset = effect.offset
        elif isinstance(effect, ReadEvents) and self._reads(source.topic):
            self._events.read(partition, effect.offset)
            self._moved.add(partition)
        elif source not in self.event_partitions:
            return  # its topic was deleted, or is not read

        self.event_partitions[source] = isinstance(effect, PauseEvents)
        self._let_flow(source)

    def stop(self) -> None:
        """Stop reading all stamps and events."""
        for number in list(self._assemblers):
            self.apply(StopStamps(partition=number))
        for source in list(self.event_partitions):
            self.apply(StopEvents(source=source))

    def hold(self, *, holding: bool) -> None:
        """Pause all event partitions while `holding` is true, in addition to those that the machine has paused."""
        if holding != self._holding:
            self._holding = holding
            for source in self.event_partitions:
                self._let_flow(source)

    def _let_flow(self, source: Source) -> None:
        if source in self._damaged.suspended:
            return
        if self._holding or self._awaits_grants or self.event_partitions[source]:
            self._events.pause(Partition.of(source))
        else:
            self._events.resume(Partition.of(source))

"""Reads the slice log, the control topic and the event partitions for a live machine."""

import logging
from collections.abc import Callable, Mapping
from functools import partial

from totalorder.errors import Error, EventsLost
from totalorder.kafka.block import EMPTY, Fetched, RecordBlock, poll_blocks
from totalorder.kafka.compacted import unread_yet
from totalorder.kafka.live import HoleReporter, RestingTransport, truncated_by
from totalorder.kafka.losses import CorruptRecords
from totalorder.kafka.scan import RangeCache, read_onward
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.damage import Damage
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import find_key
from totalorder.sequencer.wire.slices.records import KeyRecord
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.effects import PauseEvents, ReadEvents, ResumeEvents
from totalorder.subscriber.delivery.event_partition import GONE
from totalorder.subscriber.fetch.shared import FetchedEvents
from totalorder.subscriber.fetch.tails import LAST_RECORDS, is_from_standby
from totalorder.subscriber.live.ordering.checkpoints import CONTROL
from totalorder.subscriber.live.ordering.machine import LiveMachine
from totalorder.subscriber.live.schedule import LogSchedule
from totalorder.subscriber.options import Options

_LOG = logging.getLogger("totalorder.subscriber")
_RETRY_S = 1.0


class LiveFeed:
    """Carries out a live machine's reads on a transport of its own. A search has `outage_timeout_s`."""

    def __init__(self, transport: Transport, options: Options, machine: LiveMachine) -> None:
        self._transport = transport
        self._machine = machine
        self._clock = options.clock
        self._timeout_s = options.outage_timeout_s
        self._names = DomainTopics(domain=options.domain)
        self._control = Partition(self._names.control, 0)

        self._sources: dict[Partition, Source] = {}
        """The event and control partitions that have been read."""
        self._log: Partition | None = None
        self._is_log_paused = False
        """Whether the log is paused because too many slices are queued."""
        self._try_rest = transport.try_rest if isinstance(transport, RestingTransport) else lambda _: False
        self._unsliced: set[Source] = set()
        """The partitions whose fetched records may lie beyond the slices that have been read."""

        self.schedule = LogSchedule(self._clock())
        self.before_rest: Callable[[], None] = lambda: None
        """Called in `pump` when a rest begins that may be long."""

        self._reads_control = True
        self._open_at = 0.0
        self._invalid = 0
        self._last_slices = EMPTY
        self._warned = ""
        self._damage: set[Damage] = set()

        self._holes = transport if isinstance(transport, HoleReporter) else None
        machine.buffers.holes_below = None if self._holes is None else {}

        self.fetched = FetchedEvents(self._clock, machine.buffers.max_buffered)
        """The fetched events, for the stamped session."""
        self.restarts = 0
        """How often the machine was restarted."""
        self.is_from_start = False
        """Whether the log is being read from its oldest record."""

    def check(self) -> None:
        """Raise Error if the domain has no slice log."""
        if not self._transport.partitions(self._names.slices):
            raise Error(
                f"Live delivery is not available: there is no topic {self._names.slices}",
                remedy="Upgrade `totalorder sequence` for this domain, which creates the topic, or leave out "
                "live=True (--live)",
            )

    # --- opening the log ----------------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Whether the log is being read."""
        return self._log is not None

    def open(self, before: Mapping[Source, int], reach: int | None) -> None:
        """Start reading at the newest key record at which some partition is below its offset in `before`.

        Go back at most `reach` records for it. After a failure, calls do nothing for a second.
        """
        if self._clock() < self._open_at:
            return
        self._open_at = self._clock() + _RETRY_S
        if not (topic_id := self._transport.topic_id(self._names.slices)):
            self._warn(f"the topic {self._names.slices} does not exist")
            return
        log = Partition(self._names.slices, 0, topic_id)
        first = self._transport.beginning_offsets([log])[log]
        end = self._transport.end_offsets([log])[log]

        def accepts(key: KeyRecord) -> bool:
            return (reach is not None and key.at < end - reach) or self._is_before(key, before)

        try:
            key = find_key(RangeCache(partial(self._read_onward, log)), first, end, accepts) if before else None
        except EventsLost:
            return  # retention or a deletion came in between
        self._log = log
        self._is_log_paused = False
        self.is_from_start = key is None
        self._transport.read(log, first if key is None else key.at)
        self._open_at = 0.0
        self._invalid = 0
        self._warned = ""
        if not before and not first:
            self._machine.queue.begin_domain()

    def _is_before(self, key: KeyRecord, offsets: Mapping[Source, int]) -> bool:
        ends = zip(key.layout.sources, key.ends.tolist(), strict=True)
        return any(end < offsets.get(CONTROL if at.topic == self._names.control else at, 0) for at, end in ends)

    def read_range(self, partition: Partition, begin: int, stop: int) -> list[Record]:
        """Return a partition's records from offset `begin` up to `stop`. The log must not be open."""
        return [record for record in self._read_onward(partition, begin, stop) if record.offset < stop]

    def _read_onward(self, partition: Partition, begin: int, stop: int) -> list[Record]:
        deadline = self._clock() + self._timeout_s

        def polled(_: list[Record]) -> None:
            if self._transport.vanished():
                raise EventsLost(f"Topic was deleted: {partition.topic}")
            if self._clock() >= deadline and self._transport.position(partition) < stop:
                raise unread_yet(partition.topic, self._timeout_s, "outage_timeout_s")

        try:
            return read_onward(self._transport, partition, begin, stop, polled)
        except Error as error:
            if _is_denied(error):
                raise self._denied(error) from error
            raise

    def restart(self) -> None:
        """Stop reading and restart the machine."""
        if self._log is not None:
            self._transport.stop(self._log)
        self.schedule.end_rest(self._clock())
        self._log = None
        self.restarts += 1
        self._machine.restart()
        self._apply_reads()

    @property
    def is_job_down(self) -> bool:
        """Whether a standby has written the last sample that was read."""
        return is_from_standby(self._last_slices[-LAST_RECORDS:].values())

    def end_of_log(self) -> int:
        """Return the log's end offset."""
        assert self._log is not None
        return self._transport.end_offsets([self._log])[self._log]

    # --- reading ------------------------------------------------------------------------------------------------------

    def pump(self, timeout_s: float, *, is_searching: bool = False, may_rest: bool = False) -> int:
        """Pass new records to the machine, waiting up to `timeout_s` for some. Returns their number.

        With `is_searching`, the log is read however many slices are queued. With `may_rest`, it is read only now and
        then while the machine has no use for it. See LogSchedule.
        """
        deadline = self._clock() + timeout_s
        count, has_slices = self._fetch(timeout_s, is_searching=is_searching, may_rest=may_rest)
        more = count
        while more and self._machine.needs_slice and (left_s := deadline - self._clock()) > 0:
            if has_slices and not (may_rest and self._machine.is_following and self._has_unsliced()):
                break
            more, has_slices = self._fetch(left_s, is_searching=is_searching)  # Events arrive before their slice.
            count += more

        self._machine.advance()
        for partition in self._transport.vanished():
            if partition == self._log:
                self._lose(f"the topic {self._names.slices} was deleted")
            else:
                self._machine.note_deleted(partition.source, GONE)
        self._apply_reads()

        while self.fetched.awaited:
            source = self.fetched.awaited.pop()
            self.fetched.reach(source, self._transport.position(self._at(source)))
        self._pass_gaps()

        while (doubted := self._machine.builder.doubted) is not None:
            self._machine.set_compacted(doubted, is_compacted=self._may_have_holes(doubted))
        return count

    def _give_slices(self, slices: list[RecordBlock]) -> None:
        queue = self._machine.queue
        work = self._machine.queue.work
        for records in slices:
            queue.knows_own = self._machine.selection.is_applied
            self._machine.log_records(records)
            self._last_slices = records
            self._report_invalid()

        self._end_rest()  # if the transport has ended it
        self.schedule.note_slices(queue.work - work)

    def _fetch(self, timeout_s: float, *, is_searching: bool, may_rest: bool = False) -> tuple[int, bool]:
        """Poll once. Return the number of records, and whether any were of the log."""
        assert self._log is not None
        self._machine.regulate()
        self._apply_reads()
        now = self._clock()
        if may_rest and not self._is_log_paused and self.schedule.may_rest(now) and not self._needs_log():
            self._begin_rest(now)
            timeout_s = min(timeout_s, self.schedule.due_at - now)
        else:
            self._end_rest()

        if (is_full := self._machine.queue.is_full and not is_searching) != self._is_log_paused:
            self._is_log_paused = is_full
            (self._transport.pause if is_full else self._transport.resume)(self._log)

        fetched = self._poll(timeout_s)
        count = 0
        slices = list[RecordBlock]()
        self._note_holes()
        for at, records in fetched:
            count += records.count
            if (source := self._sources.get(at)) is not None:
                self._unsliced.add(source)
                self.fetched.add(source, records)
                self._machine.records(source, records)
                if source == CONTROL:
                    self._machine.selection.note_requests(records)
            elif at.topic == self._names.slices:
                slices.append(records)

        if len(fetched) > len(slices):
            self.schedule.note_own(self._clock())
        fetched.clear()  # see DomainFetcher.pump
        if slices:
            self._give_slices(slices)
        return count, bool(slices)

    def _needs_log(self) -> bool:
        """Return whether the machine is looking for its place, has work left, or has a record without a slice."""
        return not self._machine.is_following or not self._machine.needs_slice or self._has_unsliced()

    def _has_unsliced(self) -> bool:
        machine = self._machine
        while self._unsliced:
            buffer = machine.buffers.get(source := self._unsliced.pop())
            if buffer is not None and not machine.lookup.has_read(source, buffer.position - 1):
                self._unsliced.add(source)
                return True
        return False

    def _begin_rest(self, now: float) -> None:
        assert self._log is not None
        if not self.schedule.is_resting and self._try_rest(self._log):
            self.schedule.begin_rest(now)
            if not self.schedule.expects_record:
                self.before_rest()

    def _end_rest(self) -> None:
        if self.schedule.is_resting and self._log is not None:
            self._transport.resume(self._log)
            self.schedule.end_rest(self._clock())

    def _pass_gaps(self) -> None:
        """Report the positions of the awaited partitions, as no record shows a gap at the end of a range."""
        for source in list(self._machine.late.unfetched):
            self._apply_reads()
            if self._machine.buffers.get(source) is not None:
                self._machine.reach(source, self._transport.position(self._at(source)))
        self._machine.advance()
        while (waiting := self._machine.waiting_slice) is not None:
            self._apply_reads()
            for source, position in [
                (at, self._transport.position(self._at(at))) for at in self._machine.builder.awaited
            ]:
                self._machine.reach(source, position)
            self._machine.advance()
            if self._machine.waiting_slice == waiting:
                break

    def _poll(self, timeout_s: float) -> Fetched:
        try:
            return poll_blocks(self._transport, timeout_s)
        except EventsLost as lost:
            self._handle_loss(lost)
        except Error as error:
            if not _is_denied(error):
                raise
            if not self._reads_control:
                raise self._denied(error) from error
            _LOG.info("live delivery waits for the stamps at every request: %s is not readable", self._names.control)
            self._reads_control = False
            self._machine.without_control()
        return []

    def _handle_loss(self, lost: EventsLost) -> None:
        if used := list(filter(self.fetched.is_used, self._truncated(lost))):
            for source in used:  # Only a repair shows which offsets can be trusted again.
                self.fetched.truncations[source] = lost
                self._machine.note_deleted(source, GONE)
        elif isinstance(lost, CorruptRecords) and self._machine.buffers.get(lost.source) is not None:
            self._warn(lost.what)
            self._machine.note_deleted(lost.source, lost.offsets.stop)
        elif not lost.gone or any(source.topic == self._names.slices for source in lost.gone):
            self._lose(lost.what)
        else:
            if not all(self._machine.has_stamped(source, offset - 1) for source, offset in lost.gone.items()):
                self._warn(f"Kafka deleted records before they were fetched: {lost.what}")
            for source, offset in lost.gone.items():
                self._machine.note_deleted(CONTROL if source.topic == self._names.control else source, offset)

    def _truncated(self, lost: EventsLost) -> list[Source]:
        partitions = truncated_by(lost)
        return [source for source in self._machine.buffers if (source.topic, source.partition) in partitions]

    def _denied(self, error: Error) -> Error:
        return Error(
            f"Live delivery is not permitted: {error.what}",
            remedy=f"Grant this client Read on the topic {self._names.slices}, or leave out live=True (--live)",
        )

    def _at(self, source: Source) -> Partition:
        return self._control if source == CONTROL else Partition.of(source)

    def _apply_reads(self) -> None:
        for effect in self._machine.buffers.take_reads():
            partition = self._at(effect.source)
            if isinstance(effect, ReadEvents):
                self._sources[partition] = effect.source
                self._transport.read(partition, effect.offset)
                if effect.source != CONTROL:
                    self.fetched.begin(effect.source, effect.offset)
            elif isinstance(effect, PauseEvents | ResumeEvents):
                if self._machine.buffers.get(effect.source) is not None:
                    (self._transport.pause if isinstance(effect, PauseEvents) else self._transport.resume)(partition)
            else:
                self._transport.stop(partition)
                self.fetched.drop(effect.source)

    def _lose(self, why: str) -> None:
        self._warn(why)
        self.restart()
        self._open_at = self._clock() + _RETRY_S

    def _warn(self, why: str) -> None:
        if why != self._warned:
            self._warned = why
            _LOG.warning("live delivery has lost its place, and events wait for their stamps for now: %s", why)

    def _report_invalid(self) -> None:
        """Warn about the first invalid record, and again each time that their number has doubled."""
        log = self._machine.queue.log
        if log.last_invalid is not None and log.invalid > 2 * self._invalid:
            self._invalid = log.invalid
            offset, error = log.last_invalid
            _LOG.warning("ignored offset %d of %s, as the job does: %s", offset, self._names.slices, error.what)

    # --- missing records ----------------------------------------------------------------------------------------------

    def note_damage(self, damage: Damage) -> None:
        """Discard what was fetched from a repaired partition, and read it only after the damage."""
        if damage not in self._damage:
            self._damage.add(damage)
            self._machine.note_damage(damage.source, damage.end)
            self._apply_reads()

    def _note_holes(self) -> None:
        if self._holes is not None and (holes := self._holes.take_holes()):
            self._machine.buffers.note_holes(
                {self._sources[at]: end for at, end in holes.items() if at in self._sources}
            )

    def is_damaged(self, source: Source, offset: int) -> bool:
        """Return whether a repair has accepted the loss of this offset."""
        return any(each.source == source and each.begin <= offset < each.end for each in self._damage)

    def removed_below(self, source: Source) -> int:
        """Return the offset below which Kafka may have removed records from a partition by now."""
        partition = Partition.of(source)
        return GONE if self._may_have_holes(source) else self._transport.beginning_offsets([partition])[partition]

    def is_deleted(self, source: Source) -> bool:
        """Return whether a partition's topic was deleted. Another topic may have its name."""
        return self._transport.topic_id(source.topic) != source.topic_id

    def _may_have_holes(self, source: Source) -> bool:
        """Return whether a partition's topic is compacted or deleted, or ACLs hide its cleanup policy."""
        if self.is_deleted(source):
            return True
        policy = self._transport.cleanup(source.topic)
        return policy is None or "compact" in policy

    def close(self) -> None:
        """Close the transport."""
        self._transport.close()


def _is_denied(error: Error) -> bool:
    from totalorder.kafka.errors import is_denied  # importing the library must not import a client

    return is_denied(error)

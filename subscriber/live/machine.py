"""The live machine: orders a subscriber's events by the slice log, as far as that is certain without stamps."""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.control import BadRequest, Renew, Retire, Skip, claim_in, parse_request
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import Slice, SliceLog, slice_order_with_tau
from totalorder.sequencer.wire.slices.records import Layout
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.subscriber.fetch.topic_names import topic_of
from totalorder.subscriber.live.buffers import Buffers
from totalorder.subscriber.live.checkpoints import CONTROL, Checkpoint
from totalorder.subscriber.live.late import LateRanges
from totalorder.subscriber.live_position import Key

MOST_ORDERED = 20_000
"""A slice with more offsets than this in the partitions being read is delivered by its stamps, to bound the memory."""
_MOST_SLICES = 20_000


class OrderedEvent(NamedTuple):
    """A record in its final place, or a late one, with its pub/sub topic."""

    record: Record
    topic: str
    is_late: bool = False
    key: Key = ()
    """Its sort key, unless it is late."""


class _QueuedSlice(NamedTuple):
    piece: Slice
    ranges: dict[Source, tuple[int, int]]
    """The first offset and the end of each partition that advanced."""
    positions: int
    """The most positions that its records can take."""


def is_barrier(value: bytes | None, subscriber_id: str | None) -> bool:
    """Return whether a control record may change which events this subscriber receives after it."""
    if claim_in(value) is not None:
        return False
    with suppress(BadRequest):
        request = parse_request(value or b"")
        return isinstance(request, Retire | Skip) or (request.id == subscriber_id and not isinstance(request, Renew))
    return True  # the job may be of a later release that understands it


class LiveMachine:
    """Follows the slice log from the point that delivery by stamps has reached.

    The machine holds a queue of slices and works on the first. Once it has the slice's records from every partition of
    interest, it orders them and offers the events that the stamps have not delivered. It waits for the stamps at a
    backlog, at a barrier (`is_barrier`) and where Kafka has removed records. It offers nothing until a checkpoint has
    been found in the log, because only that shows which slices the stamps have already covered.

    Args:
        domain: The name of the domain.
        subscriber_id: The id whose requests are barriers, or None for a Reader.
        orders: False to offer no events, and only follow the stamps through the log.
        max_buffered: The approximate maximum number of buffered records per partition.
    """

    def __init__(self, *, domain: str, subscriber_id: str | None, orders: bool, max_buffered: int) -> None:
        self._control, self._id, self._orders = DomainTopics(domain=domain).control, subscriber_id, orders
        self.buffers = Buffers(max_buffered)
        self.late = LateRanges(self.buffers)
        self._selects: Callable[[str], bool] | None = None
        self._reads_control = True
        self._floors: dict[Source, int] = {}
        """For each partition, the offset below which the stamps have left nothing to deliver."""
        self._retired: set[KafkaTopic] = set()
        self._is_compacted: dict[KafkaTopic, bool] = {}
        self.doubted: Source | None = None
        """A partition whose range lacks offsets. The machine waits for `set_compacted`, to learn what that means."""
        self._g = 0
        """The greatest position that delivery by stamps has passed."""
        self.landmarks: Mapping[Source, int] = {}
        """The newest landmarks of a checkpoint, and on the next line that checkpoint's position."""
        self.landmarks_g = -1
        self.frontier_ms = 0
        """Every event with a slice time up to this has been taken, or delivered by its stamp."""
        self.offsets = 0
        """The number of offsets in all slices so far, which measures the domain's rate."""
        self._ordered: deque[OrderedEvent] = deque()
        self._overdue: deque[OrderedEvent] = deque()
        """Late events, which go before the first slice."""
        self._slices: deque[_QueuedSlice] = deque()
        self.restart()

    def restart(self) -> None:
        """Forget the log. The next records may come from anywhere in it, or from a new log."""
        self.log = SliceLog()
        self._layout: Layout | None = None
        self._first: dict[Source, int] = {}
        """For each partition, the offset at which the part of the log that was read begins."""
        self._ends: dict[Source, int] = {}
        """For each partition, the end of the last slice that was read."""
        self._passed: dict[Source, int] = {}
        """For each partition, the end of the last slice that has left the queue."""
        self._slices.clear()
        self._ordered.clear()
        self._overdue.clear()
        self.late.unfetched.clear()
        self._given_up: set[Source] = set()
        """The partitions that the first slice no longer waits for."""
        self._is_ordered = self._is_located = self._is_reading = self.is_held = False
        """Whether the first slice is ordered, a landmark was found, partitions are read, and stamps are awaited."""
        self._ahead = dict(self.landmarks)
        """The landmarks that the log has not reached yet."""
        self._g_bound, self.doubted = 0, None
        self._passed_ms: int | None = None
        self._unstamped: _QueuedSlice | None = None
        """The last slice with events that has left the queue, until a checkpoint covers it."""
        self._keyed: _QueuedSlice | None = None
        """The slice in which `key_of` last found an event."""
        self._taus: dict[Source, tuple[int, int]] = {}
        """For each partition, the offset after that slice's last event with a known τ, and that τ."""
        self.awaited: list[Source] = []
        """The partitions whose records the first slice is waiting for."""
        self.buffers.read_only(())

    # --- inputs from the subscription and its stamps ------------------------------------------------------------------

    def select(self, selects: Callable[[str], bool]) -> None:
        """Set the pub/sub topics from the newest checkpoint on. If they have changed, call `restart` first."""
        self._selects = selects
        self._advance()

    def without_control(self) -> None:
        """Stop reading the control topic. Every control record is then a barrier."""
        self._reads_control = self._is_reading = False
        self._advance()

    def checkpoint(self, checkpoint: Checkpoint) -> None:
        """Drop the slices that the stamps have covered."""
        self._g = max(self._g, checkpoint.g)
        for source, end in checkpoint.ends.items():
            self._floors[source] = max(self._floors.get(source, 0), end)
        self.late.forget(self._floors)
        if self._unstamped is not None and _is_covered(self._unstamped, checkpoint.ends):
            self._unstamped = None
        if not checkpoint.retired <= self._retired:
            self._retired |= checkpoint.retired
            self._is_reading = False
            self._ordered = deque(at for at in self._ordered if at.record.at.source.kafka_topic not in self._retired)
        if checkpoint.landmarks:
            self.landmarks, self.landmarks_g = checkpoint.landmarks, checkpoint.g
            self._ahead = {at: end for at, end in self.landmarks.items() if end > self._ends.get(at, 0)}
            stamped = [count for count, queued in enumerate(self._slices, 1) if self._is_stamped(queued)]
            if stamped:
                self._drop_stamped(stamped[-1])
        self._bound_g()
        self._advance()

    def begin_domain(self) -> None:
        """Note that nothing has been stamped yet, and that the log is being read from its very first record."""
        self._is_located, self.landmarks_g = True, 0

    def delivered(self, source: Source, offset: int, g: int) -> None:
        """Note that the stamps have delivered or confirmed this event."""
        self._g = max(self._g, g)
        if offset >= self._floors.get(source, 0):
            self._floors[source] = offset + 1
            if self._ordered or self.is_held or self._overdue:
                self._advance()

    def time_of(self, source: Source, offset: int) -> int | None:
        """Return the slice time of the event that the stamps deliver next, and drop all earlier slices.

        Returns None if the log has not been read that far, and 0 if the event precedes the part that was read.
        """
        if source not in self._ends:
            return None
        if offset < self._passed[source]:
            return 0
        while self._slices and offset >= self._slices[0].ranges.get(source, (0, 0))[1]:
            self._pop()
        if not self._slices:
            return None
        self.frontier_ms = max(self.frontier_ms, self._slices[0].piece.time_ms - 1)
        return self._slices[0].piece.time_ms

    def has_read(self, source: Source, offset: int) -> bool:
        """Return whether the log has been read as far as this offset."""
        return offset < self._ends.get(source, 0)

    def key_of(self, source: Source, offset: int, timestamp_ms: int) -> Key | None:
        """Return the sort key of the event that the stamps deliver next.

        Returns only the slice time in a backlog or if τ is unknown, and None if the slice is not in the queue.
        """
        if not self._passed.get(source, 0) <= offset < self._ends.get(source, 0):
            return None
        queued = self._keyed
        if queued is None or offset >= queued.ranges.get(source, (0, 0))[1]:
            queued = self._find_slice(source, offset)
        if queued is None or offset < (begin := queued.ranges[source][0]):
            return None
        piece = queued.piece
        if queued is not self._keyed:
            self._keyed, self._taus = queued, {}
        if piece.is_backlog:
            return (piece.time_ms,)
        begin, tau = self._taus.get(source, (begin, timestamp_ms))
        if (times := self._timestamps(source, begin, offset)) is None:
            return (piece.time_ms,)
        tau = max(tau, timestamp_ms, *times)
        self._taus[source] = offset + 1, tau
        return piece.time_ms, tau, piece.layout.ranks[source.topic_id], source.partition, offset

    def _find_slice(self, source: Source, offset: int) -> _QueuedSlice | None:
        """Return the first slice from `_keyed` on that ends after this offset."""
        slices, keyed_at = self._slices, 0 if self._keyed is None else self._keyed.piece.offset
        at = bisect_left(slices, keyed_at, key=lambda queued: queued.piece.offset)
        while at < len(slices) and offset >= slices[at].ranges.get(source, (0, 0))[1]:
            at += 1
        return slices[at] if at < len(slices) else None

    def _timestamps(self, source: Source, begin: int, end: int) -> list[int] | None:
        """Return the timestamps of all records in a range, or None unless it is certain that they are all buffered."""
        if begin == end:
            return []
        buffer = self.buffers.get(source)
        if buffer is None or buffer.start > begin or buffer.position < end:
            return None
        found = [record.timestamp_ms for record in buffer.between(begin, end)]
        return found if len(found) == end - begin or not self._is_compacted.get(source.kafka_topic, True) else None

    # --- inputs from Kafka --------------------------------------------------------------------------------------------

    def log_records(self, records: Sequence[Record]) -> None:
        """Process the next records of the slice log."""
        for record in records:
            piece = self.log.add(record.offset, record.value)
            if self.log.layout is not self._layout:
                self._change_layout()
            if piece is not None:
                self._admit(piece)
        self._advance()

    def records(self, source: Source, records: Sequence[Record]) -> None:
        """Process the next records of an event partition or of `CONTROL`."""
        needed = self._slices[0].ranges[source][1] if source in self.awaited and self._may_order() else 0
        self.buffers.add(source, records, needed)
        if source in self.awaited or source in self.late.unfetched:
            self._advance()

    def reach(self, source: Source, position: int) -> None:
        """Process the position of an awaited partition, which passes transaction markers and aborted records."""
        self.buffers.reach(source, position)
        self._advance()

    def gone(self, source: Source, offset: int) -> None:
        """See Buffers.gone."""
        self.buffers.gone(source, offset)
        self._advance()

    def set_compacted(self, source: Source, *, is_compacted: bool) -> None:
        """Note whether a partition's topic is compacted."""
        self._is_compacted[source.kafka_topic] = is_compacted
        self._advance()

    def give_up(self) -> None:
        """Order the first slice without the awaited partitions. Later slices omit them too, until they catch up."""
        self._given_up.update(self.awaited)
        self._advance()

    # --- outputs ------------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """Return the number of events that can be taken now."""
        return len(self._ordered) + len(self._overdue)

    @property
    def offered_slice(self) -> int | None:
        """The log offset of the slice whose event `take` returns next, unless that is a late event or there is none."""
        return self._slices[0].piece.offset if self._ordered and not self._overdue else None

    def take(self) -> OrderedEvent:
        """Remove and return the next event."""
        event = (self._overdue or self._ordered).popleft()
        self._drop_delivered(self._ordered)  # The stamps pass an event that Kafka removed before the job read it.
        if event.is_late or not self._ordered:
            self._advance()
        return event

    @property
    def next_time_ms(self) -> int:
        """The slice time of the event that `take` returns next."""
        return self._slices[0].piece.time_ms

    @property
    def g_bound(self) -> int:
        """An upper bound on the positions of the events that can be taken, not counting lease expiries."""
        return self._g_bound + (self._slices[0].positions if self._slices else 0)

    @property
    def progress(self) -> tuple[int | None, tuple[str, int, int] | None, int]:
        """The arguments of `Places.progress`, except that the bound on g does not count lease expiries."""
        queued = self._unstamped
        if not self.is_following or (queued is not None and queued.piece.is_backlog):
            return None, None, 0
        if queued is None:
            return self._passed_ms, None, self._g_bound
        source, (begin, _) = next(each for each in queued.ranges.items() if each[0] != CONTROL)
        return self._passed_ms, (source.topic_id, source.partition, begin), self._g_bound

    @property
    def is_following(self) -> bool:
        """Whether the machine knows the stamps' place in the log, so that it can get ahead of them."""
        return self._is_located and not self._ahead and self._selects is not None

    @property
    def is_behind(self) -> bool:
        """Whether the stamps have covered slices that have not been read yet."""
        return bool(self._ahead)

    @property
    def is_full(self) -> bool:
        """Whether to stop reading the log until the stamps or the application have caught up."""
        return len(self._slices) >= _MOST_SLICES and not self._ahead

    @property
    def waiting_slice(self) -> int | None:
        """The log offset of the slice whose records are awaited, if there is one."""
        return self._slices[0].piece.offset if self.awaited else None

    @property
    def held_back(self) -> int:
        """The number of buffered events that `give_up` could release. A request is never passed unread."""
        if not self.awaited or CONTROL in self.awaited or not self._may_order():
            return 0
        return self.buffers.count(without={CONTROL, *self.awaited})

    def has_stamped(self, source: Source, offset: int) -> bool:
        """Return whether delivery by stamps has passed this offset, or will never reach it."""
        return offset < self._floors.get(source, 0) or (bool(self._retired) and source.kafka_topic in self._retired)

    # --- the queue of slices ------------------------------------------------------------------------------------------

    def _named(self, source: Source) -> Source:
        return CONTROL if source.topic == self._control else source

    def _change_layout(self) -> None:
        self._layout = layout = self.log.layout
        assert layout is not None
        for source, end in zip(map(self._named, layout.sources), self.log.ends.tolist(), strict=True):
            if source not in self._ends:
                self._first[source] = self._passed[source] = self._ends[source] = end
        self._ahead = {at: end for at, end in self._ahead.items() if end > self._ends.get(at, 0)}
        self._is_reading = False

    def _admit(self, piece: Slice) -> None:
        ranges = {self._named(source): (begin, end) for source, begin, end in piece.ranges}
        queued = _QueuedSlice(piece, ranges, sum((end - begin) * _weight(at) for at, (begin, end) in ranges.items()))
        if not queued.ranges and self._slices and not self._slices[-1].ranges:
            self._slices.pop()
        self._slices.append(queued)
        for source, (begin, end) in queued.ranges.items():
            self._ends[source] = end
            self.offsets += end - begin
            if self._ahead.get(source, end + 1) <= end:
                del self._ahead[source]
        if self._is_stamped(queued):
            self._drop_stamped(len(self._slices))
            self._bound_g()

    def _is_stamped(self, queued: _QueuedSlice) -> bool:
        return any(begin < self.landmarks.get(source, 0) for source, (begin, _) in queued.ranges.items())

    def _drop_stamped(self, count: int) -> None:
        """Drop the first `count` slices, of which the last holds a stamped record. A backlog may be stamped in part."""
        self._is_located = True
        for _ in range(count - self._slices[count - 1].piece.is_backlog):
            self._pop()
        self._unstamped = None

    def _pop(self) -> None:
        queued = self._slices.popleft()
        self._passed_ms = queued.piece.time_ms
        if len(queued.ranges) > (CONTROL in queued.ranges):
            self._unstamped = queued
        for source, (_, end) in queued.ranges.items():
            self._passed[source] = end
            if source not in self.late.unfetched:
                self.buffers.trim(source, end)
        self._given_up.clear()
        self._g_bound += queued.positions
        self.frontier_ms = max(self.frontier_ms, queued.piece.time_ms)
        self._ordered.clear()
        self._is_ordered, self.awaited = False, []

    def _bound_g(self) -> None:
        """Bound the position at the end of the slices that were passed: each unstamped offset takes at most one."""
        self._g_bound = self._g
        for source, end in self._passed.items():
            unstamped = end - max(self._first[source], self._floors.get(source, 0))
            if unstamped > 0 and source.kafka_topic not in self._retired:
                self._g_bound += unstamped * _weight(source)

    # --- ordering -----------------------------------------------------------------------------------------------------

    def _advance(self) -> None:
        self.awaited, self.is_held, self.doubted = [], False, None
        if self._overdue or self.late.unfetched:
            self._take_late()
        if not self.is_following:
            if self._is_ordered:
                self._drop_delivered(self._ordered)
            return
        if not self._is_reading:
            self._is_reading = True
            self.buffers.read_only((at, end) for at, end in self._passed.items() if self._is_read(at))
        while self._slices and self._is_done(self._slices[0]):
            self._pop()
        if self._slices:
            self.frontier_ms = max(self.frontier_ms, self._slices[0].piece.time_ms - 1)

    def _take_late(self) -> None:
        self._drop_delivered(self._overdue)
        if not self._overdue:
            topics = ((record, self._topic(record)) for record in self.late.take(self._floors))
            self._overdue.extend(OrderedEvent(record, topic, True) for record, topic in topics if topic is not None)
            self._drop_delivered(self._overdue)

    def _is_read(self, source: Source) -> bool:
        return self._reads_control if source == CONTROL else self._concerns(source)

    def _concerns(self, source: Source) -> bool:
        """Return whether a partition can hold a barrier or an event of the selected topics."""
        if source == CONTROL:
            return True
        assert self._selects is not None
        assert self._layout is not None
        is_selected = self._layout.topic_by != "topic" or self._selects(source.topic)
        return is_selected and source.kafka_topic not in self._retired

    def _may_order(self) -> bool:
        """Return whether the first slice is one that the machine orders, unless it holds a barrier."""
        queued = self._slices[0]
        if not self._orders or queued.piece.is_backlog:
            return False
        return sum(end - begin for at, (begin, end) in queued.ranges.items() if self._concerns(at)) <= MOST_ORDERED

    def _is_done(self, queued: _QueuedSlice) -> bool:
        """Work on the first slice. Return whether it has nothing left for the application."""
        if not self._is_ordered:
            wanted = {
                source: offsets
                for source, offsets in queued.ranges.items()
                if offsets[1] > self._floors.get(source, 0) and self._concerns(source)
            }
            if not wanted:
                return True
            may_order = self._may_order()
            absent = (*self._given_up, *self.late.unfetched) if may_order else ()
            omitted = {source: wanted.pop(source) for source in absent if source in wanted}
            records = self._collect(wanted, is_whole=may_order)
            if records is None:
                return False
            floor = self._floors.get(CONTROL, 0)
            if any(at.offset >= floor and is_barrier(at.value, self._id) for at in records.pop(CONTROL, ())):
                self.is_held = True
                return False
            if self._may_lack_records(wanted, records, is_whole=may_order):
                self.is_held = True
                return False
            events = self._events(queued.piece, records)
            if not may_order:
                self.is_held = bool(events)
                return not events
            self._ordered, self._is_ordered = deque(events), True
            for source, (begin, end) in omitted.items():
                self.late.add(source, begin, end)
        self._drop_delivered(self._ordered)
        return not self._ordered

    def _collect(
        self, wanted: Mapping[Source, tuple[int, int]], *, is_whole: bool
    ) -> dict[Source, list[Record]] | None:
        """Return the records in these ranges, or None if some are missing.

        Ordering needs the whole ranges. Without `is_whole`, the only question is whether anything follows what the
        stamps have delivered, so that a slice that ends in aborted records does not wait for a stamp that never comes.
        """
        found: dict[Source, list[Record]] = {}
        for source, (first, end) in wanted.items():
            begin = first if is_whole else max(first, self._floors.get(source, 0))
            self.buffers.trim(source, begin)
            buffer = self.buffers.get(source)
            if buffer is None or buffer.start > begin or (not is_whole and self._is_next_wanted(source, end)):
                self.awaited, self.is_held = [], True
                return None
            if buffer.position >= end:
                found[source] = buffer.between(begin, end)
            elif is_whole or not buffer.is_paused:
                self.buffers.resume(source)
                self.awaited.append(source)
            else:
                self.is_held = True
        return found if len(found) == len(wanted) else None

    def _may_lack_records(
        self, wanted: Mapping[Source, tuple[int, int]], records: Mapping[Source, list[Record]], *, is_whole: bool
    ) -> bool:
        """Return whether compaction may have removed a record that the job has read. Other gaps are transactions'."""
        for source, found in records.items():
            first, end = wanted[source]
            if len(found) < end - (first if is_whole else max(first, self._floors.get(source, 0))):
                self.doubted = None if source.kafka_topic in self._is_compacted else source
                if self._is_compacted.get(source.kafka_topic, True):
                    return True
        return False

    def _is_next_wanted(self, source: Source, end: int) -> bool:
        """Return whether a partition's first buffered record is a selected event below offset `end`."""
        buffer = self.buffers.get(source)
        if source == CONTROL or buffer is None or not buffer.records:
            return False
        return buffer.records[0].offset < end and self._topic(buffer.records[0]) is not None

    def _topic(self, record: Record) -> str | None:
        """Return a record's pub/sub topic if it is selected."""
        assert self._selects is not None
        assert self._layout is not None
        topic = topic_of(record, self._layout.topic_by)
        return topic if topic is not None and self._selects(topic) else None

    def _events(self, piece: Slice, records: Mapping[Source, list[Record]]) -> list[OrderedEvent]:
        """Order the records. Those of other topics take part, because their timestamps count too."""
        time_ms, ranks = piece.time_ms, piece.layout.ranks
        return [
            OrderedEvent(record, topic, False, (time_ms, tau, ranks[record.topic_id], record.partition, record.offset))
            for tau, record in slice_order_with_tau(piece, records)
            if (topic := self._topic(record)) is not None
        ]

    def _drop_delivered(self, events: deque[OrderedEvent]) -> None:
        while events:
            record = events[0].record
            if not self.has_stamped(Source(record.topic, record.topic_id, record.partition), record.offset):
                return
            events.popleft()


def _is_covered(queued: _QueuedSlice, ends: Mapping[Source, int]) -> bool:
    """Return whether batches with these end offsets have stamped a whole slice."""
    if queued.piece.is_backlog:
        return all(end <= ends.get(source, 0) for source, (_, end) in queued.ranges.items())
    return any(begin < ends.get(source, 0) for source, (begin, _) in queued.ranges.items())


def _weight(source: Source) -> int:
    """Return the most positions that a record can lead to. A request can start a lease, whose expiry takes another."""
    return 2 if source == CONTROL else 1

"""The live machine: orders a subscriber's events by the slice log, as far as that is certain without stamps."""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from operator import attrgetter

import numpy as np

from totalorder.kafka.block import Ints, RecordBlock, RecordQueue
from totalorder.sequencer.wire.control import BadRequest, Renew, Retire, Skip, claim_in, parse_request
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.sequencer.wire.slices.records import Layout
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.delivery.event_partition import GONE
from totalorder.subscriber.live.ordering.buffers import Buffers
from totalorder.subscriber.live.ordering.checkpoints import CONTROL, Checkpoint
from totalorder.subscriber.live.ordering.keys import TIME, UNKNOWN, StampedKeys, unknown_keys
from totalorder.subscriber.live.ordering.late import LateRanges
from totalorder.subscriber.live.ordering.runs import Blocks, Row, Run, ordered_run, unordered_run
from totalorder.subscriber.live.ordering.slices import CONTROL_NUMBER, PartitionTable, QueuedSlice

MAX_ORDERED = 100_000
"""A slice with more offsets than this in the partitions being read is delivered by its stamps, to bound the memory."""
_MAX_SLICES = 20_000
_RUN = 4_096
"""A run takes no further slice once it has this many offsets."""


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
    interest, it orders them, in one run with all complete slices that follow, and offers the events that the stamps
    have not delivered. `records`, `reach` and `delivered` take effect at the next `advance`.

    It waits for the stamps at a backlog, at a barrier (`is_barrier`) and where Kafka has removed records. It offers
    nothing until a checkpoint has been found in the log, because only that shows which slices the stamps have covered.

    Args:
        domain: The name of the domain.
        subscriber_id: The id whose requests are barriers, or None for a Reader.
        orders: False to offer no events, and only follow the stamps through the log.
        max_buffered: The approximate maximum number of buffered records per partition.
        limits_bytes: False to buffer that many records, however large they are.
        reads: Whether a Kafka topic can have events of the selected topics. The others are treated as foreign.
    """

    def __init__(
        self,
        *,
        domain: str,
        subscriber_id: str | None,
        orders: bool,
        max_buffered: int,
        limits_bytes: bool = True,
        reads: Callable[[str], bool] = lambda _: True,
    ) -> None:
        self._reads_topic = reads
        self._control, self._id, self._orders = DomainTopics(domain=domain).control, subscriber_id, orders
        self.buffers = Buffers(max_buffered, limits_bytes=limits_bytes)
        self.late = LateRanges(self.buffers)
        self._selects: Callable[[str], bool] | None = None
        self._reads_control = True
        self._floors: dict[Source, int] = {}
        """For each partition, the offset below which the stamps have left nothing to deliver."""
        self._run_sources: Sequence[Source] = ()
        self._run_ends = np.zeros(0, np.int64)
        """The offsets from `delivered_run` that are not in `_floors` yet."""
        self._partitions = PartitionTable()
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
        self._reads_events = True
        self._is_stale = self._has_new_floors = False
        self._slices: deque[QueuedSlice] = deque()
        self.restart()

    def restart(self) -> None:
        """Forget the log. The next records may come from anywhere in it, or from a new log."""
        self.log = SliceLog()
        self._layout: Layout | None = None
        self._partitions.forget_log()
        self._slices.clear()
        self._ordered = self._overdue = Run()
        """The events of the first slices, and the late events, which go before them."""
        self._oversized: QueuedSlice | None = None
        """A slice whose records do not fit into the buffers. It is delivered by its stamps."""
        self._ordered_ms = -1
        """The time of the last slice that was ordered."""
        self._untrimmed: dict[Source, int] = {}
        """The ends of the slices that have left the queue, until the buffers are trimmed to them."""
        self._numbers = np.zeros(0, np.int64)
        """The numbers of the layout's partitions."""
        self._concerned: set[Source] = set()
        """The partitions that can hold a barrier or an event of the selected topics."""
        self.late.unfetched.clear()
        self._given_up: set[Source] = set()
        """The partitions that the first slice no longer waits for."""
        self._is_located = self._is_reading = self.is_held = False
        """Whether a landmark was found, partitions are read, and stamps are awaited."""
        self.is_behind = bool(self.landmarks)
        """Whether the stamps have covered slices that have not been read yet."""
        self._g_bound, self.doubted = 0, None
        self._passed_ms: int | None = None
        self._unstamped: QueuedSlice | None = None
        """The last slice with events that has left the queue, until a checkpoint covers it."""
        self._keys, self._keyed_at = StampedKeys(self._latest_timestamp), 0
        """For `keys_of`, with the log offset of the slice in which it last found an event."""
        self.awaited: dict[Source, None] = {}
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

    def read_events(self, *, is_wanted: bool) -> None:
        """Stop or continue reading event partitions. Without them, every slice with events waits for its stamps."""
        if is_wanted != self._reads_events:
            self._reads_events, self._is_reading = is_wanted, False
            self._advance()

    def checkpoint(self, checkpoint: Checkpoint) -> None:
        """Drop the slices that the stamps have covered."""
        self._raise_floors()
        self.delivered(checkpoint.ends, checkpoint.g)
        partitions, ends = self._partitions, self._partitions.column_of(checkpoint.ends)
        np.maximum(partitions.stamped, ends, out=partitions.stamped)
        self.late.forget(self._floors)
        if self._unstamped is not None and _is_covered(self._unstamped, ends):
            self._unstamped = None
        if not checkpoint.retired <= self._retired:
            self._retired |= checkpoint.retired
            self._is_reading = False
        if checkpoint.landmarks:
            self.landmarks, self.landmarks_g = checkpoint.landmarks, checkpoint.g
            partitions.landmarks[:] = partitions.column_of(self.landmarks)
            self._note_landmarks()
            if count := self._count_stamped():
                self._drop_stamped(count)
        self._bound_g()
        self._advance()

    def begin_domain(self) -> None:
        """Note that nothing has been stamped yet, and that the log is being read from its very first record."""
        self._is_located, self.landmarks_g = True, 0

    def delivered(self, ends: Mapping[Source, int], g: int) -> None:
        """Note that the stamps have delivered or confirmed the events below these offsets, through position `g`."""
        floors = self._floors
        for source, end in ends.items():
            if end > floors.get(source, 0):
                floors[source] = end
        self._g = max(self._g, g)
        self._is_stale = self._has_new_floors = True

    def delivered_run(self, events: EventColumns, g: int) -> None:
        """Do the same for some events. Consecutive runs share the work for each of their partitions."""
        if self._run_sources is not events.sources or len(self._run_ends) != len(events.sources):
            self._raise_floors()
            self._run_sources, self._run_ends = events.sources, np.zeros(len(events.sources), np.int64)
        np.maximum.at(self._run_ends, events.source, events.records.offsets + 1)
        self.delivered({}, g)

    def _raise_floors(self) -> None:
        if sources := self._run_sources:
            self._run_sources, numbers = (), self._run_ends.nonzero()[0].tolist()
            self.delivered({sources[number]: self._run_ends.item(number) for number in numbers}, 0)

    def time_of(self, source: Source, offset: int) -> int | None:
        """Return the slice time of the event that the stamps deliver next, and drop all earlier slices.

        Returns None if the log has not been read that far, and 0 if the event precedes the part that was read.
        """
        number = self._partitions.numbers.get(source, 0)
        if self._partitions.first.item(number) < 0:
            return None
        if offset < self._partitions.passed.item(number):
            return 0
        while self._slices and offset >= self._slices[0].end_of(number):
            self._pop()
        self._trim()
        if not self._slices:
            return None
        self.frontier_ms = max(self.frontier_ms, self._slices[0].time_ms - 1)
        return self._slices[0].time_ms

    def has_read(self, source: Source, offset: int) -> bool:
        """Return whether the log has been read as far as this offset."""
        return offset < int(self._partitions.ends.item(self._partitions.numbers.get(source, 0)))

    def count_read(self, events: EventColumns) -> int:
        """Return the number of leading events as far as which the log has been read."""
        is_read = events.records.offsets < self._partitions.ends[events.look_up(self._partitions.numbers)]
        return len(events) if is_read.all() else int(is_read.argmin())

    def keys_of(self, events: EventColumns) -> Ints:
        """Return the sort keys of the events that the stamps deliver next. See StampedKeys."""
        partitions, offsets = self._partitions, events.records.offsets
        numbers = events.look_up(partitions.numbers)
        is_queued = (partitions.passed[numbers] <= offsets) & (offsets < partitions.ends[numbers])
        if not len(queued := is_queued.nonzero()[0]):
            return unknown_keys(len(events))
        number, offset = numbers.item(queued[-1]), offsets.item(queued[-1])
        slices = []
        for each in islice(self._slices, bisect_left(self._slices, self._keyed_at, key=attrgetter("offset")), None):
            slices.append(each)
            if offset < each.end_of(number):
                self._keyed_at = each.offset
                return self._keys.of(events, numbers, slices)
        return unknown_keys(len(events))

    def _latest_timestamp(self, source: Source, begin: int, end: int) -> int | None:
        """Return the highest timestamp in a range, or None unless it is certain that all its records are buffered."""
        buffer = self.buffers.get(source)
        if buffer is None or buffer.start > begin or buffer.position < end:
            return None
        found = [time_ms for block in buffer.records.between(begin, end) for time_ms in block.timestamps.tolist()]
        is_whole = len(found) == end - begin or not self._is_compacted.get(source.kafka_topic, True)
        return max(found, default=UNKNOWN) if is_whole else None

    # --- inputs from Kafka --------------------------------------------------------------------------------------------

    def log_records(self, records: RecordBlock) -> None:
        """Process the next records of the slice log."""
        has_stamped = False
        for pieces in self.log.add_all(zip(records.offsets.tolist(), records.values(), strict=True)):
            if self.log.layout is not self._layout:
                self._change_layout()
            for piece in pieces:
                has_stamped |= self._admit(QueuedSlice(piece, self._numbers, self._partitions))
        if has_stamped:
            self._bound_g()
        self._advance()

    def records(self, source: Source, records: RecordBlock) -> None:
        """Process the next records of an event partition or of `CONTROL`."""
        is_awaited = source in self.awaited
        needed = self._slices[0].ends[source] if is_awaited and self._may_order(self._slices[0]) else 0
        self.buffers.add(source, records, needed)
        self._is_stale |= is_awaited or source in self.late.unfetched

    def reach(self, source: Source, position: int) -> None:
        """Process the position of an awaited partition, which passes transaction markers and aborted records."""
        self._is_stale |= self.buffers.reach(source, position) or source in self.late.unfetched

    def advance(self) -> None:
        """Order as much as the inputs so far allow."""
        if self._is_stale:
            self._advance()

    def regulate(self) -> None:
        """Apply the buffers' limit in bytes. Call it before each poll."""
        self.advance()
        first = self._slices[0] if self._slices else None
        is_unordered = first is not None and first.time_ms > self._ordered_ms
        if not self.buffers.regulate(
            {*self.awaited, *self.late.unfetched}, first.ends if first and is_unordered else ()
        ):
            self._oversized = first
            self._advance()

    def note_deleted(self, source: Source, offset: int) -> None:
        """See Buffers.note_deleted."""
        self.buffers.note_deleted(source, offset)
        self._advance()

    def note_damage(self, source: Source, end: int) -> None:
        """See Buffers.note_damage."""
        self.buffers.note_damage(source, end)
        self._is_reading = False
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
        if self._is_stale:
            self._advance()
        return self._ordered.left + self._overdue.left

    @property
    def is_next_late(self) -> bool:
        """Whether `take` returns a late event next, which has no key."""
        return self._overdue.left > 0

    def take(self) -> Row:
        """Remove and return the next event."""
        run = self._overdue if self._overdue.left else self._ordered
        row = run.take_row()
        if not run.left or run.time_ms() != row[3][0]:
            self._advance()
        return row

    def take_run(self, max_events: int, g_limit: int) -> tuple[EventColumns, Ints, Ints]:
        """Remove up to `max_events` events that are not late. Only the first slice's `g_bound` may exceed `g_limit`.

        Returns the events, their keys and the `g_bound` of each.
        """
        run, bound, times, bounds = self._ordered, self._g_bound, list[int](), list[int]()
        last_ms = run.time_ms((max_events := run.count_reaching(budget.BATCH_BYTES, max_events)) - 1)
        for queued in self._slices:
            bound += queued.positions
            if times and (queued.time_ms > last_ms or bound > g_limit):
                break
            times.append(queued.time_ms)
            bounds.append(bound)
        events, keys = run.take(min(max_events, run.count_through(times[-1])))
        self._advance()
        return events, keys, np.array(bounds)[np.array(times).searchsorted(keys[:, TIME])]

    @property
    def next_time_ms(self) -> int:
        """The slice time of the event that `take` returns next."""
        return self._slices[0].time_ms

    @property
    def g_bound(self) -> int:
        """An upper bound on the positions of the first slice's events, not counting lease expiries."""
        return self._g_bound + (self._slices[0].positions if self._slices else 0)

    @property
    def progress(self) -> tuple[int | None, tuple[str, int, int] | None, int]:
        """The arguments of `Places.progress`, except that the bound on g does not count lease expiries."""
        queued = self._unstamped
        if not self.is_following or (queued is not None and queued.is_backlog):
            return None, None, 0
        if queued is None:
            return self._passed_ms, None, self._g_bound
        number, begin, _ = queued.table[:, int(queued.numbers[0] == CONTROL_NUMBER)].tolist()
        source = self._partitions.sources[number]
        return self._passed_ms, (source.topic_id, source.partition, begin), self._g_bound

    @property
    def passed(self) -> dict[Source, int]:
        """While `is_following`, the offsets below which all events have been taken, except late ones."""
        partitions, own = self._partitions, self._partitions.is_own.nonzero()[0]
        return dict(
            zip(map(partitions.sources.__getitem__, own.tolist()), partitions.passed[own].tolist(), strict=True)
        )

    @property
    def is_following(self) -> bool:
        """Whether the machine knows the stamps' place in the log, so that it can get ahead of them."""
        return self._is_located and not self.is_behind and self._selects is not None

    @property
    def is_full(self) -> bool:
        """Whether to stop reading the log until the stamps or the application have caught up."""
        return len(self._slices) >= _MAX_SLICES and not self.is_behind

    @property
    def waiting_slice(self) -> int | None:
        """The log offset of the slice whose records are awaited, if there is one."""
        return self._slices[0].offset if self.awaited else None

    @property
    def held_back(self) -> int:
        """The number of buffered events that `give_up` could release. A request is never passed unread."""
        if not self.awaited or CONTROL in self.awaited or not self._may_order(self._slices[0]):
            return 0
        return self.buffers.count(without={CONTROL, *self.awaited})

    def has_stamped(self, source: Source, offset: int) -> bool:
        """Return whether delivery by stamps has passed this offset, or will never reach it."""
        return offset < self._floor(source)

    def _floor(self, source: Source) -> int:
        self._raise_floors()
        return GONE if self._retired and source.kafka_topic in self._retired else self._floors.get(source, 0)

    # --- the queue of slices ------------------------------------------------------------------------------------------

    def _change_layout(self) -> None:
        self._layout = layout = self.log.layout
        assert layout is not None
        partitions = self._partitions
        self._numbers = partitions.numbers_of([CONTROL if at.topic == self._control else at for at in layout.sources])
        new = self._numbers[is_new := partitions.first[self._numbers] < 0]
        partitions.first[new] = partitions.passed[new] = partitions.ends[new] = self.log.ends[is_new]
        self._note_landmarks()
        self._is_reading = False

    def _note_landmarks(self) -> None:
        self.is_behind = bool(np.count_nonzero(self._partitions.ends < self._partitions.landmarks))

    def _admit(self, queued: QueuedSlice) -> bool:
        """Queue the next slice, and return whether the stamps have covered it."""
        if not queued.size and self._slices and not self._slices[-1].size:
            self._slices.pop()
        self._slices.append(queued)
        self._partitions.ends[queued.numbers] = queued.table[2]
        self.offsets += queued.size
        if is_stamped := self.is_behind and queued.starts_below(self._partitions.landmarks):
            self._note_landmarks()
            self._drop_stamped(len(self._slices))
        return is_stamped

    def _count_stamped(self) -> int:
        """Return the number of slices up to the last one that has a record below the landmarks."""
        partitions, found = self._partitions, 0
        unreached = int((np.minimum(partitions.landmarks, partitions.ends) - partitions.passed).clip(0).sum())
        for count, queued in enumerate(self._slices, 1):
            if not unreached:
                break
            if below := queued.count_below(partitions.landmarks):
                found, unreached = count, unreached - below
        return found

    def _drop_stamped(self, count: int) -> None:
        """Drop the first `count` slices, of which the last holds a stamped record. A backlog may be stamped in part."""
        self._is_located = True
        for _ in range(count - self._slices[count - 1].is_backlog):
            self._pop()
        self._unstamped = None

    def _pop(self) -> None:
        queued = self._slices.popleft()
        self._passed_ms = queued.time_ms
        if queued.has_events and not queued.lies_below(self._partitions.stamped):
            self._unstamped = queued
        self._partitions.passed[queued.numbers] = queued.table[2]
        if queued.positions > queued.size or any(source != CONTROL for source in self.buffers):
            self._untrimmed.update(queued.ends)
        self._given_up.clear()
        self._g_bound += queued.positions
        self.frontier_ms = max(self.frontier_ms, queued.time_ms)
        if self._ordered.left and self._ordered.time_ms() <= queued.time_ms:
            self._ordered.take(self._ordered.count_through(queued.time_ms))
        self.awaited, self._is_stale = {}, True

    def _trim(self) -> None:
        for source, end in self._untrimmed.items():
            if source not in self.late.unfetched:
                self.buffers.trim(source, end)
        self._untrimmed.clear()

    def _bound_g(self) -> None:
        """Bound the position at the end of the slices that were passed: each unstamped offset takes at most one."""
        partitions = self._partitions
        unstamped = (partitions.passed - np.maximum(partitions.first, partitions.stamped)).clip(0)
        own = (unstamped if self._retired else unstamped * partitions.is_own).nonzero()[0]
        floors = [self._floor(partitions.sources[number]) for number in own.tolist()]
        unstamped[own] = (partitions.passed[own] - np.array(floors, np.int64)).clip(0, unstamped[own])
        # A request can start a lease, whose expiry takes another position.
        self._g_bound = self._g + int(unstamped.sum()) + unstamped.item(CONTROL_NUMBER)

    # --- ordering -----------------------------------------------------------------------------------------------------

    def _advance(self) -> None:
        self.awaited, self.is_held, self.doubted = {}, False, None
        if self._has_new_floors:
            self._raise_floors()
            self._ordered, self._overdue = self._ordered.above(self._floor), self._overdue.above(self._floor)
        if self.late.unfetched and not self._overdue.left:
            self._overdue = self._selected(dict(self.late.take(self._floors))).above(self._floor)
        if self.is_following and not self._is_reading:
            self._choose_partitions()
        while self._slices and self._is_done(self._slices[0]):
            self._pop()
        if not self._ordered.left:
            self._trim()
        if self._slices and self.is_following:
            self.frontier_ms = max(self.frontier_ms, self._slices[0].time_ms - 1)
        self._is_stale = self._has_new_floors = False

    def _choose_partitions(self) -> None:
        partitions = self._partitions
        logged = map(partitions.sources.__getitem__, (partitions.first >= 0).nonzero()[0].tolist())
        if (concerned := set(filter(self._concerns, logged))) != self._concerned:
            self._concerned, partitions.is_own[:] = concerned, partitions.column_of(dict.fromkeys(concerned, 1))
            for queued in self._slices:
                queued.forget_own()
        self._is_reading = True
        self.buffers.read_only((at, end) for at, end in self.passed.items() if self._is_read(at))

    def _is_read(self, source: Source) -> bool:
        return self._reads_control if source == CONTROL else self._reads_events

    def _concerns(self, source: Source) -> bool:
        if source == CONTROL:
            return True
        assert self._selects is not None
        assert self._layout is not None
        is_selected = self._layout.topic_by != "topic" or self._selects(source.topic)
        return is_selected and self._reads_topic(source.topic) and source.kafka_topic not in self._retired

    def _may_order(self, queued: QueuedSlice) -> bool:
        """Return whether a slice is one that the machine orders, unless it holds a barrier."""
        if not self._orders or queued.is_backlog or queued is self._oversized:
            return False
        return queued.size <= MAX_ORDERED or sum(queued.ends[at] - begin for at, begin in queued.begins) <= MAX_ORDERED

    def _is_done(self, queued: QueuedSlice) -> bool:
        """Work on the first slice. Return whether it has nothing left for the application."""
        if queued.time_ms > self._ordered_ms:
            if not self.is_following:
                return False
            if all(end <= self._floors.get(at, 0) for at, end in queued.ends.items()):
                return True
            self._trim()
            slices = self._complete_slices()
            if not ((len(slices) > 1 and self._order(slices)) or self._order([queued])):
                return False
        return not self._ordered.left or self._ordered.time_ms() > queued.time_ms

    def _complete_slices(self) -> list[QueuedSlice]:
        """Return the first slices whose records have all arrived and that need no special handling."""
        found, size, layout = list[QueuedSlice](), 0, self._slices[0].layout
        if len(self._slices) == 1 or self._given_up or self.late.unfetched:
            return found
        max_events = min(_RUN, budget.BATCH_BYTES // self.buffers.record_bytes)
        for queued in self._slices:
            if (
                size >= max_events
                or queued.layout is not layout
                or CONTROL in queued.ends
                or not self._may_order(queued)
            ):
                break
            for source, end in queued.ends.items():
                if (buffer := self.buffers.get(source)) is None or buffer.position < end:
                    return found
            found.append(queued)
            size += queued.size
        return found

    def _order(self, slices: list[QueuedSlice]) -> bool:
        """Make the first slices the offered run. Return False if they must wait for records or for their stamps."""
        assert self._selects is not None
        self.awaited, self.is_held, self.doubted = {}, False, None
        begins, ends, floors = dict[Source, int](), dict[Source, int](), self._floors
        for earlier, later in zip(reversed(slices), slices, strict=True):
            begins.update(earlier.begins)
            ends.update(later.ends)
        wanted = {at: (begins[at], end) for at, end in ends.items() if end > floors.get(at, 0)}
        may_order = self._may_order(slices[0])
        absent = (*self._given_up, *self.late.unfetched) if may_order else ()
        omitted = {source: wanted.pop(source) for source in absent if source in wanted}
        if (records := self._collect(wanted, is_whole=may_order)) is None:
            return False
        requests = [block[block.count_below(floors.get(CONTROL, 0)) :] for block in records.pop(CONTROL, ())]
        self.is_held = (
            any(is_barrier(value, self._id) for block in requests for value in block.values())
            or self._may_lack_records(wanted, records, is_whole=may_order)
            or (not may_order and self._selected(records).left > 0)
        )
        if self.is_held:
            return False
        if may_order:
            self._ordered = ordered_run(slices, self._partitions.numbers, records, self._selects)
            if any(begins[source] < floors.get(source, 0) for source in records):
                self._ordered = self._ordered.above(self._floor)
        self._ordered_ms = slices[-1].time_ms
        for source, (begin, end) in omitted.items():
            self.late.add(source, begin, end)
        return True

    def _collect(
        self, wanted: Mapping[Source, tuple[int, int]], *, is_whole: bool
    ) -> dict[Source, list[RecordBlock]] | None:
        """Return the records in these ranges, or None if some are missing.

        Ordering needs the whole ranges. Without `is_whole`, the only question is whether anything follows what the
        stamps have delivered, so that a slice that ends in aborted records does not wait for a stamp that never comes.
        """
        found: dict[Source, tuple[RecordQueue, int, int]] = {}
        for source, (first, end) in wanted.items():
            begin = first if is_whole else max(first, self._floors.get(source, 0))
            if (buffer := self.buffers.get(source)) is not None and buffer.start < begin:
                self.buffers.trim(source, begin)
                buffer = self.buffers.get(source)
            if buffer is None or buffer.start > begin or (not is_whole and self._is_next_wanted(source, end)):
                self.awaited, self.is_held = {}, True
                return None
            if buffer.position >= end:
                found[source] = buffer.records, begin, end
            elif is_whole or not buffer.is_paused or not buffer.records.count:
                self.buffers.resume(source)
                self.awaited[source] = None
            else:
                self.is_held = True
        if len(found) < len(wanted):
            return None
        return {source: records.between(begin, end) for source, (records, begin, end) in found.items()}

    def _may_lack_records(self, wanted: Mapping[Source, tuple[int, int]], records: Blocks, *, is_whole: bool) -> bool:
        """Return whether compaction may have removed a record that the job has read. Other gaps are transactions'."""
        for source, found in records.items():
            first, end = wanted[source]
            if sum(map(len, found)) < end - (first if is_whole else max(first, self._floors.get(source, 0))):
                self.doubted = None if source.kafka_topic in self._is_compacted else source
                if self._is_compacted.get(source.kafka_topic, True):
                    return True
        return False

    def _is_next_wanted(self, source: Source, end: int) -> bool:
        """Return whether a partition's first buffered record is a selected event below offset `end`."""
        buffer = self.buffers.get(source)
        if source == CONTROL or buffer is None or not buffer.records.count:
            return False
        first = buffer.records.blocks[0][:1]
        return first.first_offset < end and self._selected({source: [first]}).left > 0

    def _selected(self, records: Blocks) -> Run:
        assert self._selects is not None
        assert self._layout is not None
        return unordered_run(records, self._layout.topic_by, self._selects)


def _is_covered(queued: QueuedSlice, ends: Ints) -> bool:
    """Return whether batches with these end offsets have stamped a whole slice."""
    return queued.lies_below(ends) if queued.is_backlog else queued.starts_below(ends)

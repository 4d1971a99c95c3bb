"""The live machine: orders a subscriber's events by the slice log, as far as that is certain without stamps."""

from collections.abc import Callable, Mapping

import numpy as np

from totalorder.kafka.block import Ints, RecordBlock
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.live.ordering.buffers import Buffers
from totalorder.subscriber.live.ordering.checkpoints import CONTROL, Checkpoint
from totalorder.subscriber.live.ordering.floors import Floors
from totalorder.subscriber.live.ordering.keys import TIME
from totalorder.subscriber.live.ordering.lookup import SliceLookup
from totalorder.subscriber.live.ordering.queue import SliceQueue
from totalorder.subscriber.live.ordering.run_builder import RunBuilder
from totalorder.subscriber.live.ordering.runs import Row, Run
from totalorder.subscriber.live.ordering.selection import Selection
from totalorder.subscriber.live.ordering.slices import QueuedSlice
from totalorder.subscriber.live.ordering.takeovers import TakeoverWatch


class LiveMachine:
    """Follows the slice log from the point that delivery by stamps has reached.

    The machine holds a queue of slices and works on the first. Once it has the slice's records from every partition of
    interest, it orders them, in one run with all complete slices that follow, and offers the events that the stamps
    have not delivered. A slice that exceeds the buffers takes several runs. `records`, `reach` and `delivered` take
    effect at the next `advance`. Its parts are public for queries.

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
        self._floors = Floors()
        self.queue = SliceQueue(domain, self._floors, self._pass)
        self.buffers = Buffers(max_buffered, limits_bytes=limits_bytes)
        self.selection = Selection(self.queue, subscriber_id, reads)
        self.builder = RunBuilder(self.queue, self.buffers, self._floors, self.selection, orders=orders)
        self.late = self.builder.late
        self.frontier_ms = 0
        """Every event with a slice time up to this has been taken, or delivered by its stamp."""
        self._is_stale = self._has_new_floors = False
        self.restart()

    def restart(self) -> None:
        """Forget the log. The next records may come from anywhere in it, or from a new log."""
        self.queue.restart()
        self.builder.restart()
        self.lookup = SliceLookup(self.queue, self.buffers)
        self._takeovers = TakeoverWatch()
        self._ordered = self._overdue = Run()
        """The events of the first slices, and the late events, which go before them."""
        self._untrimmed: dict[Source, int] = {}
        """The ends of the slices that have left the queue, until the buffers are trimmed to them."""
        self.selection.is_applied = False
        self.buffers.read_only(())

    # --- inputs from the subscription and its stamps ------------------------------------------------------------------

    def select(self, selects: Callable[[str], bool]) -> None:
        """Set the pub/sub topics from the newest checkpoint on. If they have changed, call `restart` first."""
        self.selection.selects = selects
        self._advance()

    def without_control(self) -> None:
        """Stop reading the control topic."""
        self.selection.reads_control = False
        self._choose_again()

    def read_events(self, *, is_wanted: bool) -> None:
        """Stop or continue reading event partitions."""
        if is_wanted != self.selection.reads_events:
            self.selection.reads_events = is_wanted
            self._choose_again()

    def checkpoint(self, checkpoint: Checkpoint) -> None:
        """Drop the slices that the stamps have covered."""
        self.delivered(checkpoint.ends, checkpoint.g)
        self.late.forget(self._floors.offsets)
        if not checkpoint.retired <= self._floors.retired:
            self._floors.retired |= checkpoint.retired
            self.selection.is_applied = False
        self.queue.checkpoint(checkpoint)
        self._advance()

    def delivered(self, ends: Mapping[Source, int], g: int) -> None:
        """Note that the stamps have delivered or confirmed the events below these offsets, through position `g`."""
        self._floors.raise_to(ends, g)
        self._is_stale = self._has_new_floors = True

    def delivered_run(self, events: EventColumns, g: int) -> None:
        """Do the same for some events."""
        self._floors.raise_past(events, g)
        self._is_stale = self._has_new_floors = True

    def time_of(self, source: Source, offset: int) -> int | None:
        """Return the slice time of the event that the stamps deliver next, and drop all earlier slices.

        Returns None if the log has not been read that far, and 0 if the event precedes the part that was read.
        """
        partitions = self.queue.partitions
        slices = self.queue.slices
        number = partitions.numbers.get(source, 0)
        if partitions.first.item(number) < 0:
            return None
        if offset < partitions.passed.item(number):
            return 0
        while slices and offset >= slices[0].end_of(number):
            self.queue.pop()
        self._trim()
        if not slices:
            return None
        self.frontier_ms = max(self.frontier_ms, slices[0].time_ms - 1)
        return slices[0].time_ms

    # --- inputs from Kafka --------------------------------------------------------------------------------------------

    def log_records(self, records: RecordBlock) -> None:
        """Process the next records of the slice log."""
        layout = self.queue.log.layout
        values = records.values()
        if self._takeovers.has_takeover(values, 0 if layout is None else layout.heartbeat_ms):
            self._refetch_unsampled()

        self.queue.add(records.offsets.tolist(), values)
        self.selection.is_applied &= self.queue.log.layout is layout
        self._advance()

    def _refetch_unsampled(self) -> None:
        partitions = self.queue.partitions
        for source in self.buffers:
            if source != CONTROL:
                self.buffers.refetch(source, partitions.ends.item(partitions.numbers[source]))

    def records(self, source: Source, records: RecordBlock) -> None:
        """Process the next records of an event partition or of `CONTROL`."""
        builder = self.builder
        slices = self.queue.slices
        is_awaited = source in builder.awaited
        is_needed_whole = is_awaited and builder.large is None and builder.may_order(slices[0])
        self.buffers.add(source, records, slices[0].ends[source] if is_needed_whole else 0)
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
        if not self.buffers.may_be_full:
            return
        first = self.queue.slices[0] if self.queue.slices else None
        in_use = first.ends if first is not None and first.time_ms > self.builder.ordered_ms else ()
        if not self.buffers.regulate({*self.builder.awaited, *self.late.unfetched}, in_use):
            self.builder.use_parts()
            self._advance()

    def note_deleted(self, source: Source, offset: int) -> None:
        """See Buffers.note_deleted."""
        self.buffers.note_deleted(source, offset)
        self._advance()

    def note_damage(self, source: Source, end: int) -> None:
        """See Buffers.note_damage."""
        self.buffers.note_damage(source, end)
        self._choose_again()

    def set_compacted(self, source: Source, *, is_compacted: bool) -> None:
        """Note whether a partition's topic is compacted."""
        self.buffers.is_compacted[source.kafka_topic] = is_compacted
        self._advance()

    def give_up(self) -> None:
        """Order the first slice without the awaited partitions. Later slices omit them too, until they catch up."""
        self.late.given_up.update(self.builder.awaited)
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
        _, _, _, _, key = row = run.take_row()
        if not run.left or run.time_ms() != key[TIME]:
            self._advance()
        return row

    def next_run(self, max_events: int, g_limit: int) -> tuple[EventColumns, Ints, Ints]:
        """Return up to `max_events` events that are not late. Only the first slice's `g_bound` may exceed `g_limit`.

        Returns the events, their keys and the `g_bound` of each. They stay in the machine until `drop_run`.
        """
        run = self._ordered
        bound = self.queue.passed_g
        max_events = run.count_reaching(budget.BATCH_BYTES, max_events)
        last_ms = run.time_ms(max_events - 1)

        times = list[int]()
        bounds = list[int]()
        for queued in self.queue.slices:
            bound += queued.positions
            if times and (queued.time_ms > last_ms or bound > g_limit):
                break
            times.append(queued.time_ms)
            bounds.append(bound)

        events, keys = run.peek(min(max_events, run.count_through(times[-1])))
        if len(bounds) == 1:
            return events, keys, np.array(bounds).repeat(len(keys))
        return events, keys, np.array(bounds)[np.array(times).searchsorted(keys[:, TIME])]

    def drop_run(self, count: int) -> None:
        """Remove the first of those events."""
        self._ordered.drop(count)
        self._advance()

    @property
    def is_following(self) -> bool:
        """Whether the machine knows the stamps' place in the log, so that it can get ahead of them."""
        return self.queue.is_located and not self.queue.is_behind and self.selection.selects is not None

    @property
    def needs_slice(self) -> bool:
        """Whether no record but the next slice can let an event be taken."""
        return not self.queue.slices and not self.late.unfetched

    @property
    def waiting_slice(self) -> tuple[int, int] | None:
        """The log offset of the slice whose records are awaited, if there is one, and the number of its part."""
        if not self.builder.awaited:
            return None
        return self.queue.slices[0].offset, 0 if self.builder.large is None else self.builder.large.parts

    @property
    def held_back(self) -> int:
        """The number of buffered events that `give_up` could release. A request is never passed unread."""
        awaited = self.builder.awaited
        if not awaited or CONTROL in awaited or not self.builder.may_order(self.queue.slices[0]):
            return 0
        return self.buffers.count(without={CONTROL, *awaited})

    def has_stamped(self, source: Source, offset: int) -> bool:
        """Return whether delivery by stamps has passed this offset, or will never reach it."""
        return offset < self._floors.of(source)

    # --- progress -----------------------------------------------------------------------------------------------------

    def _choose_again(self) -> None:
        self.selection.is_applied = False
        self._advance()

    def _advance(self) -> None:
        floors = self._floors
        slices = self.queue.slices
        self.builder.stop_waiting()

        if self._has_new_floors:
            self._ordered, self._overdue = self._ordered.above(floors.of), self._overdue.above(floors.of)
        if self.late.unfetched and not self._overdue.left:
            self._overdue = self.selection.events_of(dict(self.late.take(floors.offsets))).above(floors.of)
        if not self.selection.is_applied and self.is_following:
            self.selection.apply(self.buffers, floors.retired)

        while slices and self._is_done(slices[0]):
            self.queue.pop()
        if not self._ordered.left:
            self._trim()
        if slices and self.is_following:
            self.frontier_ms = max(self.frontier_ms, slices[0].time_ms - 1)

        self._is_stale = self._has_new_floors = False

    def _is_done(self, queued: QueuedSlice) -> bool:
        """Work on the first slice. Return whether it has nothing left for the application."""
        if queued.time_ms > self.builder.ordered_ms:
            if self._ordered.left or not self.is_following:  # Those events are a part of this slice.
                return False
            if queued.are_own_below(self._floors.offsets):
                return True
            self._trim()
            if (run := self.builder.build()) is None:
                return False
            self._ordered = run
        return not self._ordered.left or self._ordered.time_ms() > queued.time_ms

    def _pass(self, queued: QueuedSlice) -> None:
        """Discard what is left of a slice that has left the queue."""
        if queued.positions > queued.size or self.buffers.has_event_partitions:
            self._untrimmed.update(queued.ends)
        self.late.given_up.clear()
        self.frontier_ms = max(self.frontier_ms, queued.time_ms)
        if self._ordered.left and self._ordered.time_ms() <= queued.time_ms:
            self._ordered.drop(self._ordered.count_through(queued.time_ms))
        self.builder.awaited = {}
        self.builder.large = None
        self._is_stale = True

    def _trim(self) -> None:
        for source, end in self._untrimmed.items():
            if source not in self.late.unfetched:
                self.buffers.trim(source, end)
        self._untrimmed.clear()

"""`RunBuilder`: orders the first slices of the queue, or finds out what they wait for."""

from collections.abc import Mapping

from totalorder.kafka.block import RecordBlock, RecordQueue
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.live.ordering.buffers import Buffers
from totalorder.subscriber.live.ordering.checkpoints import CONTROL
from totalorder.subscriber.live.ordering.floors import Floors
from totalorder.subscriber.live.ordering.large_slice import LargeSlice, Ranges
from totalorder.subscriber.live.ordering.late import LateRanges
from totalorder.subscriber.live.ordering.obstacles import Obstacle
from totalorder.subscriber.live.ordering.queue import SliceQueue
from totalorder.subscriber.live.ordering.runs import Blocks, Run, ordered_run
from totalorder.subscriber.live.ordering.selection import Selection
from totalorder.subscriber.live.ordering.slices import CONTROL_NUMBER, QueuedSlice

MAX_ORDERED = 100_000
"""A slice with more offsets than this in the partitions being read is ordered in parts, to bound the memory."""
_RUN = 4_096
"""A run takes no further slice once it has this many offsets."""


class RunBuilder:
    """Without `orders`, it only passes the slices that have nothing for the reader.

    Attributes:
        ordered_ms: The time of the last slice that was ordered.
        large: The progress within the first slice, if that is ordered in parts.
        awaited: The partitions whose records the first slice waits for.
        obstacle: Why the first slice waits for its stamps, if it does.
        doubted: A partition whose range lacks offsets, while it is not known whether its topic is compacted.
    """

    def __init__(
        self, queue: SliceQueue, buffers: Buffers, floors: Floors, selection: Selection, *, orders: bool
    ) -> None:
        self._queue = queue
        self._buffers = buffers
        self._floors = floors
        self._selection = selection
        self._orders = orders
        self.late = LateRanges(buffers)
        self.restart()

    def restart(self) -> None:
        """Forget the log."""
        self.ordered_ms = -1
        self.large: LargeSlice | None = None
        self.late.unfetched.clear()
        self.late.given_up.clear()
        self.stop_waiting()

    def stop_waiting(self) -> None:
        """Forget why the last attempt failed."""
        self.awaited: dict[Source, None] = {}
        self.obstacle: Obstacle | None = None
        self.doubted: Source | None = None

    def may_order(self, queued: QueuedSlice) -> bool:
        """Return whether a slice is one that the machine orders, unless it holds a barrier."""
        return self._orders and not queued.is_backlog

    def use_parts(self) -> None:
        """Order the first slice in parts from now on, if it is ordered at all."""
        if self.large is None and self.may_order(first := self._queue.slices[0]):
            self.large = LargeSlice(first)

    def build(self) -> Run | None:
        """Order the first slice with all complete ones that follow, or its next part. Return None if it must wait."""
        first = self._queue.slices[0]
        if _is_large(first):
            self.use_parts()
        if self.large is not None:
            return self._order_part(self.large)

        slices = self._complete_slices()
        run = self._order(slices) if len(slices) > 1 else None
        return run or self._order([first])

    def _complete_slices(self) -> list[QueuedSlice]:
        """Return the first slices whose records have all arrived and that need no special handling."""
        slices = self._queue.slices
        found = list[QueuedSlice]()
        size = 0
        if len(slices) == 1 or self.late.given_up or self.late.unfetched:
            return found

        layout = slices[0].layout
        max_events = min(_RUN, budget.BATCH_BYTES // self._buffers.record_bytes)
        for queued in slices:
            if size >= max_events or queued.layout is not layout or CONTROL in queued.ends:
                break
            if not self.may_order(queued) or _is_large(queued) or not self._buffers.have_reached(queued.ends):
                break
            found.append(queued)
            size += queued.size
        return found

    def _order(self, slices: list[QueuedSlice]) -> Run | None:
        self.stop_waiting()
        wanted = self._unstamped_ranges(slices)
        floors = self._floors.offsets
        if may_order := self.may_order(slices[0]):
            omitted = self._omit_late(wanted)
        else:
            wanted = {at: (max(begin, floors.get(at, 0)), end) for at, (begin, end) in wanted.items()}
            omitted = {}
        if (records := self._events_in(wanted, is_whole=may_order)) is None:
            return None

        self.ordered_ms = slices[-1].time_ms
        self._note_late(omitted)
        return self._run_of(slices, wanted, records, {}) if may_order else Run()

    def _order_part(self, large: LargeSlice) -> Run | None:
        self.stop_waiting()
        rest = large.rest_of(self._unstamped_ranges([large.queued]))
        omitted = self._omit_late(rest)
        part = large.next_part(rest, self._buffers)
        if (records := self._events_in(part.ranges, is_whole=True)) is None:
            return None

        run = self._run_of([large.queued], part.ranges, records, large.taus)
        self._note_late(omitted)
        large.complete(part._replace(ranges={**part.ranges, **omitted}))
        if not part.awaited:
            self.ordered_ms = large.queued.time_ms
            return run

        for source, (_, end) in part.ranges.items():
            self._buffers.trim(source, end)
        if run.left:
            return run
        for source in part.awaited:
            self._await(source)
        return None

    def _unstamped_ranges(self, slices: list[QueuedSlice]) -> dict[Source, tuple[int, int]]:
        """Return the whole range of each own partition, unless the stamps have passed all of it."""
        begins = dict[Source, int]()
        ends = dict[Source, int]()
        floors = self._floors.offsets
        for earlier, later in zip(reversed(slices), slices, strict=True):
            begins.update(earlier.begins)
            ends.update(later.ends)
        return {at: (begins[at], end) for at, end in ends.items() if end > floors.get(at, 0)}

    def _omit_late(self, wanted: dict[Source, tuple[int, int]]) -> dict[Source, tuple[int, int]]:
        """Remove and return the ranges of the partitions that no slice waits for."""
        return {at: wanted.pop(at) for at in (*self.late.given_up, *self.late.unfetched) if at in wanted}

    def _note_late(self, omitted: Ranges) -> None:
        for source, (begin, end) in omitted.items():
            self.late.add(source, begin, end, control_offset=self._queue.partitions.passed.item(CONTROL_NUMBER))

    def _events_in(self, wanted: Ranges, *, is_whole: bool) -> Blocks | None:
        """Return the records of the event partitions, or None if there is something to wait for. See `_collect`."""
        if (records := self._collect(wanted, is_whole=is_whole)) is None:
            return None
        if CONTROL in records and self._has_barrier(records.pop(CONTROL)):
            self.obstacle = Obstacle.REQUEST
        elif self._may_lack_records(wanted, records):
            self.obstacle = Obstacle.MISSING_RECORDS
        elif not is_whole and self._selection.events_of(records).left:
            self.obstacle = Obstacle.BACKLOG
        return records if self.obstacle is None else None

    def _run_of(self, slices: list[QueuedSlice], wanted: Ranges, records: Blocks, taus: Mapping[Source, int]) -> Run:
        assert self._selection.selects is not None
        run = ordered_run(slices, records, self._selection.selects, taus, self._queue.services)
        floors = self._floors.offsets
        return run.above(self._floors.of) if any(wanted[at][0] < floors.get(at, 0) for at in records) else run

    def _await(self, source: Source) -> None:
        self._buffers.resume(source)
        self.awaited[source] = None

    def _collect(self, wanted: Ranges, *, is_whole: bool) -> dict[Source, list[RecordBlock]] | None:
        """Return the records in these ranges, or None if some are missing.

        Ordering needs the whole ranges. Without `is_whole`, the only question is whether anything follows what the
        stamps have delivered, so that a slice that ends in aborted records does not wait for a stamp that never comes.
        """
        buffers = self._buffers
        found = dict[Source, tuple[RecordQueue, int, int]]()

        for source, (begin, end) in wanted.items():
            if (buffer := buffers.get(source)) is not None and buffer.start < begin:
                buffers.trim(source, begin)
                buffer = buffers.get(source)
            if buffer is None or buffer.start > begin or (not is_whole and self._is_next_wanted(source, end)):
                self.awaited = {}
                self.obstacle = Obstacle.MISSING_RECORDS if is_whole else Obstacle.BACKLOG
                return None
            if buffer.position >= end:
                found[source] = buffer.records, begin, end
            elif is_whole or not buffer.is_paused or not buffer.records.count:
                self._await(source)
            else:
                self.obstacle = Obstacle.BACKLOG

        if len(found) < len(wanted):
            return None
        return {source: records.between(begin, end) for source, (records, begin, end) in found.items()}

    def _has_barrier(self, requests: list[RecordBlock]) -> bool:
        answered = self._floors.offsets.get(CONTROL, 0)
        return any(
            offset >= answered and self._selection.is_barrier(value)
            for block in requests
            for offset, value in zip(block.offsets.tolist(), block.values(), strict=True)
        )

    def _may_lack_records(self, wanted: Ranges, records: Blocks) -> bool:
        """Return whether compaction may have removed a record that the job has read. Other gaps are transactions'."""
        buffers = self._buffers
        for source, found in records.items():
            begin, end = wanted[source]
            if sum(map(len, found)) < end - begin and buffers.may_have_holes(source, begin):
                self.doubted = None if source.kafka_topic in buffers.is_compacted else source
                return True
        return False

    def _is_next_wanted(self, source: Source, end: int) -> bool:
        """Return whether a partition's first buffered record is a selected event below offset `end`."""
        buffer = self._buffers.get(source)
        if source == CONTROL or buffer is None or not buffer.records.count:
            return False
        first = buffer.records.blocks[0][:1]
        return first.first_offset < end and self._selection.events_of({source: [first]}).left > 0


def _is_large(queued: QueuedSlice) -> bool:
    return queued.size > MAX_ORDERED and sum(queued.ends[at] - begin for at, begin in queued.begins) > MAX_ORDERED

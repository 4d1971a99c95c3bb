"""`RunBuilder`: orders the first slices of the queue, or finds out what they wait for."""

from collections.abc import Mapping

from totalorder.kafka.block import RecordBlock, RecordQueue
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.live.ordering.buffers import Buffers
from totalorder.subscriber.live.ordering.checkpoints import CONTROL
from totalorder.subscriber.live.ordering.floors import Floors
from totalorder.subscriber.live.ordering.late import LateRanges
from totalorder.subscriber.live.ordering.obstacles import Obstacle
from totalorder.subscriber.live.ordering.queue import SliceQueue
from totalorder.subscriber.live.ordering.runs import Blocks, Run, ordered_run
from totalorder.subscriber.live.ordering.selection import Selection
from totalorder.subscriber.live.ordering.slices import CONTROL_NUMBER, QueuedSlice

MAX_ORDERED = 100_000
"""A slice with more offsets than this in the partitions being read is delivered by its stamps, to bound the memory."""
_RUN = 4_096
"""A run takes no further slice once it has this many offsets."""
Ranges = Mapping[Source, tuple[int, int]]


class RunBuilder:
    """Without `orders`, it only passes the slices that have nothing for the reader.

    Attributes:
        ordered_ms: The time of the last slice that was ordered.
        oversized: A slice whose records do not fit into the buffers. It is delivered by its stamps.
        awaited: The partitions whose records the first slice waits for.
        obstacle: Why the first slice waits for its stamps, if it does.
        doubted: A partition whose range lacks offsets, while it is not known whether its topic is compacted.
    """

    def __init__(
        self, queue: SliceQueue, buffers: Buffers, floors: Floors, selection: Selection, *, orders: bool
    ) -> None:
        self._queue, self._buffers, self._floors, self._selection = queue, buffers, floors, selection
        self._orders = orders
        self.late = LateRanges(buffers)
        self.restart()

    def restart(self) -> None:
        """Forget the log."""
        self.ordered_ms = -1
        self.oversized: QueuedSlice | None = None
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
        if not self._orders or queued.is_backlog or queued is self.oversized:
            return False
        return queued.size <= MAX_ORDERED or sum(queued.ends[at] - begin for at, begin in queued.begins) <= MAX_ORDERED

    def build(self) -> Run | None:
        """Order the first slice with all complete ones that follow. Return None if it must wait."""
        slices = self._complete_slices()
        run = self._order(slices) if len(slices) > 1 else None
        return run or self._order([self._queue.slices[0]])

    def _complete_slices(self) -> list[QueuedSlice]:
        """Return the first slices whose records have all arrived and that need no special handling."""
        slices, found, size = self._queue.slices, list[QueuedSlice](), 0
        if len(slices) == 1 or self.late.given_up or self.late.unfetched:
            return found
        layout, max_events = slices[0].layout, min(_RUN, budget.BATCH_BYTES // self._buffers.record_bytes)
        for queued in slices:
            if size >= max_events or queued.layout is not layout or CONTROL in queued.ends:
                break
            if not self.may_order(queued) or not self._buffers.have_reached(queued.ends):
                break
            found.append(queued)
            size += queued.size
        return found

    def _order(self, slices: list[QueuedSlice]) -> Run | None:
        assert self._selection.selects is not None
        self.stop_waiting()
        begins, ends, floors = dict[Source, int](), dict[Source, int](), self._floors.offsets
        for earlier, later in zip(reversed(slices), slices, strict=True):
            begins.update(earlier.begins)
            ends.update(later.ends)
        wanted = {at: (begins[at], end) for at, end in ends.items() if end > floors.get(at, 0)}
        may_order = self.may_order(slices[0])
        absent = (*self.late.given_up, *self.late.unfetched) if may_order else ()
        omitted = {source: wanted.pop(source) for source in absent if source in wanted}
        if not may_order:
            wanted = {at: (max(begin, floors.get(at, 0)), end) for at, (begin, end) in wanted.items()}
        if (records := self._collect(wanted, is_whole=may_order)) is None:
            return None
        if CONTROL in records and self._has_barrier(records.pop(CONTROL)):
            self.obstacle = Obstacle.REQUEST
        elif self._may_lack_records(wanted, records):
            self.obstacle = Obstacle.MISSING_RECORDS
        elif not may_order and self._selection.events_of(records).left:
            self.obstacle = Obstacle.LARGE_SLICE
        if self.obstacle is not None:
            return None
        self.ordered_ms = slices[-1].time_ms
        for source, (begin, end) in omitted.items():
            self.late.add(source, begin, end, control_offset=self._queue.partitions.passed.item(CONTROL_NUMBER))
        if not may_order:
            return Run()
        run = ordered_run(slices, records, self._selection.selects)
        return run.above(self._floors.of) if any(begins[at] < floors.get(at, 0) for at in records) else run

    def _collect(self, wanted: Ranges, *, is_whole: bool) -> dict[Source, list[RecordBlock]] | None:
        """Return the records in these ranges, or None if some are missing.

        Ordering needs the whole ranges. Without `is_whole`, the only question is whether anything follows what the
        stamps have delivered, so that a slice that ends in aborted records does not wait for a stamp that never comes.
        """
        buffers, found = self._buffers, dict[Source, tuple[RecordQueue, int, int]]()
        for source, (begin, end) in wanted.items():
            if (buffer := buffers.get(source)) is not None and buffer.start < begin:
                buffers.trim(source, begin)
                buffer = buffers.get(source)
            if buffer is None or buffer.start > begin or (not is_whole and self._is_next_wanted(source, end)):
                self.awaited = {}
                self.obstacle = Obstacle.MISSING_RECORDS if is_whole else Obstacle.LARGE_SLICE
                return None
            if buffer.position >= end:
                found[source] = buffer.records, begin, end
            elif is_whole or not buffer.is_paused or not buffer.records.count:
                buffers.resume(source)
                self.awaited[source] = None
            else:
                self.obstacle = Obstacle.LARGE_SLICE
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
        is_compacted = self._buffers.is_compacted
        for source, found in records.items():
            begin, end = wanted[source]
            if sum(map(len, found)) < end - begin:
                self.doubted = None if source.kafka_topic in is_compacted else source
                if is_compacted.get(source.kafka_topic, True):
                    return True
        return False

    def _is_next_wanted(self, source: Source, end: int) -> bool:
        """Return whether a partition's first buffered record is a selected event below offset `end`."""
        buffer = self._buffers.get(source)
        if source == CONTROL or buffer is None or not buffer.records.count:
            return False
        first = buffer.records.blocks[0][:1]
        return first.first_offset < end and self._selection.events_of({source: [first]}).left > 0

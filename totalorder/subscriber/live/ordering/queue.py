"""`SliceQueue`: the slices that have been read from the log, and that neither delivery nor the stamps have passed."""

from collections import deque
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.sequencer.wire.slices.merging import LogRecord, merge_foreign
from totalorder.sequencer.wire.slices.records import Layout
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.live.ordering.checkpoints import CONTROL, Checkpoint
from totalorder.subscriber.live.ordering.floors import Floors
from totalorder.subscriber.live.ordering.slices import CONTROL_NUMBER, PartitionTable, QueuedSlice

_MAX_SLICES = 20_000
_FEW_RECORDS = 3
_MERGED_WORK = 0.1


class SliceQueue:
    """Finds the stamps' place in the log, and bounds the g of what follows. `on_pop` gets each slice that leaves.

    Attributes:
        landmarks: The newest landmarks of a checkpoint, and `landmarks_g` that checkpoint's position.
        is_located: Whether a landmark was found in the log.
        is_behind: Whether the stamps have covered slices that have not been read yet.
        retiring: The ids of other readers' topics whose retirement was requested. Their records may get no stamps.
        offsets: The number of offsets in all slices so far, which measures the domain's rate.
        positions: The most positions that the queued slices can take.
        passed_g: An upper bound on the position before the first slice, not counting lease expiries.
        knows_own: Whether `partitions.is_own` is current. Set it before each `add`, which may then merge slices.
        work: What the records so far have cost, in units of a record that was not merged.
    """

    def __init__(self, domain: str, floors: Floors, on_pop: Callable[[QueuedSlice], None]) -> None:
        self._control = DomainTopics(domain=domain).control
        self.services = DomainTopics(domain=domain).services
        self._floors = floors
        self._on_pop = on_pop
        self.slices: deque[QueuedSlice] = deque()
        self.partitions = PartitionTable()
        self.landmarks: Mapping[Source, int] = {}
        self.landmarks_g = -1
        self.retiring: set[str] = set()
        self.offsets = 0
        self.work = 0.0
        self.knows_own = False
        self.restart()

    def restart(self) -> None:
        """Forget the log."""
        self.log = SliceLog()
        self.slices.clear()
        self.partitions.forget_log()
        self.is_located = False
        self.is_behind = bool(self.landmarks)
        self.positions = self.passed_g = 0
        self._passed_ms: int | None = None
        self._unstamped: QueuedSlice | None = None
        """The last slice with events that has left the queue, until a checkpoint covers it."""

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def g_bound(self) -> int:
        """An upper bound on the positions of the first slice's events, not counting lease expiries."""
        return self.passed_g + (self.slices[0].positions if self.slices else 0)

    @property
    def span_s(self) -> float:
        """The time from the first slice to the last."""
        return (self.slices[-1].time_ms - self.slices[0].time_ms) / 1000 if self.slices else 0.0

    @property
    def is_full(self) -> bool:
        """Whether to stop reading the log until the stamps or the application have caught up."""
        return len(self.slices) >= _MAX_SLICES and not self.is_behind

    @property
    def passed(self) -> dict[Source, int]:
        """The offset before the first slice, for each of the reader's own partitions."""
        partitions = self.partitions
        own = partitions.is_own.nonzero()[0]
        sources = map(partitions.sources.__getitem__, own.tolist())
        return dict(zip(sources, partitions.passed[own].tolist(), strict=True))

    @property
    def progress(self) -> tuple[int | None, tuple[str, int, int] | None, int]:
        """The arguments of `PositionIssuer.progress`, except that the bound on g does not count lease expiries."""
        if (queued := self._unstamped) is None:
            return self._passed_ms, None, self.passed_g
        for column in range(0 if queued.is_backlog else len(queued.numbers)):
            number, begin, _ = queued.table[:, column].tolist()
            source = self.partitions.sources[number]
            if number != CONTROL_NUMBER and source.topic_id not in self.retiring:
                return self._passed_ms, (source.topic_id, source.partition, begin), self.passed_g
        return None, None, 0

    # --- the log ------------------------------------------------------------------------------------------------------

    def begin_domain(self) -> None:
        """Note that nothing has been stamped yet, and that the log is being read from its very first record."""
        self.is_located = True
        self.landmarks_g = 0

    def add(self, offsets: Sequence[int], values: Sequence[bytes | None]) -> None:
        """Process the next records of the slice log."""
        listed = list(zip(offsets, values, strict=True))
        if self.knows_own and self.log.layout is not None and len(listed) >= _FEW_RECORDS:
            listed = listed[self._add_merged(listed) :]
        self.knows_own = False
        self._add(listed)

    def _add_merged(self, records: Sequence[LogRecord]) -> int:
        """Add the first records, and merge those that hold nothing for the reader. Return their number.

        It stops at a queued request, which could make their partitions the reader's own. It also stops once few have
        been merged, because adding the rest at once is then faster.
        """
        layout = self.log.layout
        partitions = self.partitions
        start = 0
        credit = _FEW_RECORDS - 1
        numbers = self._numbers.data
        is_own = partitions.is_own.data

        while start < len(records) and credit > 0 and self.log.layout is layout:
            if partitions.ends.item(CONTROL_NUMBER) > partitions.passed.item(CONTROL_NUMBER):
                break
            merged, stop = merge_foreign(self.log, records, start, lambda place: is_own[numbers[place]])
            self.work += _MERGED_WORK * (stop - start)
            self._add([*merged, *records[stop : stop + 1]])
            credit = credit + stop - start - len(merged) - 1
            start = stop + 1
        return start

    def _add(self, records: Sequence[LogRecord]) -> None:
        if not records:
            return
        has_stamped = False
        layout = self.log.layout
        self.work += len(records)
        for pieces in self.log.add_all(records):
            if self.log.layout is not layout and self.log.layout is not None:
                self._change_layout(layout := self.log.layout)
            for piece in pieces:
                has_stamped |= self._admit(QueuedSlice(piece, self._numbers, self.partitions))
        if has_stamped:
            self._bound_g()

    def _change_layout(self, layout: Layout) -> None:
        partitions = self.partitions
        self._numbers = partitions.numbers_of([CONTROL if at.topic == self._control else at for at in layout.sources])
        is_new = partitions.first[self._numbers] < 0
        new = self._numbers[is_new]
        partitions.first[new] = partitions.passed[new] = partitions.ends[new] = self.log.ends[is_new]
        self._note_landmarks()

    def _admit(self, queued: QueuedSlice) -> bool:
        """Queue the next slice, and return whether the stamps have covered it."""
        if not queued.size and self.slices and not self.slices[-1].size:
            self.slices.pop()
        self.slices.append(queued)
        queued.copy_ends(self.partitions.ends)
        self.offsets += queued.size
        self.positions += queued.positions
        if is_stamped := self.is_behind and queued.starts_below(self.partitions.landmarks):
            self._note_landmarks()
            self._drop_stamped(len(self.slices))
        return is_stamped

    def pop(self) -> None:
        """Pass the first slice."""
        queued = self.slices.popleft()
        self._passed_ms = queued.time_ms
        if queued.has_events and not queued.lies_below(self.partitions.stamped):
            self._unstamped = queued
        queued.copy_ends(self.partitions.passed)
        self.positions -= queued.positions
        self.passed_g += queued.positions
        self._on_pop(queued)

    # --- the stamps ---------------------------------------------------------------------------------------------------

    def checkpoint(self, checkpoint: Checkpoint) -> None:
        """Drop the slices that the stamps have covered. The floors must include the checkpoint."""
        partitions = self.partitions
        ends = partitions.column_of(checkpoint.ends)
        np.maximum(partitions.stamped, ends, out=partitions.stamped)
        if self._unstamped is not None and _is_covered(self._unstamped, ends):
            self._unstamped = None
        if checkpoint.landmarks:
            self.landmarks = checkpoint.landmarks
            self.landmarks_g = checkpoint.g
            partitions.landmarks[:] = partitions.column_of(self.landmarks)
            self._note_landmarks()
            if count := self._count_stamped():
                self._drop_stamped(count)
        self._bound_g()

    def _note_landmarks(self) -> None:
        self.is_behind = bool(np.count_nonzero(self.partitions.ends < self.partitions.landmarks))

    def _count_stamped(self) -> int:
        """Return the number of slices up to the last one that has a record below the landmarks."""
        partitions = self.partitions
        found = 0
        unreached = int((np.minimum(partitions.landmarks, partitions.ends) - partitions.passed).clip(0).sum())
        for count, queued in enumerate(self.slices, 1):
            if not unreached:
                break
            if below := queued.count_below(partitions.landmarks):
                found = count
                unreached = unreached - below
        return found

    def _drop_stamped(self, count: int) -> None:
        """Drop the first `count` slices, of which the last holds a stamped record. A backlog may be stamped in part."""
        self.is_located = True
        for _ in range(count - self.slices[count - 1].is_backlog):
            self.pop()
        self._unstamped = None

    def _bound_g(self) -> None:
        """Bound the position at the end of the slices that were passed: each unstamped offset takes at most one."""
        partitions = self.partitions
        unstamped = (partitions.passed - np.maximum(partitions.first, partitions.stamped)).clip(0)
        own = (unstamped if self._floors.retired else unstamped * partitions.is_own).nonzero()[0]
        floors = [self._floors.of(partitions.sources[number]) for number in own.tolist()]
        unstamped[own] = (partitions.passed[own] - np.array(floors, np.int64)).clip(0, unstamped[own])
        # A request can start a lease, whose expiry takes another position.
        self.passed_g = self._floors.g + int(unstamped.sum()) + unstamped.item(CONTROL_NUMBER)


def _is_covered(queued: QueuedSlice, ends: Ints) -> bool:
    """Return whether batches with these end offsets have stamped a whole slice."""
    return queued.lies_below(ends) if queued.is_backlog else queued.starts_below(ends)

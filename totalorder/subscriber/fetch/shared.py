"""Lets a stamped session use the records that live delivery has fetched, so that each is fetched once (ADR 47)."""

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from operator import attrgetter

from totalorder.errors import EventsLost
from totalorder.kafka.block import Fetched, RecordBlock, poll_blocks
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery import budget

KEPT_RECORDS, KEPT_BYTES = 200_000, 32 << 20
"""The most that is kept across all partitions. Records are kept only until they are delivered live."""
GRACE_S = 0.5
"""How long stamped events may wait for the live side to fetch them."""
_FAR = 5_000
"""If the live side lacks more stamped offsets than this in a partition, they are a backlog and do not wait for it."""
_YIELD_S = 0.005
"""The longest poll while stamped events wait for the live side, which runs in the same thread."""
_AHEAD_S = 1.0
"""How often events are passed on before their stamps. The session needs those only to notice that stamps are overdue,
and it handles many at a time much faster than a few."""


class _Run:
    """All committed records of one partition from offset `start` up to `end`."""

    __slots__ = ("chunks", "end", "is_used", "start", "weight")

    def __init__(self, offset: int) -> None:
        self.start = self.end = offset
        self.chunks: deque[RecordBlock] = deque()
        self.weight = 0.0
        """The share of the limits that the chunks take."""
        self.is_used = False


class FetchedEvents:
    """The records that the live side has fetched and the stamped session has not taken.

    Beyond the limits, the oldest records of the fullest partitions are dropped. `clock` returns seconds, and
    `max_records` is about the number of records that `take` returns at a time.
    """

    def __init__(self, clock: Callable[[], float], max_records: int) -> None:
        self.clock = clock
        self._max_records = max_records
        self._runs: dict[Source, _Run] = {}
        self._records = self._bytes = 0
        self._unsorted: list[tuple[Source, RecordBlock]] = []
        """The latest blocks. Most are delivered live before the stamped session asks, and never join a run."""
        self._unsorted_bytes = 0
        self.awaited: set[Source] = set()
        """The partitions that lack stamped offsets. Those may be a gap, so the live side reports them with `reach`."""
        self.truncations: dict[Source, EventsLost] = {}
        """The errors of partitions whose logs may no longer hold the records that the stamped session has taken."""

    # --- the live side ------------------------------------------------------------------------------------------------

    def begin(self, source: Source, offset: int) -> None:
        """Note that a partition is read from `offset` now."""
        self.drop(source)
        self._runs[source] = _Run(offset)

    def drop(self, source: Source) -> None:
        """Note that a partition is no longer read."""
        self._sort()
        self.awaited.discard(source)
        if (run := self._runs.pop(source, None)) is not None:
            while run.chunks:
                self._pop(run)

    def add(self, source: Source, records: RecordBlock) -> None:
        """Add the next records that a poll returned for a partition."""
        self._unsorted.append((source, records))
        self._unsorted_bytes += records.memory
        if 4 * self._unsorted_bytes > KEPT_BYTES:
            self._sort()

    def _sort(self) -> None:
        for source, records in self._unsorted:
            if (run := self._runs.get(source)) is not None and records.end_offset > run.end:
                new = records if records.first_offset >= run.end else records[records.count_below(run.end) :]
                run.chunks.append(new)
                run.end = new.end_offset
                self._count(run, new.count, new.memory)
        self._unsorted = []
        self._unsorted_bytes = 0
        if self._records > KEPT_RECORDS or self._bytes > KEPT_BYTES:
            self._evict()

    def reach(self, source: Source, position: int) -> None:
        """Note that a partition has no further records before `position`, as after a transaction marker."""
        self._sort()
        if (run := self._runs.get(source)) is not None:
            run.end = max(run.end, position)

    def is_used(self, source: Source) -> bool:
        """Return whether the stamped session has taken records of a partition since its last `begin`."""
        return source in self._runs and self._runs[source].is_used

    # --- the stamped side ---------------------------------------------------------------------------------------------

    def end_from(self, source: Source, offset: int) -> int | None:
        """Return the offset up to which all records from `offset` on are here, or None if some may be missing."""
        if self._unsorted:
            self._sort()
        run = self._runs.get(source)
        return run.end if run is not None and run.start <= offset <= run.end else None

    def take(self, source: Source, offset: int) -> tuple[RecordBlock, int]:
        """Remove and return the next records from `offset`, which `end_from` must accept, and the next offset."""
        run = self._runs[source]
        blocks = []
        count = 0
        room = budget.BATCH_BYTES

        while run.chunks and count < self._max_records and room > 0:
            records = self._pop(run)
            if run.start > offset:
                blocks.append(records)
                count += len(records)
                room -= len(records.data)

        if not run.chunks:
            run.start = run.end
        run.is_used |= bool(blocks)
        found = blocks[0] if len(blocks) == 1 else RecordBlock.joined(blocks)
        return found[found.count_below(offset) :] if blocks and found.first_offset < offset else found, run.start

    def skip(self, source: Source, end: int) -> None:
        """Discard the records below an offset, because the stamped session counts them as taken."""
        if (run := self._runs.get(source)) is not None:
            run.is_used = True
            while run.chunks and run.chunks[0].end_offset <= end:
                self._pop(run)
            if end > run.end:
                run.start = run.end = end

    # --- the limits ---------------------------------------------------------------------------------------------------

    def _count(self, run: _Run, records: int, size: int) -> None:
        self._records, self._bytes = self._records + records, self._bytes + size
        run.weight += records / KEPT_RECORDS + size / KEPT_BYTES

    def _pop(self, run: _Run) -> RecordBlock:
        records = run.chunks.popleft()
        run.start = records.end_offset
        self._count(run, -len(records), -records.memory)
        return records

    def _evict(self) -> None:
        """Free a quarter of the space, so that the partitions are not sorted for every poll."""
        for run in sorted(self._runs.values(), key=attrgetter("weight"), reverse=True):
            while run.chunks and (4 * self._records > 3 * KEPT_RECORDS or 4 * self._bytes > 3 * KEPT_BYTES):
                self._pop(run)


@dataclass(slots=True)
class _PartitionCursor:
    """Where the stamped session reads an event partition."""

    source: Source
    offset: int | None
    """The next offset to take from the live side, or None while the session's own transport reads the partition."""
    is_paused: bool = False
    deadline: tuple[int, float] | None = None
    """A stamped end offset that the live side has not reached, and the time by which it must."""


class SharedReader:
    """The reading methods of a Transport, for a session's event partitions.

    Each partition is served from `fetched` while that has the next offset and keeps up with the stamps. Otherwise
    `transport` reads it, until the live side is ahead again. Either way, the session gets each record once and in
    order, as from a consumer with a longer read-ahead.
    """

    def __init__(self, transport: Transport, fetched: FetchedEvents) -> None:
        self._transport = transport
        self._fetched = fetched
        self._cursors: dict[Partition, _PartitionCursor] = {}
        self._needed: dict[Source, int] = {}
        self._vanished: list[Partition] = []
        self._ahead_at = -math.inf

    def need(self, ends: Mapping[Source, int]) -> None:
        """Note that these partitions exist up to these offsets, and that the session cannot do without them."""
        for source, end in ends.items():
            self._needed[source] = max(end, self._needed.get(source, 0))

    def skip(self, ends: Mapping[Source, int]) -> None:
        """Return no records below these offsets."""
        for source, end in ends.items():
            self._fetched.skip(source, end)
        for source, end in ends.items():
            if (cursor := self._cursors.get(partition := Partition.of(source))) is None:
                continue
            if cursor.offset is not None:
                cursor.offset = max(cursor.offset, end)
            elif self._transport.position(partition) < end:
                self.read(partition, end)
                if cursor.is_paused:
                    self.pause(partition)

    def read(self, partition: Partition, offset: int) -> None:
        """See Transport."""
        if self._fetched.end_from(partition.source, offset) is None:
            self._cursors[partition] = _PartitionCursor(partition.source, None)
            self._transport.read(partition, offset)
        else:
            self.stop(partition)
            self._cursors[partition] = _PartitionCursor(partition.source, offset)

    def stop(self, partition: Partition) -> None:
        """See Transport."""
        if (cursor := self._cursors.pop(partition, None)) is not None and cursor.offset is None:
            self._transport.stop(partition)

    def pause(self, partition: Partition) -> None:
        """See Transport."""
        if (cursor := self._cursors.get(partition)) is not None:
            cursor.is_paused = True
            cursor.deadline = None
            if cursor.offset is None:
                self._transport.pause(partition)

    def resume(self, partition: Partition) -> None:
        """See Transport."""
        if (cursor := self._cursors.get(partition)) is not None:
            cursor.is_paused = False
            if cursor.offset is None:
                self._transport.resume(partition)

    def position(self, partition: Partition) -> int:
        """See Transport."""
        cursor = self._cursors.get(partition)
        return self._transport.position(partition) if cursor is None or cursor.offset is None else cursor.offset

    def vanished(self) -> list[Partition]:
        """See Transport. The live side stops reading a deleted topic, so `transport` then finds the deletion too."""
        self._note_vanished()
        found = self._vanished
        self._vanished = []
        return found

    def poll(self, timeout_s: float) -> Fetched:
        """See Transport. It also returns the records of the other partitions that `transport` reads."""
        self._note_vanished()
        while self._fetched.truncations:
            source, error = self._fetched.truncations.popitem()
            if Partition.of(source) in self._cursors:
                raise error

        self._fetched.awaited.clear()
        ready = [cursor for at, cursor in self._cursors.items() if not cursor.is_paused and self._route(at, cursor)]
        if (now := self._fetched.clock()) < self._ahead_at:
            ready = [cursor for cursor in ready if (cursor.offset or 0) < self._needed.get(cursor.source, 0)]
        elif ready:
            self._ahead_at = now + _AHEAD_S
        if ready or any(cursor.deadline for cursor in self._cursors.values()):
            timeout_s = 0.0 if ready else min(timeout_s, _YIELD_S)

        fetched = poll_blocks(self._transport, timeout_s)  # first, because it may raise

        room = budget.BATCH_BYTES
        for cursor in ready:
            assert cursor.offset is not None
            taken, cursor.offset = self._fetched.take(cursor.source, cursor.offset)
            if len(taken):
                fetched.append((at := Partition.of(cursor.source), taken))
                if (room := room - len(taken.data)) <= 0:
                    self._cursors[at] = self._cursors.pop(at)  # the others come first next time
                    break
        return fetched

    def _note_vanished(self) -> None:
        for partition in self._transport.vanished():
            self._cursors.pop(partition, None)
            self._vanished.append(partition)

    def _route(self, partition: Partition, cursor: _PartitionCursor) -> bool:
        """Decide which side reads a partition. Return whether the live side has more of it."""
        offset = self._transport.position(partition) if cursor.offset is None else cursor.offset
        end = self._fetched.end_from(cursor.source, offset)
        needed = self._needed.get(cursor.source, 0)

        if end is not None and end >= needed:
            if cursor.offset is None:
                self._transport.stop(partition)
                self._fetched.skip(cursor.source, offset)  # Only the live side can notice a truncation now.
            cursor.offset = offset
            cursor.deadline = None
            return end > offset

        if end is not None:
            self._fetched.awaited.add(cursor.source)
        if cursor.offset is None:
            return False
        if end is not None and (self._may_wait(cursor, end, needed) or end > offset):
            return end > offset

        cursor.offset = cursor.deadline = None
        self._transport.read(partition, offset)
        return False

    def _may_wait(self, cursor: _PartitionCursor, end: int, needed: int) -> bool:
        now = self._fetched.clock()
        if cursor.deadline is None or end >= cursor.deadline[0]:
            cursor.deadline = needed, now + GRACE_S
        return needed - end <= _FAR and now < cursor.deadline[1]

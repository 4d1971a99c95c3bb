"""Buffers the records that the live machine has fetched, and decides which partitions to read from where."""

from collections.abc import Collection, Iterable, Iterator, Mapping

from totalorder.kafka.block import ROW_BYTES, RecordBlock, RecordQueue
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.subscriber.delivery import budget
from totalorder.subscriber.delivery.effects import PauseEvents, ReadEvents, ResumeEvents, StopEvents
from totalorder.subscriber.delivery.event_partition import GONE
from totalorder.subscriber.live.ordering.checkpoints import CONTROL

Read = ReadEvents | StopEvents | PauseEvents | ResumeEvents


class PartitionBuffer:
    """All committed records of one partition from offset `start` up to `position`."""

    __slots__ = ("is_paused", "position", "records", "start")

    def __init__(self, offset: int) -> None:
        self.start = self.position = offset
        self.records = RecordQueue()
        self.is_paused = False


class Buffers:
    """The buffers of all partitions being read. A partition is paused while it holds `max_buffered` records.

    With `limits_bytes`, all partitions that no slice waits for are also paused while the buffers are `full`.
    """

    def __init__(self, max_buffered: int, *, limits_bytes: bool = True) -> None:
        self.max_buffered = max_buffered
        self._limits_bytes = limits_bytes

        self.record_bytes = 1
        """The mean size of the records that arrived last."""
        self.is_full = False
        self.is_compacted: dict[KafkaTopic, bool] = {}
        """For the topics that were asked about: whether a missing offset may be that of a removed record."""
        self.holes_below: dict[Source, int] | None = None
        """The offset after each partition's last fetch that lacked records, or None if the transport cannot tell."""

        self._bytes = 0
        """At least the bytes in all buffers. Discarded records are subtracted only when this gets large."""
        self._buffers: dict[Source, PartitionBuffer] = {}
        self._deleted: set[Source] = set()
        self._intact_from: dict[Source, int] = {}
        """The end of each partition's last damaged range. Only the stamps can deliver earlier events."""
        self._reads: list[Read] = []

    def __iter__(self) -> Iterator[Source]:
        """Iterate over the partitions being read."""
        return iter(self._buffers)

    @property
    def has_event_partitions(self) -> bool:
        """Whether anything is read besides the control topic."""
        return len(self._buffers) > (CONTROL in self._buffers)

    @property
    def may_be_full(self) -> bool:
        """Whether `regulate` is due."""
        return self._limits_bytes and (self.is_full or self._bytes > budget.BUFFER_BYTES // 4)

    def have_reached(self, ends: Mapping[Source, int]) -> bool:
        """Return whether all these partitions have been read up to these offsets."""
        for source, end in ends.items():
            if (buffer := self._buffers.get(source)) is None or buffer.position < end:
                return False
        return True

    def may_have_holes(self, source: Source, begin: int) -> bool:
        """Return whether a missing offset from `begin` on may be a removed record, and not part of a transaction."""
        if self.holes_below is not None and self.holes_below.get(source, 0) <= begin:
            return False
        return self.is_compacted.get(source.kafka_topic, True)

    def age_s(self, now_s: float) -> float:
        """Return the age of the oldest buffered record by its timestamp, or 0 if there is none."""
        times = [buffer.records.first_timestamp for buffer in self._buffers.values() if buffer.records.count]
        return max([0.0, *(now_s - time_ms / 1000 for time_ms in times if time_ms > 0)])

    def count(self, without: Collection[Source]) -> int:
        """Return the number of records in the buffers of all other partitions."""
        return sum(buffer.records.count for source, buffer in self._buffers.items() if source not in without)

    def get(self, source: Source) -> PartitionBuffer | None:
        """Return a partition's buffer, or None if the partition is not being read."""
        return self._buffers.get(source)

    def take_reads(self) -> list[Read]:
        """Return the read effects since the last call."""
        reads = self._reads
        self._reads = []
        return reads

    def read_only(self, starts: Iterable[tuple[Source, int]]) -> None:
        """Read exactly these partitions. Those that are not being read yet start at the given offsets."""
        wanted = {source: offset for source, offset in starts if source not in self._deleted}
        for source in [source for source in self._buffers if source not in wanted]:
            del self._buffers[source]
            self._reads.append(StopEvents(source=source))
        for source, offset in wanted.items():
            if source not in self._buffers:
                self._seek(source, offset)

    def _seek(self, source: Source, offset: int) -> None:
        offset = max(offset, self._intact_from.get(source, 0))
        self._buffers[source] = PartitionBuffer(offset)
        self._reads.append(ReadEvents(source=source, offset=offset))

    def add(self, source: Source, records: RecordBlock, needed: int) -> None:
        """Add a partition's next records. It is not paused before it reaches offset `needed`."""
        buffer = self._buffers.get(source)
        if buffer is None or (end := records.end_offset) <= buffer.position:
            return
        is_new = records.first_offset >= buffer.position
        buffer.records.append(records if is_new else records[records.count_below(buffer.position) :])
        buffer.position = end
        self.record_bytes = 1 + len(records.data) // records.count
        self._bytes += records.memory
        if buffer.records.count >= self.max_buffered and buffer.position >= needed:
            self._pause(source)

    def _pause(self, source: Source) -> None:
        if not (buffer := self._buffers[source]).is_paused:
            buffer.is_paused = True
            self._reads.append(PauseEvents(source=source))

    def regulate(self, awaited: Collection[Source], in_use: Collection[Source]) -> bool:
        """Apply the limit in bytes. Return False if the partitions `in_use` alone exceed it, and were shortened."""
        limit = budget.BUFFER_BYTES // 4
        fits = True
        if self._measure() > 3 * limit:
            self._discard(source for source in self._buffers if source not in in_use)
            if not (fits := self._measure() <= 2 * limit):
                self._shorten(2 * limit)
        self.is_full = self._bytes > (limit // 2 if self.is_full else limit)
        for source, buffer in self._buffers.items():
            if self.is_full and source not in awaited:
                self._pause(source)
            elif buffer.is_paused and buffer.records.count <= self.max_buffered // 2:
                self.resume(source)
        return fits

    def _measure(self) -> int:
        self._bytes = sum(buffer.records.memory for buffer in self._buffers.values())
        return self._bytes

    def _discard(self, sources: Iterable[Source]) -> None:
        for source in [source for source in sources if self._buffers[source].records.count]:
            self._seek(source, self._buffers[source].start)

    def _shorten(self, size: int) -> None:
        """Keep about `size` bytes: the first records of every partition, in equal shares as far as possible."""
        filled = {source: buffer for source, buffer in self._buffers.items() if buffer.records.count}
        share = size // len(filled)
        for source, buffer in filled.items():
            records = RecordBlock.joined(buffer.records.take(buffer.records.count))
            sizes = (records.sizes + ROW_BYTES).cumsum()
            count = min(len(records), int(sizes.searchsorted(share)) + 1) if size > 0 else 0
            if count < len(records):
                buffer.position = records.offsets.item(count)
                buffer.is_paused = False
                self._reads.append(ReadEvents(source=source, offset=buffer.position))
            if count:
                buffer.records.append(RecordBlock.joined([records[:count]]))
                size -= sizes.item(count - 1)
        self._measure()

    def reach(self, source: Source, position: int) -> bool:
        """Note that a partition has no further records before `position`. Return whether that is new."""
        if (buffer := self._buffers.get(source)) is None or position <= buffer.position:
            return False
        buffer.position = position
        return True

    def resume(self, source: Source) -> None:
        """Continue reading a partition if it is paused."""
        buffer = self._buffers[source]
        if buffer.is_paused:
            buffer.is_paused = False
            self._reads.append(ResumeEvents(source=source))

    def trim(self, source: Source, offset: int) -> None:
        """Discard the records below `offset`, including those that have not arrived yet."""
        buffer = self._buffers.get(source)
        if buffer is None or offset <= buffer.start:
            return
        if offset > buffer.position + self.max_buffered:
            self._seek(source, offset)
            return
        buffer.records.drop_below(offset)
        buffer.start, buffer.position = offset, max(buffer.position, offset)
        if buffer.is_paused and buffer.records.count <= self.max_buffered // 2 and not self.is_full:
            self.resume(source)

    def note_holes(self, ends: Mapping[Source, int]) -> None:
        """Raise `holes_below`. A partition that is read again may report an earlier hole after a later one."""
        assert self.holes_below is not None
        for source, end in ends.items():
            self.holes_below[source] = max(end, self.holes_below.get(source, 0))

    def note_damage(self, source: Source, end: int) -> None:
        """Read a partition again, from offset `end` at the earliest, even if `note_deleted` has stopped it."""
        self._intact_from[source] = max(end, self._intact_from.get(source, 0))
        self._deleted.discard(source)
        if source in self._buffers:
            self._seek(source, self._buffers[source].start)

    def refetch(self, source: Source, offset: int) -> None:
        """Discard a partition's records from `offset` on, and read them again."""
        buffer = self._buffers[source]
        if (offset := max(offset, buffer.start)) >= buffer.position:
            return

        kept = buffer.records.between(buffer.start, offset)
        buffer.records = RecordQueue()
        buffer.position = offset
        buffer.is_paused = False
        for block in kept:
            buffer.records.append(block)
        self._reads.append(ReadEvents(source=source, offset=offset))

    def note_deleted(self, source: Source, offset: int) -> None:
        """Note that Kafka has deleted a partition's records below `offset`, or its topic if that is `GONE`."""
        if source not in self._buffers:
            return
        if offset == GONE:
            self._deleted.add(source)
            del self._buffers[source]
            self._reads.append(StopEvents(source=source))
        else:
            self._seek(source, max(offset, self._buffers[source].start))

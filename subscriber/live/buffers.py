"""Buffers the records that the live machine has fetched, and decides which partitions to read from where."""

from bisect import bisect_left
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from operator import attrgetter

from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.effects import PauseEvents, ReadEvents, ResumeEvents, StopEvents
from totalorder.subscriber.delivery.events import GONE

Read = ReadEvents | StopEvents | PauseEvents | ResumeEvents
_OFFSET = attrgetter("offset")


class PartitionBuffer:
    """All committed records of one partition from offset `start` up to `position`."""

    __slots__ = ("is_paused", "position", "records", "start")

    def __init__(self, offset: int) -> None:
        self.start = self.position = offset
        self.records: deque[Record] = deque()
        self.is_paused = False

    def between(self, begin: int, end: int) -> list[Record]:
        """Return the records from offset `begin` up to but excluding `end`."""
        first = bisect_left(self.records, begin, key=_OFFSET)
        return list(islice(self.records, first, bisect_left(self.records, end, first, key=_OFFSET)))


class Buffers:
    """The buffers of all partitions being read. A partition is paused while it holds `most` records."""

    def __init__(self, most: int) -> None:
        self.most = most
        self._buffers: dict[Source, PartitionBuffer] = {}
        self._deleted: set[Source] = set()
        self._reads: list[Read] = []

    def __iter__(self) -> Iterator[Source]:
        """Iterate over the partitions being read."""
        return iter(self._buffers)

    def age_s(self, now_s: float) -> float:
        """Return the age of the oldest buffered record by its timestamp, or 0 if there is none."""
        times = [buffer.records[0].timestamp_ms for buffer in self._buffers.values() if buffer.records]
        return max([0.0, *(now_s - time_ms / 1000 for time_ms in times if time_ms > 0)])

    def count(self, without: Collection[Source]) -> int:
        """Return the number of records in the buffers of all other partitions."""
        return sum(len(buffer.records) for source, buffer in self._buffers.items() if source not in without)

    def get(self, source: Source) -> PartitionBuffer | None:
        """Return a partition's buffer, or None if the partition is not being read."""
        return self._buffers.get(source)

    def take_reads(self) -> list[Read]:
        """Return the read effects since the last call."""
        reads, self._reads = self._reads, []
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
        self._buffers[source] = PartitionBuffer(offset)
        self._reads.append(ReadEvents(source=source, offset=offset))

    def add(self, source: Source, records: Sequence[Record], needed: int) -> None:
        """Add a partition's next records. It is not paused before it reaches offset `needed`."""
        buffer = self._buffers.get(source)
        if buffer is None or records[-1].offset < buffer.position:
            return
        is_new = records[0].offset >= buffer.position
        buffer.records.extend(records if is_new else (at for at in records if at.offset >= buffer.position))
        buffer.position = records[-1].offset + 1
        if len(buffer.records) >= self.most and buffer.position >= needed and not buffer.is_paused:
            buffer.is_paused = True
            self._reads.append(PauseEvents(source=source))

    def reach(self, source: Source, position: int) -> None:
        """Note that a partition has no further records before `position`, as after a transaction marker."""
        if (buffer := self._buffers.get(source)) is not None:
            buffer.position = max(buffer.position, position)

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
        if offset > buffer.position + self.most:
            self._seek(source, offset)
            return
        while buffer.records and buffer.records[0].offset < offset:
            buffer.records.popleft()
        buffer.start, buffer.position = offset, max(buffer.position, offset)
        if len(buffer.records) <= self.most // 2:
            self.resume(source)

    def gone(self, source: Source, offset: int) -> None:
        """Note that Kafka has deleted a partition's records below `offset`, or its topic if that is `GONE`."""
        if source not in self._buffers:
            return
        if offset == GONE:
            self._deleted.add(source)
            del self._buffers[source]
            self._reads.append(StopEvents(source=source))
        else:
            self._seek(source, max(offset, self._buffers[source].start))

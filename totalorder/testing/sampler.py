"""A sampler of the slice log on a SimKafka."""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from totalorder.kafka.transport import Partition
from totalorder.sequencer.slice_author import Divide, Sample, SliceAuthor
from totalorder.sequencer.wire.slices.log import Slice, SliceLog, find_key
from totalorder.sequencer.wire.slices.records import Layout
from totalorder.sequencer.wire.stamps import Source
from totalorder.testing.kafka import SimKafka


class SimSampler:
    """One sampler process. It reads the log from the newest key record on, as a starting process does."""

    def __init__(self, kafka: SimKafka, topic: str, *, is_standby: bool = False, divide: Divide | None = None) -> None:
        """Without `divide`, a large sample becomes a backlog slice."""
        self.kafka, self.at, self._divide = kafka, Partition(topic, 0), divide
        self.author, self.log = SliceAuthor(is_standby=is_standby), SliceLog()
        key = find_key(self.read, kafka.begin(self.at), kafka.end(self.at))
        self.log.next_offset = kafka.end(self.at) if key is None else key.at
        self.catch_up()

    def read(self, begin: int, end: int) -> Iterator[tuple[int, bytes | None]]:
        """Yield the log's records in a range of offsets."""
        return ((one.offset, one.value) for one in self.kafka.records(self.at, begin, end - begin) if one.offset < end)

    def catch_up(self) -> list[Slice]:
        """Read the log to its end, and return the new slices."""
        found = [self.log.add(*record) for record in self.read(self.log.next_offset, self.kafka.end(self.at))]
        return [piece for piece in found if piece is not None]

    def append(self, values: Iterable[bytes | None]) -> list[Slice]:
        """Append records and read the log through them."""
        for value in values:
            self.kafka.append(self.at, value=value)
        return self.catch_up()

    def samples(self, sources: Sequence[Source], ends: Sequence[int], clock_ms: int) -> list[bytes]:
        """Return the records for one sample."""
        return self.author.samples(self.log, [Sample(sources, np.array(ends, np.int64), clock_ms)], self._divide)

    def write(self, layout: Layout, starts: Sequence[int], ends: Sequence[int], clock_ms: int) -> list[Slice]:
        """Append the job's sample, after a key record if one is due. Append a heartbeat if nothing has advanced."""
        self.catch_up()
        self.author.want(layout, np.array(starts, np.int64))
        if (key := self.author.key(self.log)) is not None:
            self.append([key])
        self.author.keep_up(self.log.time_ms, clock_ms)

        records = self.samples(layout.sources, ends, clock_ms)
        if not records and clock_ms + self.author.ahead_ms >= self.log.time_ms + layout.heartbeat_ms:
            records = [self.author.heartbeat(clock_ms)]
        return self.append(records)

"""The splitter's requests to Kafka: lookups of offsets by timestamp, and reads of timestamps."""

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from totalorder.errors import BrokerUnavailable
from totalorder.jobs.reading.ranges import Range, ReadPlan
from totalorder.jobs.reading.reader import RangeReader
from totalorder.kafka.connection.metadata import Asked, MetadataClient
from totalorder.sequencer.wire.arrays import Ints
from totalorder.sequencer.wire.stamps import Source


class KafkaTimeClient:
    """Makes these requests over its own connections. `timeout_s` limits each wait for Kafka."""

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str], *, timeout_s: float) -> None:
        """Connects on first use. Raises SettingsError."""
        self._servers, self._kafka, self._timeout_s = bootstrap_servers, kafka, timeout_s
        self._metadata = MetadataClient(bootstrap_servers, kafka, timeout_s=timeout_s)
        self._reader: RangeReader | None = None

    def offsets_at(self, asked: Asked, time_ms: int) -> Ints:
        """See `MetadataClient.offsets_at`."""
        return self._metadata.offsets_at(asked, time_ms)

    def timestamps(self, ranges: Sequence[tuple[Source, range]]) -> Iterator[tuple[int, Ints, Ints]]:
        """Yields a range's index with the offsets and timestamps of some of its committed records, in offset order.

        Raises the errors of `RangeReader.read`, but skips damaged records, which their batch will report. It also skips
        offsets beyond a partition's end. The feed waits for those, and reports them.
        """
        ends = self._metadata.ends([at[::2] for at, _ in ranges]).tolist()
        found = [
            (index, at, part.start, min(part.stop, end))
            for index, ((at, part), end) in enumerate(zip(ranges, ends, strict=True))
        ]
        found = [(index, at, begin, end) for index, at, begin, end in found if begin < end]
        if not found:
            return

        plan = ReadPlan(
            bootstrap_servers=self._servers,
            kafka=self._kafka,
            control="",
            topic_by="topic",
            cut=0,
            topic_order=(),
            ranges=tuple(Range(**at._asdict(), begin=begin, end=end, slices=()) for _, at, begin, end in found),
            silence_s=self._timeout_s,
        )
        if self._reader is None:
            self._reader = RangeReader(self._servers, self._kafka, timeout_s=self._timeout_s)
        for index, block in self._reader.read(plan, on_damage=lambda _: None):
            yield found[index][0], block.offsets, block.timestamps

    def release(self) -> None:
        """Frees the connections and buffers of `timestamps`, which is rarely needed."""
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def close(self) -> None:
        """Closes all connections."""
        self.release()
        self._metadata.close()


@dataclass(frozen=True)
class SourceRecords:
    """Implements `splitter.Records` for a list of partitions. It raises BrokerUnavailable from `until_s` on."""

    client: KafkaTimeClient
    sources: Sequence[Source]
    until_s: float = math.inf

    def offsets_at(self, indexes: Sequence[int], time_ms: int) -> Ints:
        """See `search.Times`."""
        self._require_time()
        return self.client.offsets_at([self.sources[index][::2] for index in indexes], time_ms)

    def timestamps(self, ranges: Mapping[int, range]) -> Iterator[tuple[int, Ints, Ints]]:
        """See `splitter.Records`."""
        self._require_time()
        indexes = list(ranges)
        for at, offsets, timestamps_ms in self.client.timestamps([(self.sources[i], ranges[i]) for i in indexes]):
            yield indexes[at], offsets, timestamps_ms
            self._require_time()

    def _require_time(self) -> None:
        if time.monotonic() >= self.until_s:
            raise BrokerUnavailable("Finding offsets by time has taken too long")

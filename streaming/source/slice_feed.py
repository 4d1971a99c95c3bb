"""The job's side of the slice log: samples offsets, appends them, and reads the slices back for the planner.

Batches are planned from the log, never from the job's own samples. So the job stamps exactly the order that live
subscribers have delivered, whichever sampler wrote the slices.
"""

import time
from collections.abc import Collection, Iterable, Mapping, Sequence

import numpy as np
import structlog

from totalorder.common.text import few
from totalorder.errors import BrokerUnavailable, EventsLost, StateError
from totalorder.kafka.connection.ends import Selection
from totalorder.kafka.connection.metadata import MetadataClient, TopicGone
from totalorder.kafka.log.shared import LogRecord, SharedLog
from totalorder.sequencer.wire.damage import Damage, repair_command
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import find_key
from totalorder.sequencer.wire.slices.records import Ints, LatePartition, Layout
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.checkpoint.domain_record import CONTROL, DomainRecord
from totalorder.streaming.source.by_time.lookups import KafkaTimeClient
from totalorder.streaming.source.by_time.splitter import CLOCK_TOLERANCE_MS
from totalorder.streaming.source.pace import Unstamped
from totalorder.streaming.source.sampling import division
from totalorder.streaming.source.sampling.interval import SampleStatistics
from totalorder.streaming.source.sampling.log_marks import unrepaired
from totalorder.streaming.source.sampling.policy import OffsetSample, Truncated
from totalorder.streaming.source.sampling.sampler import OffsetSampler
from totalorder.streaming.source.sampling.settings import SamplerSettings
from totalorder.streaming.source.sampling.slice_writer import NEW_LOG, SliceWriter, clock_ms, log_truncated
from totalorder.streaming.source.settings import SourceSettings
from totalorder.streaming.source.slice_queue import PendingSlices, SliceQueue
from totalorder.streaming.source.topic_discovery import TopicDiscovery

BEYOND_S = 10.0
"""How long a slice may end beyond its partition before the job stops. A new leader may briefly report a lower end."""
_READ_AT_ONCE = 2_000
_NAMED = 5


class SliceFeed:
    """Runs the sampler and the writer of the slice log, and queues the slices after the job's last batch."""

    def __init__(self, settings: SourceSettings, metadata: MetadataClient) -> None:
        self._metadata = metadata
        self.topic = DomainTopics(domain=settings.domain).slices
        self._own_topics = DomainTopics(domain=settings.domain).own()
        self._services = DomainTopics(domain=settings.domain).services
        self._topic_id: str | None = None
        connection = settings.bootstrap_servers, settings.kafka, self.topic
        timeout_s = settings.broker_timeout_s
        self._kafka = SharedLog(*connection, timeout_s=timeout_s)
        written = SharedLog(*connection, timeout_s=timeout_s, is_stopping=lambda: self.writer.is_stopping)
        lookups = KafkaTimeClient(settings.bootstrap_servers, settings.kafka, timeout_s=division.TIMEOUT_S)
        self.writer: SliceWriter = SliceWriter(written, self.topic, lookups)
        self._sampler = OffsetSampler(
            settings.bootstrap_servers,
            settings.kafka,
            SamplerSettings.of(settings),
            on_look=self.writer.on_sample,
            on_failure=self.writer.stop,  # Heartbeats would keep a standby from taking over until the job has exited.
        )
        selection = Selection(frozenset(settings.topics), settings.topic_pattern, self._own_topics)
        self._discovery = TopicDiscovery(
            settings.bootstrap_servers, settings.kafka, selection, self._services, self._sampler.expect
        )
        self._layout: Layout | None = None
        self._queue: SliceQueue | None = None
        self._queued: tuple[object, ...] = ()
        """The partitions and ignored topics that the queue was made for."""
        self._next_offset = 0
        self._beyond_s: float | None = None

    def open(self) -> None:
        """Finds the end of the log, once. Raises StateError if its topic does not exist."""
        if self._topic_id is None:
            found = self._metadata.topics([self.topic]).get(self.topic)
            if found is None:
                raise log_truncated(self.topic, is_there=False)
            self.writer.open(self._first_offset(), int(self._metadata.ends([(self.topic, 0)])[0]))
            self._topic_id = found.topic_id

    def require_log(self) -> None:
        """Raises StateError if the log's topic was deleted or recreated since `open`."""
        found = self._metadata.topics([self.topic]).get(self.topic)
        is_changed = found is None or found.topic_id != self._topic_id
        if is_changed and self._metadata.deleted({self.topic: self._topic_id or ""}):
            raise log_truncated(self.topic, is_there=found is not None)

    def follow(self, record: DomainRecord) -> None:
        """Makes samples wait for new partitions, and for the topics that the driver will add to this record."""
        self._discovery.follow(record)

    @property
    def is_growing(self) -> bool:
        """Whether samples are waiting for `watch` to include a new partition."""
        return self._sampler.is_growing

    def watch(
        self, layout: Layout, begins: Ints, known: Sequence[int], time_ms: int, damaged: Sequence[Damage] = ()
    ) -> None:
        """Samples the layout's partitions from now on.

        `begins` are the offsets at which the next batch starts, and `time_ms` is the time of the last slice that a
        batch took. `known` is described in `OffsetSampler.watch`. `damaged` has the losses that were accepted.
        """
        if layout == self._layout:
            return
        self.writer.want(layout, begins, time_ms, self._late_partitions(layout, begins))
        self._sampler.watch(layout.sources, known, unrepaired(self.writer.marks(layout.incarnation), damaged))
        if self._layout is None:
            self.writer.start()
            self._sampler.start()
        self._layout = layout

    def _late_partitions(self, layout: Layout, begins: Ints) -> list[LatePartition]:
        """Logs and returns the new partitions that held no samples, and may have records from before the last slice."""
        before, covered = self._layout or self.writer.layout, self._sampler.covered
        new = {
            (source.topic, source.partition): begin
            for source, begin in zip(layout.sources, begins.tolist(), strict=True)
            if before is not None and source not in before.index_of and source.topic not in covered
            if source.topic != self._services  # Its records have no effects before they are ordered.
        }
        if not new:
            return []

        try:
            ends = self._metadata.ends(list(new))
            newer = self._metadata.offsets_at(list(new), self.writer.advanced_ms)
            # A record that is dated ahead hides the times of those after it.
            misdated = self._metadata.offsets_at(list(new), clock_ms() + CLOCK_TOLERANCE_MS)
            older_ends = np.where((newer < 0) | (misdated >= 0), ends, newer).tolist()
            late = [at for (at, begin), end in zip(new.items(), older_ends, strict=True) if end > begin]
        except BrokerUnavailable:  # A report is no reason to stop the job.
            late = list(new)
        if late:
            structlog.get_logger().warning(
                "partitions joined late",
                partitions=few([f"{topic}[{partition}]" for topic, partition in late], _NAMED),
                effect="their first events may come after their effects",
            )
        return [LatePartition(topic, partition, clock_ms()) for topic, partition in late]

    def raise_failure(self) -> None:
        """Raises the error of the sampler or the writer, if one has failed."""
        self._newest_sample()
        self.writer.raise_failure()

    def _newest_sample(self) -> OffsetSample | None:
        try:
            return self._sampler.newest()
        except Truncated as error:
            raise error.explained(self._own_topics) from None

    def seen(self, topic_id: str) -> dict[int, int]:
        """Returns the highest end offset that the log has for each partition of a topic."""
        return {source.partition: end for source, end in self.writer.ends().items() if source.topic_id == topic_id}

    def pending(
        self,
        topics: Mapping[int, int],
        sources: Sequence[Source],
        begins: Ints,
        *,
        ignored: Collection[int],
        limit: int,
        wait_s: float,
    ) -> PendingSlices:
        """Returns the slices after `begins`, waiting up to `wait_s` for one. See `SliceQueue` for the arguments."""
        queue, queued = self._queue, (sources, frozenset(ignored))
        if queue is None or queued != self._queued or (begins < queue.begins).any():
            self._queue = None
            queue = SliceQueue(topics, sources, begins, ignored=ignored)
            self._next_offset = self._start_of(queue)
            self._queue, self._queued = queue, queued
        queue.take(begins)
        queue.expect(limit)
        deadline = time.monotonic() + wait_s
        self._fill(queue)
        while not len(queue) and (left_s := deadline - time.monotonic()) > 0:
            with self.writer.changed:
                self.raise_failure()
                if self.writer.end == self._next_offset:
                    self.writer.changed.wait(min(left_s, 0.1))
            self._fill(queue)
            if self.is_growing:
                break
        return queue.pending()

    @property
    def is_full(self) -> bool:
        """Whether the last result of `pending` was as much as a batch can take."""
        return self._queue is not None and self._queue.is_full

    def unstamped(self, begins: Ints) -> Unstamped | None:
        """Counts the log's offsets after `begins` without reading slices. Returns None while the layout changes."""
        lead = self.writer.lead(self._layout, begins)
        return None if lead is None else Unstamped(offsets=int(lead.sum()), requests=int(lead[CONTROL]))

    def _first_offset(self) -> int:
        try:
            return int(self._metadata.earliest([(self.topic, 0)])[0])
        except TopicGone:
            raise log_truncated(self.topic, is_there=False) from None

    def _start_of(self, queue: SliceQueue) -> int:
        """Returns the offset of the log from which to feed a new queue."""
        first, end = self._first_offset(), self.writer.end
        newest = self.writer.key_offset
        if newest >= 0 and (key := find_key(self._read, newest, newest + 1, queue.precedes)) is not None:
            return key.at
        key = find_key(self._read, first, end, queue.precedes)
        return min(first, newest if newest >= 0 else end) if key is None else key.at

    def _read(self, begin: int, end: int) -> Iterable[LogRecord]:
        recent = self.writer.recent(begin, end)
        return self._kafka.read(begin, end) if recent is None else recent

    def _fill(self, queue: SliceQueue) -> None:
        try:
            while not queue.is_full and self._next_offset < (end := self.writer.end):
                end = min(end, self._next_offset + _READ_AT_ONCE)
                for offset, value in self._read(self._next_offset, end):
                    queue.add(offset, value)
                    if queue.is_full:
                        end = offset + 1
                        break
                self._next_offset = end
        except EventsLost:  # Retention has overtaken the job. The next call starts from what is left.
            self._queue, self._next_offset = None, self.writer.end
        if queue.has_gap:
            queue.has_gap = False
            structlog.get_logger().warning(
                "slices are missing",
                topic=self.topic,
                effect="their events are ordered by timestamp, and live subscribers that delivered them may stop",
                remedy="keep slices for as long as stamps",
            )

    def is_written(self, sources: Sequence[Source], begins: Ints, ends: Ints) -> bool:
        """Returns whether the partitions have reached the end offsets of a planned batch.

        Raises StateError if they have not for `BEYOND_S`.
        """
        doubted = np.flatnonzero(ends > begins)
        sample = self._newest_sample()
        if sample is not None and sample.sources == sources:
            doubted = doubted[ends[doubted] > sample.ends[doubted]]
        asked = [sources[index] for index in doubted.tolist()]
        real = self._metadata.ends([(at.topic, at.partition) for at in asked]).tolist() if asked else []
        beyond = [each for each in zip(asked, ends[doubted].tolist(), real, strict=True) if each[1] > each[2]]
        if not beyond:
            self._beyond_s = None
            return True
        self._beyond_s = self._beyond_s or time.monotonic()
        if time.monotonic() - self._beyond_s < BEYOND_S:
            return False
        source, _, end = beyond[0]
        raise StateError(
            f"Slice ends beyond its partition: {self.topic} has {source.topic}[{source.partition}] up to offset "
            f"{self.writer.ends().get(source, end)}, but the partition ends at {end}",
            remedy=f"If Kafka lost records, accept the loss with {repair_command(source.topic, source.partition)}. "
            "If another program wrote to the slice log, revoke its access. Then stop "
            f"the live subscribers and delete the topic {self.topic}. {NEW_LOG}",
        )

    def figures(self) -> SampleStatistics:
        """Returns the sampling statistics."""
        return self._sampler.figures()

    def close(self) -> None:
        """Stops the threads and closes the connections."""
        self._discovery.close()
        self._sampler.stop()
        self.writer.stop()
        self._kafka.close()

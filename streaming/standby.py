"""The standby sampler: keeps the slice log going, without Spark, while the job is not running.

It samples the partitions of the log's newest key record, so it needs no settings of the job and no checkpoint. Any
number of standbys may run, because the log decides the order whoever writes to it. Only the job adds partitions to the
log, so a standby can merely report a new one.

It leaves out a truncated partition until the job samples it again, because a repair abandons every sampled offset.
It also leaves out an event topic for as long as it may not describe it, so that the other topics continue.
"""

import random
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from threading import Event

import structlog

from totalorder.errors import BrokerUnavailable, Error, EventsLost, StateError
from totalorder.kafka.connection.metadata import MetadataClient, TopicGone
from totalorder.kafka.connection.protocol import Cluster
from totalorder.kafka.log.shared import SharedLog, Stopped
from totalorder.sequencer.wire.damage import repair_command
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.records import Layout
from totalorder.streaming.source.by_time.lookups import KafkaTimeClient
from totalorder.streaming.source.sampling import division
from totalorder.streaming.source.sampling.log_marks import combined
from totalorder.streaming.source.sampling.policy import Truncated, denied_topics
from totalorder.streaming.source.sampling.sampler import OffsetSampler
from totalorder.streaming.source.sampling.settings import SamplerSettings
from totalorder.streaming.source.sampling.slice_writer import SliceWriter
from totalorder.streaming.source.sampling.truncation_watch import TruncationWatch

READY = "sampler ready"
_TIMEOUT_S = 10.0
_DELAY_S = (0.05, 0.15)
"""How much longer than two heartbeats a standby waits. It is random, so that two standbys do not keep colliding."""
_CHECK_S, _RETRY_S, _POLL_S = 5.0, 1.0, 0.02


class StandbySampler:
    """Follows a domain's slice log, and samples offsets whenever nobody else does.

    Attributes:
        writer: The current connection to the log, or None while there is none.
        sampler: The offset sampler, or None while another process samples.
        on_connected: Functions that are called with each new `writer`.
    """

    def __init__(
        self, domain: str, bootstrap_servers: str, kafka: Mapping[str, str], settings: SamplerSettings | None = None
    ) -> None:
        self._servers, self._kafka = bootstrap_servers, kafka
        self._settings = settings or SamplerSettings()
        self._topic, self._own_topics = DomainTopics(domain=domain).slices, DomainTopics(domain=domain).own()
        self._log = structlog.get_logger().bind(domain=domain)
        self._stopping = Event()
        self._has_connected = False
        self._watched: Layout | None = None
        self._watch = TruncationWatch(bootstrap_servers, kafka, {}, may_be_denied=self._is_event_topic)
        self._denied: set[str] = set()
        """The topics that were last logged as denied."""
        self._reported: dict[str, int] = {}
        """By topic id, the partition count that was last logged as too high."""
        self.writer: SliceWriter | None = None
        self.sampler: OffsetSampler | None = None
        self.on_connected: list[Callable[[SliceWriter], None]] = []

    def request_stop(self) -> None:
        """Makes `run` return. Any thread or signal handler may call this."""
        self._stopping.set()

    def run(self, *, waits: bool = False) -> None:
        """Runs until a stop is requested. Once connected, or with `waits`, it outlasts outages and a recreated log.

        Raises:
            Error: The domain has no slice log, Kafka cannot be reached at the start, or a permission on one of the
                domain's own topics is missing.
        """
        while not self._stopping.is_set():
            try:
                self._serve()
            except Stopped:
                return
            except (BrokerUnavailable, EventsLost, StateError, TopicGone) as error:
                if not (self._has_connected or waits):
                    raise
                self._log.warning("connecting to the slice log again", reason=str(getattr(error, "what", error)))
                self._stopping.wait(_RETRY_S)

    def _serve(self) -> None:
        """Follows the log until a stop is requested or an error occurs."""
        with ExitStack() as stack:
            metadata = stack.enter_context(closing(MetadataClient(self._servers, self._kafka, timeout_s=_TIMEOUT_S)))
            topic_id = self._topic_id(metadata)
            writer = self._opened(metadata, stack)
            check_s = time.monotonic() + _CHECK_S
            while not self._stopping.wait(_POLL_S):
                writer.raise_failure()
                self._follow_truncations(writer)
                self._sample_if_active(writer)
                if time.monotonic() >= check_s:
                    check_s = time.monotonic() + _CHECK_S
                    if self._topic_id(metadata) != topic_id:
                        raise StateError(f"Slice log was recreated: {self._topic}")
                    if (layout := writer.layout) is not None:
                        cluster = self._describe(metadata, layout)
                        if writer.is_active:
                            self._report_new_partitions(cluster, layout)

    def _is_event_topic(self, topic: str) -> bool:
        return topic not in self._own_topics

    def _describe(self, metadata: MetadataClient, layout: Layout) -> Cluster:
        """Returns the metadata of the log's topics, and logs those whose permission has changed."""
        cluster = metadata.cluster((topic.name for topic, _ in layout.topics), may_be_denied=self._is_event_topic)
        denied = denied_topics(cluster)
        for name in sorted(denied - self._denied):
            self._log.error(
                "topic denied",
                topic=name,
                effect="this sampler omits it, so its events wait and may come after their effects",
                remedy="grant this process's Kafka user Describe on the topic; it retries by itself",
            )
        for name in sorted(self._denied & cluster.topics.keys()):
            self._log.info("topic allowed again", topic=name)
        self._denied = denied
        return cluster

    def _report_new_partitions(self, cluster: Cluster, layout: Layout) -> None:
        found = cluster.topics
        for (name, topic_id), sampled in layout.topics:
            partitions = len(found[name].leaders) if name in found and found[name].topic_id == topic_id else 0
            if partitions > max(sampled, self._reported.get(topic_id, 0)):
                self._reported[topic_id] = partitions
                self._log.warning(
                    "offset samples omit new partitions",
                    topic=name,
                    first_partition=sampled,
                    effect="their events wait for the job, and may come after their effects",
                    remedy="start the job",
                )

    def _topic_id(self, metadata: MetadataClient) -> str:
        found = metadata.topics([self._topic]).get(self._topic)
        if found is None:
            raise StateError(
                f"Domain has no slice log: there is no topic {self._topic} on {self._servers}",
                remedy="Check the domain's name, and run `totalorder sequence` of this release once",
            )
        return found.topic_id

    def _opened(self, metadata: MetadataClient, stack: ExitStack) -> SliceWriter:
        log = SharedLog(
            self._servers, self._kafka, self._topic, timeout_s=_TIMEOUT_S, is_stopping=self._stopping.is_set
        )
        lookups = KafkaTimeClient(self._servers, self._kafka, timeout_s=division.TIMEOUT_S)
        writer = SliceWriter(log, self._topic, lookups, standby_delay_s=random.uniform(*_DELAY_S))
        stack.callback(self._close, writer)
        first, end = (int(ask([(self._topic, 0)])[0]) for ask in (metadata.earliest, metadata.ends))
        writer.open(first, end)
        self._watch.adopt(writer.marks())
        if writer.layout is not None:
            # Find missing permissions now, and not when the job fails: describe the topics, and write once.
            self._describe(metadata, writer.layout)
            writer.is_active = True
        writer.start()
        self.writer, self._has_connected = writer, True
        for listener in self.on_connected:
            listener(writer)
        self._log.info(READY, topic=self._topic)
        return writer

    def _follow_truncations(self, writer: SliceWriter) -> None:
        self._watch.poll(writer.layout.sources if writer.layout else ())
        if not self._watch.truncated:
            return
        truncated, repaired = self._watch.review(writer.ends(), writer.marks())
        if truncated or repaired:
            self._stop_sampling()
        for source, offset in truncated.items():
            remedy = f"to accept the loss of events, run {repair_command(source.topic, source.partition)}"
            self._log.error("partition truncated", **source._asdict(), truncated_at=offset, remedy=remedy)

    def _sample_if_active(self, writer: SliceWriter) -> None:
        layout = writer.layout
        if layout is None or not writer.is_active:
            if self._stop_sampling():
                self._log.info("another process is sampling; standing by")
            return
        if self.sampler is None:
            self._log.info("sampling", partitions=len(layout.sources))
            self.sampler = OffsetSampler(
                self._servers, self._kafka, self._settings, on_look=writer.on_sample, may_be_denied=self._is_event_topic
            )
            self.sampler.start()
        if layout is not self._watched:
            self._watched = layout
            self.sampler.watch(self._watch.intact(layout.sources), marks=combined(self._watch.marks(), writer.marks()))
        failure: Error | None = self.sampler.failure
        if isinstance(failure, Truncated):
            self._watch.truncated |= failure.first_lost
        elif failure is not None:
            raise failure

    def _stop_sampling(self) -> bool:
        sampler, self.sampler, self._watched = self.sampler, None, None
        if sampler is not None:
            sampler.stop()
        return sampler is not None

    def _close(self, writer: SliceWriter) -> None:
        self._stop_sampling()
        self._watch.close()
        writer.stop()
        self.writer = None

"""Continues the slice log from the driver while the query starts, restarts or stops (ADR 67).

It writes only what the source's sampler would: after the same checks, and only if the log has the job's layout. Its
records count as a standby's, so that a job whose query keeps failing does not appear to be running.
"""

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from threading import Event, Thread

import structlog

from totalorder.config import Settings
from totalorder.errors import BrokerUnavailable, Error
from totalorder.jobs.spark.worker_errors import text_of
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.log.shared import SharedLog, Stopped
from totalorder.sequencer.wire.slices.records import Layout
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.driver.truncation_guard import TruncationGuard
from totalorder.streaming.source.by_time.lookups import KafkaTimeClient
from totalorder.streaming.source.sampling import division
from totalorder.streaming.source.sampling.log_marks import combined, unrepaired
from totalorder.streaming.source.sampling.sampler import OffsetSampler
from totalorder.streaming.source.sampling.settings import SamplerSettings
from totalorder.streaming.source.sampling.slice_writer import SliceWriter

NOT_SAMPLING = "not sampling until the query runs"
_POLL_S, _RETRY_S = 0.05, 1.0
_STOP_S = 2.0
"""A thread that takes longer to stop is waiting for a broker, and writes nothing more."""


class InterimSampler:
    """Samples in a thread. A failure only ends the sampling, because the source or the guard reports its cause."""

    def __init__(self, settings: Settings, guard: TruncationGuard, is_relieved: Callable[[], bool]) -> None:
        """The thread ends by itself once `is_relieved()`, which means that the source is sampling."""
        self._settings, self._guard, self._is_relieved = settings, guard, is_relieved
        self._log = structlog.get_logger().bind(domain=settings.domain)
        self._closing = Event()
        self._thread = Thread()

    @property
    def is_running(self) -> bool:
        """Whether the thread is sampling or trying to."""
        return self._thread.is_alive()

    def start(self, record: DomainRecord) -> None:
        """Starts the thread, unless it is running."""
        if not self.is_running:
            self._thread = Thread(target=self._run, args=(record,), name="totalorder-interim", daemon=True)
            self._thread.start()

    def close(self) -> None:
        """Stops sampling for good."""
        self._closing.set()
        if self.is_running:
            self._thread.join(_STOP_S)

    def _is_needed(self) -> bool:
        return not (self._closing.is_set() or self._is_relieved())

    def _run(self, record: DomainRecord) -> None:
        while self._is_needed():
            try:
                with ExitStack() as stack:
                    self._sample(record, stack)
            except BrokerUnavailable:
                self._closing.wait(_RETRY_S)
                continue
            except Stopped:
                pass
            except Exception as error:  # A remote checkpoint raises Java's errors.
                self._log.info(NOT_SAMPLING, reason=error.what if isinstance(error, Error) else text_of(error)[:200])
            return

    def _sample(self, record: DomainRecord, stack: ExitStack) -> None:
        settings = self._settings
        metadata = MetadataClient(settings.bootstrap_servers, settings.kafka, timeout_s=settings.broker_timeout_s)
        stack.enter_context(closing(metadata))
        writer = self._open_log(metadata, stack)
        if (layout := writer.layout) is None:  # Only the source starts a new log.
            return

        self._guard.check()
        self._require_current(layout, record, metadata)
        if not self._is_needed():
            return
        sampler = self._start_sampler(layout, record, writer, stack)

        checked_s = time.monotonic()
        while self._is_needed() and writer.layout is layout:
            self._guard.check()
            sampler.newest()
            writer.raise_failure()
            if time.monotonic() >= checked_s + settings.topic_poll_s:
                checked_s = time.monotonic()
                self._guard.save_if_due()
                self._require_current(layout, record, metadata)
            self._closing.wait(_POLL_S)

    def _open_log(self, metadata: MetadataClient, stack: ExitStack) -> SliceWriter:
        settings, topic = self._settings, self._settings.own_topics.slices
        log = SharedLog(
            settings.bootstrap_servers,
            settings.kafka,
            topic,
            timeout_s=settings.broker_timeout_s,
            is_stopping=self._closing.is_set,
        )
        lookups = KafkaTimeClient(settings.bootstrap_servers, settings.kafka, timeout_s=division.TIMEOUT_S)
        writer = SliceWriter(log, topic, lookups, is_interim=True)
        stack.callback(writer.stop)
        first, end = (int(request([(topic, 0)])[0]) for request in (metadata.earliest, metadata.ends))
        writer.open(first, end)
        return writer

    def _start_sampler(
        self, layout: Layout, record: DomainRecord, writer: SliceWriter, stack: ExitStack
    ) -> OffsetSampler:
        settings = self._settings
        sampler = OffsetSampler(
            settings.bootstrap_servers,
            settings.kafka,
            SamplerSettings.of(settings),
            on_look=writer.on_sample,
            quiet=True,
        )
        stack.callback(sampler.stop)
        sampler.watch(layout.sources, marks=combined(self._guard.marks(), unrepaired(writer.marks(), record.damaged)))
        sampler.expect(record.event_topics)  # The source adds a new partition when it starts.
        writer.start()
        sampler.start()
        return sampler

    def _require_current(self, layout: Layout, record: DomainRecord, metadata: MetadataClient) -> None:
        """Raises Error if the source will change the layout. A new partition's events would otherwise come late."""
        ids = {topic.name: topic.topic_id for topic in record.numbered() if topic.state == "read"}
        found = {(name, topic.topic_id): len(topic.leaders) for name, topic in metadata.topics(ids).items()}
        logged = {(topic.name, topic.topic_id): partitions for topic, partitions in layout.topics}
        if logged != found or logged.keys() != set(ids.items()):
            raise Error("The topics or their partitions have changed")

        if layout.incarnation != record.incarnation:
            raise Error("The slice log was written with another checkpoint")
        if layout.topic_order != record.orders[-1] or layout.backlog_above > self._settings.max_events_per_batch:
            raise Error("topic_order or max_events_per_batch has changed")

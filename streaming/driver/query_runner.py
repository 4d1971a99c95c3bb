"""Starts and stops the job's streaming query, and decides whether a failed query may restart."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from pyspark.sql import SparkSession
from pyspark.sql.streaming.query import StreamingQuery
from structlog.typing import FilteringBoundLogger

from totalorder.config import Settings
from totalorder.errors import Error
from totalorder.jobs.spark.watchdog import Watchdog
from totalorder.jobs.spark.worker_errors import (
    failure_message,
    is_refused_for_now,
    is_transient_failure,
    log_trace,
)
from totalorder.jobs.storage.files import FileStore, HadoopStore
from totalorder.kafka.retry import RetryDeadline
from totalorder.sequencer.wire.signing import Signatures
from totalorder.streaming.checkpoint.directory import QUERY, logged_end, read_seed
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.checkpoint.mailbox import SourceMailbox
from totalorder.streaming.checkpoint.replay import EarlierOutput
from totalorder.streaming.checkpoint.runs import OwnRun, Run, path_of
from totalorder.streaming.driver import cuts_per_trigger, permits
from totalorder.streaming.driver.batch_limit import next_limit
from totalorder.streaming.driver.record_keeper import RecordKeeper, first_names
from totalorder.streaming.query.progress import BatchProgress, ProgressReader
from totalorder.streaming.source.pace import INTERVAL_S
from totalorder.streaming.source.settings import SourceSettings

if TYPE_CHECKING:
    from totalorder.streaming.query.sink import TriggerSink

READY = "sequencer ready"
"""The log event that announces that the job can process its first batch."""
_READY_POLL_S = 0.02
_BATCH_GRACE_S = 20.0
_READY_TIMEOUT_S = 120.0
_RESTARTS_S = 300.0
"""How long the job keeps restarting a query that fails with transient errors and completes no batch."""
_RESTART_PAUSE_S = 1.0


def query_checkpoint(settings: Settings, store: FileStore) -> str:
    """Returns the location of Spark's part of the checkpoint."""
    root = store.root if isinstance(store, Run) else store
    location = root.root if isinstance(root, HadoopStore) else str(Path(settings.checkpoint_dir).absolute())
    return f"{path_of(store, location)}/{QUERY}"


class QueryRunner:
    """Runs one query at a time. `within` marks a blocking call to Spark for the watchdog.

    `on_restart` is called as soon as a failed query is known to restart.

    Attributes:
        query: The current query, if one was started and has not been stopped.
        is_ready: Whether that query has finished its first trigger.
    """

    _spark: SparkSession
    _keeper: RecordKeeper

    def __init__(
        self,
        settings: Settings,
        log: FilteringBoundLogger,
        *,
        stopping: threading.Event,
        watchdog: Watchdog,
        within: Callable[[str], contextlib.AbstractContextManager[None]],
        on_restart: Callable[[], None],
    ) -> None:
        self.query: StreamingQuery | None = None
        self.is_ready = False
        self._settings = settings
        self._log = log
        self._stopping = stopping
        self._watchdog = watchdog
        self._within = within
        self._on_restart = on_restart
        self._pace: str | None = None
        self._mailbox: SourceMailbox | None = None
        self._progress: ProgressReader | None = None
        self._sink: TriggerSink | None = None
        self._has_worked = False
        self._restarts = RetryDeadline(_RESTARTS_S, apart_s=_RESTARTS_S)

    def reset(self) -> None:
        """Discards a query that has ended."""
        if self.query is not None:
            self.query.stop()  # Its name is taken until its thread has exited.
        self.query, self.is_ready = None, False
        self.remove_mailbox()

    def start(self, spark: SparkSession, keeper: RecordKeeper, signatures: Signatures | None) -> None:
        """Starts the query and waits until it is ready, unless a stop was requested."""
        if self._stopping.is_set():
            return
        # Sampling must not wait for pandas and numba.
        from totalorder.streaming.query.plan import start_query
        from totalorder.streaming.query.sink import TriggerSink

        self._spark, self._keeper = spark, keeper
        self._mailbox = SourceMailbox.make()
        self._mailbox.give_record(keeper.record)
        where = path_of(keeper.store, self._settings.checkpoint_dir)
        self._mailbox.give_logged_end(logged_end(keeper.store, where))
        if (seed := read_seed(keeper.store, keeper.record, where)) is not None:
            self._mailbox.give_seed(seed)
        self._mailbox.give_limit(next_limit(self._settings))
        if isinstance(run := keeper.store, OwnRun):
            run.confirm()  # A successor may have removed the files that were just read.
            self._mailbox.needs_permits.touch()
            threading.Thread(
                target=permits.serve, args=(run, self._mailbox), name="totalorder-permits", daemon=True
            ).start()
        source = SourceSettings.of(self._settings, str(self._mailbox.folder))
        self._sink = TriggerSink(spark, source, signatures, stamps_partitions=self._settings.stamps_partitions)
        serve = partial(cuts_per_trigger.serve, spark, self._mailbox, self._sink.read)
        threading.Thread(target=serve, name="totalorder-reads", daemon=True).start()
        with self._within("query start-up"):
            self.query = start_query(
                spark,
                self._settings,
                keeper.record,
                handover=self._mailbox,
                earlier=EarlierOutput(at_start=keeper.written, settings=self._settings),
                signatures=signatures,
                checkpoint=query_checkpoint(self._settings, keeper.store),
                sink=self._sink,
            )
        self._progress = ProgressReader(self.query, self._mailbox.looks)
        self._await_ready(self.query)

    def check_ready(self, query: StreamingQuery) -> bool:
        """Returns whether the first trigger has finished and a Python worker has responded.

        In a new domain the first trigger runs an empty batch, which also warms up Spark.
        """
        if not self.is_ready and query.isActive and self._is_first_trigger_over(query):
            if self._keeper.record.operator == "transformWithState":
                from totalorder.streaming.query.warmup import await_worker

                with self._within("query start-up"):
                    await_worker(self._spark, query)
            self.is_ready = True
            topics = first_names(self._keeper.record.event_topics)
            hint = "the first batch takes a few more seconds, or up to a minute on a busy machine"
            self._log.info(READY, topics=topics, checkpoint=self._settings.checkpoint_dir, then=hint)
        return self.is_ready

    def finished_batches(self) -> Iterator[BatchProgress]:
        """Yields the progress since the last call. Any progress resets the deadline for restarts."""
        if self._progress is None:
            return
        for batch in self._progress.read():
            self._restarts.end()
            self._has_worked |= batch.figures["is_batch"]
            self._adapt_limit(batch)
            self._adapt_pace(batch)
            yield batch

    def _adapt_limit(self, batch: BatchProgress) -> None:
        if self._mailbox is not None and batch.figures["is_batch"]:
            took_ms = batch.durations_ms.get("triggerExecution", 0)
            events, topics = batch.trigger_events // batch.cuts, batch.figures["topics"]
            limit = next_limit(self._settings, events=events, took_ms=took_ms, cuts=batch.cuts, topics=topics)
            if limit != self._mailbox.limit(self._settings.max_events_per_batch):
                self._mailbox.give_limit(limit)

    def _adapt_pace(self, batch: BatchProgress) -> None:
        if self._mailbox is None or self._settings.trigger_ms != "auto":
            return
        by_stamps = batch.figures["by_stamps"]
        self._mailbox.give_awaited(is_awaited=by_stamps is not None)

        reason = "no subscription waits for stamps" if by_stamps is None else f"subscription {by_stamps} is not live"
        if reason != self._pace:
            self._pace = reason
            self._log.info("pace", interval_s=INTERVAL_S if by_stamps is None else 0, reason=reason)

    def is_sampling(self) -> bool:
        """Returns whether the query's source samples offsets and is not about to stop. Any thread may call this."""
        mailbox = self._mailbox
        return mailbox is not None and mailbox.sampler_started.exists() and not self._stopping.is_set()

    def update_record(self, record: DomainRecord) -> None:
        """Passes a saved record to the source, if there is one."""
        if self._mailbox is not None:
            self._mailbox.give_record(record)

    def take_topics_changed(self) -> bool:
        """Returns whether the source has reported a topic change since the last call."""
        return self._mailbox is not None and self._mailbox.take_topics_changed()

    def failure_text(self, query: StreamingQuery) -> str:
        """Returns the message of the error that ended the query."""
        failure = (self._sink.failure if self._sink else None) or query.exception()
        return "the query ended without an error" if failure is None else failure_message(failure)

    def pause_or_raise(self, error: Error, text: str) -> None:
        """Pauses and returns if the query may be restarted, otherwise raises `error`. `text` is Spark's message."""
        self._watchdog.require_movement()
        is_transient = is_transient_failure(text) or is_refused_for_now(text, has_worked=self._has_worked)
        if is_transient and self._restarts.tolerates(time.monotonic()):
            left_s = round(self._restarts.left_s)
            self._log.warning("starting the query again", reason=error.what, gives_up_in_s=left_s)
            self.remove_mailbox()
            self._on_restart()
            self._stopping.wait(_RESTART_PAUSE_S)
            return
        log_trace(self._log, text)
        raise error

    def stop(self) -> None:
        """Waits for the current batch, then stops the query. A slow batch is aborted and runs again later."""
        query = self.query
        if query is None:
            return
        if self._mailbox is not None:
            with contextlib.suppress(OSError):  # The disk may be full.
                self._mailbox.stop_requested.touch()

        deadline = time.monotonic() + _BATCH_GRACE_S
        while query.isActive and query.status["isTriggerActive"] and time.monotonic() < deadline:
            time.sleep(0.005)
        query.stop()
        self.query = None

    def remove_mailbox(self) -> None:
        """Deletes the files that the driver shares with the source, and cancels the reads that it has requested."""
        if self._mailbox is not None:
            self._mailbox.remove()
            self._mailbox = None
        if self._sink is not None:
            self._sink.close()
            self._sink = None

    def _await_ready(self, query: StreamingQuery) -> None:
        """Waits until the query is ready or has ended, a stop is requested, or the timeout expires."""
        deadline = time.monotonic() + _READY_TIMEOUT_S
        while not self.check_ready(query) and query.isActive and not self._stopping.wait(_READY_POLL_S):
            self._watchdog.require_movement()
            if time.monotonic() > deadline:
                self._log.warning("the first batch is slow", waited_s=_READY_TIMEOUT_S)
                return

    def _is_first_trigger_over(self, query: StreamingQuery) -> bool:
        """Returns whether the first trigger has finished, with or without a batch."""
        assert self._mailbox is not None
        return query.lastProgress is not None or self._mailbox.first_trigger_over.exists()

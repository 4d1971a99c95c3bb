"""Runs the job: takes the checkpoint, runs the preflight checks, starts Spark and the query, and monitors topics."""

import contextlib
import math
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import structlog
from py4j.protocol import Py4JError
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession
from pyspark.sql.streaming.query import StreamingQuery

from totalorder.config import Settings
from totalorder.errors import Error, StateError
from totalorder.jobs.reading.reader import check_job_settings
from totalorder.jobs.spark.session import is_hosted, prepare, quietly, start_session, stop_session
from totalorder.jobs.spark.stall_detector import StallDetector
from totalorder.jobs.spark.watchdog import Status, Watchdog, ask
from totalorder.jobs.spark.worker_errors import error_from, explained, text_of
from totalorder.jobs.storage.checkpoint_lock import LOCK, CheckpointLock
from totalorder.jobs.storage.files import CopyingStore, FileStore, HadoopStore, files_of
from totalorder.jobs.topics.stop_note import write_note
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.retry import BrokerMonitor, retry_until
from totalorder.local.spark_versions import check_session
from totalorder.sequencer.wire.signing import Signatures
from totalorder.settings.control_keys import read_signatures
from totalorder.streaming.checkpoint import runs
from totalorder.streaming.checkpoint.directory import settle
from totalorder.streaming.driver.batch_log import BatchLog
from totalorder.streaming.driver.interim_sampler import InterimSampler
from totalorder.streaming.driver.old_shards import copy_or_convert, has_old_shards
from totalorder.streaming.driver.query_runner import QueryRunner, query_checkpoint
from totalorder.streaming.driver.record_keeper import RecordKeeper
from totalorder.streaming.driver.snapshots import Snapshots
from totalorder.streaming.driver.startup import Startup
from totalorder.streaming.driver.truncation_guard import TruncationGuard
from totalorder.streaming.query.progress import BatchProgress

_ALIVE_POLL_S = 0.25
_OUTAGE_POLL_S = 2.0
_FORMER_DRIVER_S = 60.0
"""How long to wait for the JVM of a killed driver to exit."""


@dataclass(frozen=True, kw_only=True)
class Processed:
    """Totals for this run of the job.

    Attributes:
        batches: Completed batches.
        events: Events that were stamped.
        controls: Control records that were processed.
        unroutable: Events that were skipped because their pub/sub topic could not be determined.
        unsigned: Control records that were rejected because they had no valid signature.
        g: The last global sequence number that was assigned.
    """

    batches: int = 0
    events: int = 0
    controls: int = 0
    unroutable: int = 0
    unsigned: int = 0
    g: int = 0


class Sequencer:
    """One run of the sequencer job.

    Call `start`, then `wait` or `stop`, or use the object as a context manager.

    Args:
        settings: The job's settings.
        spark: A running session. The job copies its settings into a session of its own,
            and leaves it unchanged and running. The default is the session that the platform supplies. Without one, the
            job starts and stops Spark itself.
        on_abandoned: Called with the error if the job has failed and one of its threads is stuck in a call to Spark. A
            process that only runs the job should exit at that point.

    Attributes:
        settings: The job's settings.
        processed: Totals for this run.
        on_batch: Functions that are called with each finished batch, in the job's monitoring thread.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        spark: SparkSession | None = None,
        on_abandoned: Callable[[Error], None] = lambda _: None,
    ) -> None:
        self.settings = settings
        self.processed = Processed()
        self.on_batch: list[Callable[[BatchProgress], None]] = []
        self._given_spark = spark
        self._spark: SparkSession | None = None
        self._log = structlog.get_logger().bind(domain=settings.domain)
        self._stopping = threading.Event()
        self._done = threading.Event()
        self._failure: Error | None = None
        self._lock: CheckpointLock | None = None
        self._run: runs.OwnRun | None = None
        self._ends: list[tuple[str, Callable[[], None]]] = []
        """The named steps that release what the job has opened. They run in reverse order."""
        self._guard: TruncationGuard | None = None
        self._interim: InterimSampler | None = None
        self._signatures: Signatures | None = None
        self._watcher: threading.Thread | None = None
        self._broker = BrokerMonitor(self._log)
        self._stall_detector = StallDetector(self._log, settings.standstill_timeout_s)
        owns_java = spark is None and not is_hosted()
        self._watchdog = Watchdog(self, self._stall_detector, self._log, owns_java=owns_java)
        self._runner = QueryRunner(
            settings,
            self._log,
            stopping=self._stopping,
            watchdog=self._watchdog,
            within=self._within,
            on_restart=self._sample,
        )
        self._on_abandoned = on_abandoned
        self._step: str | None = None
        self._newest: int | None = None
        self._batches = BatchLog(self._log, verbose=settings.verbose, stood_s=self._stall_detector.take_longest_s)

    def __enter__(self) -> "Sequencer":
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Starts the job and returns when it is ready for the first batch.

        If Spark needs more than two minutes, this returns earlier, and the job logs `sequencer ready` once it is ready.

        Raises:
            PreflightFailed: The topics, the checkpoint or the settings do not allow the job to run.
            BrokerUnavailable: Kafka did not respond in time.
            StateError: The checkpoint is damaged, another job has locked it, or a later one has taken it over.
        """
        self._watchdog.start()
        try:
            self._prepare()
            self._start_query()
            while not self._is_running():
                self._start_query()
        except BaseException as error:
            # Translate the error before stopping the JVM, which has to supply the cause.
            failure = self._explained(error) if isinstance(error, Exception) else error
            self._release()
            write_note(self.settings, failure)
            self._done.set()
            if not self._stopping.is_set() or not isinstance(failure, Error) or failure is self._watchdog.verdict:
                raise failure from (error.__cause__ if failure is error else error)
            self._log.warning("stopped before it was ready", reason=failure.what)
            return
        self._watcher = threading.Thread(target=self._watch, name="totalorder-watch", daemon=True)
        self._watcher.start()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits for the job to end.

        Args:
            timeout_s: The maximum number of seconds to wait, or None to wait indefinitely.

        Returns:
            True if the job has ended, or False if it is still running after `timeout_s`.

        Raises:
            Error: The error that made the job fail.
        """
        ended = self._done.wait(timeout_s)
        if ended and self._failure is not None:
            raise self._failure
        return ended

    def stop(self) -> None:
        """Stops the job after the current batch.

        A batch that takes more than 20 s to finish is aborted and runs again at the next start.
        """
        self._stopping.set()
        if self._watcher is not None:
            self._done.wait()

    @property
    def is_ready(self) -> bool:
        """Whether the query is running and has finished its first trigger."""
        return self._runner.is_ready and not self._stopping.is_set()

    @property
    def query(self) -> StreamingQuery | None:
        """The current streaming query, if there is one. The `streams` of a supplied session do not list it."""
        return self._runner.query

    @property
    def broker_is_away(self) -> bool:
        """Whether the last request to Kafka went unanswered. The job retries for a limited time."""
        return self._broker.is_unreachable

    @property
    def stands_still_s(self) -> float:
        """The duration of the current stall in seconds once it has been logged, otherwise 0."""
        return self._stall_detector.lasts_s

    def request_stop(self) -> None:
        """Requests a stop and returns immediately. Signal handlers can call this."""
        self._stopping.set()

    # --- start --------------------------------------------------------------------------------------------------------

    def _prepare(self) -> None:
        settings = self.settings
        # Validate the client settings and keys first, so that errors appear before Spark starts.
        check_job_settings(settings.bootstrap_servers, settings.kafka)
        self._signatures = read_signatures(settings.control_key_file, settings.domain)
        self._snapshots = Snapshots(settings, self._log, keys=self._signatures.prints if self._signatures else ())
        if self._given_spark is None:
            prepare(settings.master, settings.spark, checkpoint_dir=settings.checkpoint_dir)
        else:
            check_session(self._given_spark)
        if settings.checkpoint_is_local:
            self._lock = CheckpointLock(Path(settings.checkpoint_dir), _FORMER_DRIVER_S)
            self._ends.append(("unlock", self._lock.release))
        else:
            self._session()
        topics = TopicAdmin(settings)
        self._ends.append(("close_topics", topics.close))
        store = self._own_files(files_of(settings.checkpoint_dir, self._session), topics)
        self._keeper = RecordKeeper(settings, self._log, store, topics, on_change=self._runner.update_record)
        startup = Startup(settings, self._log, self._keeper, self._signatures)
        retry_until(startup.run, settings.broker_timeout_s, self._stopping)
        self._guard = TruncationGuard(settings, store)
        self._ends.append(("close_guard", self._guard.close))
        retry_until(
            partial(self._guard.start, self._keeper.record, self._stopping), settings.broker_timeout_s, self._stopping
        )
        settle(store, query_checkpoint(settings, store))
        self._interim = InterimSampler(settings, self._guard, self._runner.is_sampling)
        self._ends.append(("stop_sampling", self._interim.close))

    def _own_files(self, root: CopyingStore, topics: TopicAdmin) -> FileStore:
        """Returns the checkpoint's files, after taking them over unless the lock alone excludes other drivers."""
        settings, has_runs = self.settings, runs.has_runs(root)
        if settings.checkpoint_is_local and not has_runs and not has_old_shards(root, settings.checkpoint_dir):
            return root

        # A driver with wrong settings must fail before it fences one that works.
        keeper = RecordKeeper(settings, self._log, runs.current(root), topics, on_change=lambda _: None)
        startup = Startup(settings, self._log, keeper, self._signatures)
        retry_until(startup.check, settings.broker_timeout_s, self._stopping)

        with self._within("the takeover of the checkpoint"), contextlib.ExitStack() as stack:
            if not has_runs and isinstance(root, HadoopStore) and root.scheme == "file" and LOCK in root.names(""):
                # A driver that was given this directory as a path relies on the lock.
                stack.enter_context(CheckpointLock(Path(root.path), _FORMER_DRIVER_S))
            self._run = runs.take_over(root, partial(copy_or_convert, settings, self._session))
        self._log.info("checkpoint taken over", folder=self._run.folder)
        return self._run

    def _replacement(self) -> Error | None:
        """Returns the error for a driver that has been replaced. If the store fails, the next batch reports that."""
        try:
            if self._run is not None:
                self._run.confirm()
        except runs.Replaced as error:
            return error
        except Error, PySparkException, Py4JError, OSError:
            pass
        return None

    def _require_current(self) -> None:
        if (error := self._replacement()) is not None:
            raise error

    def _sample(self) -> None:
        """Continues the slice log from this process, until the source of a query does."""
        if self._interim is not None:
            self._interim.start(self._keeper.record)

    @property
    def _disks(self) -> tuple[str, ...]:
        """The local directories that the job writes to."""
        settings = self.settings
        temporary = settings.spark.get("spark.local.dir", tempfile.gettempdir()).split(",")
        return (settings.checkpoint_dir, *temporary) if settings.checkpoint_is_local else tuple(temporary)

    def _session(self) -> SparkSession:
        if self._spark is None:
            fd = self._lock.fd if self._lock else None
            with self._within("Spark start-up"):
                self._spark = start_session(
                    self.settings, beside=self._given_spark, inherited_fd=fd, stopping=self._stopping
                )
            self._ends.append(("stop_spark", partial(stop_session, self._spark)))
        return self._spark

    def _start_query(self) -> None:
        """Starts the query and waits until it is ready, unless a stop was requested."""
        self._runner.reset()
        try:
            if not self._stopping.is_set():
                self._sample()
                self._runner.start(self._session(), self._keeper, self._signatures)
        except (PySparkException, Py4JError) as error:
            failure, text = self._explained(error), text_of(error)
            with quietly("stop_query", self._log):
                self._stop_query()
            self._runner.pause_or_raise(failure, text)

    # --- while it runs ------------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        check_at = time.monotonic() + self.settings.topic_poll_s
        try:
            while not self._stopping.wait(_ALIVE_POLL_S):
                self._watchdog.require_movement()
                self._report()
                if self._guard is not None:
                    self._guard.check()
                if not self._is_running():
                    self._start_query()
                elif time.monotonic() >= check_at or self._runner.take_topics_changed():
                    self._require_current()
                    answered = self._broker.answers(self._check_topics)
                    check_at = time.monotonic() + min(
                        self.settings.topic_poll_s, math.inf if answered else _OUTAGE_POLL_S
                    )
                elif self._snapshots.is_due:
                    self._broker.answers(self._handle_snapshots)
            self._sample()  # Only a job that stops on request samples during its shutdown.
        except Exception as error:
            failure = self._explained(error)
            if not self._stopping.is_set():
                self._failure = failure
        finally:
            try:
                self._release()
                if self._failure is not None:
                    write_note(self.settings, self._failure)
            finally:
                self._failure = self._failure or self._watchdog.verdict  # The shutdown itself may have stalled.
                self._done.set()

    def _check_topics(self) -> None:
        self._keeper.check_topics()
        if self._guard is not None:
            self._guard.follow(self._keeper.record)

    def _handle_snapshots(self) -> None:
        self._snapshots.advance(self._keeper.record, self._keeper.store, self._keeper.topics)

    def _is_running(self) -> bool:
        """Returns False if the query has ended and a restart may help. Raises the query's error if it would not.

        The cause cannot be determined while Kafka is unreachable, so this returns True and the caller tries again.
        """
        query = self._runner.query
        if self._stopping.is_set():
            return True
        if query is None:
            return False
        if query.isActive:
            self._runner.check_ready(query)
            return True
        self._require_current()
        text = self._runner.failure_text(query)
        # A topic change may be the cause. A batch replayed without that topic must match the stamps already written.
        before = self._keeper.record
        if not self._broker.answers(self._keeper.refresh_before_restart):
            return True
        if self._keeper.record != before:
            self._log.warning("starting the query again", reason="a topic was deleted or events were lost")
        else:
            self._runner.pause_or_raise(error_from(text, self._disks), text)
        return False

    def _note_skipped(self, skipped: Sequence[Mapping[str, Any]]) -> None:
        """Logs the losses that a batch recorded in the total order."""
        for loss in skipped:
            self._log.error("loss recorded", topic=loss["topic"], id=loss["topic_id"], g=loss["g"], lost=loss["lost"])

    def _explained(self, error: Exception) -> Error:
        """Converts an exception to a totalorder error. A stall or a takeover is the real cause, if there was one."""
        return self._watchdog.verdict or self._replacement() or explained(error, "the sequencer", self._disks)

    # --- interface for the watchdog -----------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _within(self, step: str) -> Iterator[None]:
        """Marks a blocking call to Spark, so that the watchdog can name it if it stalls."""
        self._step = step
        try:
            yield
        finally:
            self._step = None

    def ask(self) -> Status:
        """See `watchdog.MonitoredJob`."""
        return ask(self._runner.query)

    def step(self, status: Status) -> str | None:
        """See `watchdog.MonitoredJob`."""
        if self._step is not None or status.where is None:
            return self._step
        batch = "the first batch since the start" if self._newest is None else f"the batch after batch {self._newest}"
        return None if self.broker_is_away else f"{batch}, {status.where}"

    def abandon(self, error: Error) -> None:
        """See `watchdog.MonitoredJob`. The lock is kept, because the unresponsive JVM could resume and write."""
        self._failure = error
        self._done.set()
        self._on_abandoned(error)

    def _report(self) -> None:
        """Logs and counts the batches that have finished."""
        for batch in self._runner.finished_batches():
            self._snapshots.note(batch)
            if batch.figures["is_batch"]:
                self._newest = batch.figures["batch"]
                self._count(batch.figures)
                self._keeper.note_retired(batch.figures["retired"])
                self._note_skipped(batch.figures["skipped"])
                self._batches.add(batch)
                for listener in self.on_batch:
                    listener(batch)
        self._batches.log_if_due()

    def _count(self, figures: dict[str, Any]) -> None:
        before = self.processed
        if figures["g_last"] < before.g:
            raise StateError("Global sequence number went backwards", remedy="Stop the job and inspect the checkpoint")
        self.processed = Processed(
            batches=before.batches + 1,
            events=before.events + figures["events"],
            controls=before.controls + figures["controls"],
            unroutable=before.unroutable + figures["unroutable"],
            unsigned=before.unsigned + figures["unsigned"],
            g=figures["g_last"],
        )

    # --- end ----------------------------------------------------------------------------------------------------------

    def _stop_query(self) -> None:
        """Stops the query and reports its last batches."""
        if self._runner.query is not None:
            self._runner.stop()
            self._report()
            self._runner.remove_mailbox()

    def _release(self) -> None:
        with self._within("the shutdown"):
            self._end()
        self._watchdog.stop()

    def _end(self) -> None:
        for name, step in (
            ("stop_query", self._stop_query),
            ("remove_mailbox", self._runner.remove_mailbox),
            ("flush", self._batches.flush),
            *reversed(self._ends),
        ):
            with quietly(name, self._log):
                step()
        self._ends.clear()
        with contextlib.suppress(OSError):  # Under spark-submit, the log pipe closes when the JVM exits.
            self._log.info("sequencer stopped", batches=self.processed.batches, g=self.processed.g)

"""Runs the lineage job: takes the lock, checks the topics, starts Spark and runs one streaming query.

The query reads the cuts, stamps, grants and receipts topics. The tables are the job's checkpoint: each start reads its
offsets from them. Spark's own checkpoint lasts only as long as the query (docs/adr/0049).
"""

import contextlib
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

import structlog
from py4j.protocol import Py4JError
from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming.query import StreamingQuery

from totalorder.common.wait_notice import while_long
from totalorder.errors import BrokerUnavailable, Contradiction, Error, EventsLost, SettingsError, StateError
from totalorder.jobs.spark import pinned
from totalorder.jobs.spark.input_rows import add_input_rows
from totalorder.jobs.spark.process_io import configure_logging, end_process, listen
from totalorder.jobs.spark.session import StartStopped, is_hosted, prepare, quietly
from totalorder.jobs.spark.stall_detector import StallDetector
from totalorder.jobs.spark.supplied import apply, isolated
from totalorder.jobs.spark.watchdog import Status, Watchdog, ask
from totalorder.jobs.spark.worker_errors import (
    error_from,
    explained,
    failure_message,
    is_no_room,
    is_refused_for_now,
    log_trace,
    text_of,
)
from totalorder.jobs.storage.checkpoint_lock import CheckpointLock
from totalorder.jobs.storage.files import files_of
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.jobs.topics.output_tail import read_written
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.log.reader import LogReader
from totalorder.kafka.retry import OUTAGE_S, RetryDeadline, retry_until
from totalorder.local.spark_versions import check_session
from totalorder.sinks import delta_api, tables
from totalorder.sinks.audit import retention
from totalorder.sinks.audit.continuous import ContinuousAudit
from totalorder.sinks.audit.evidence import Evidence
from totalorder.sinks.audit.progress import ProgressFiles
from totalorder.sinks.audit.query.spark_engine import shuffle_conf
from totalorder.sinks.compaction import Compactor, Due
from totalorder.sinks.reading import source
from totalorder.sinks.reading.damage import AcceptedDamage
from totalorder.sinks.reading.headings import Heading
from totalorder.sinks.reading.history import HistoryGuard, check_floor
from totalorder.sinks.reading.source import CatchUpProgress
from totalorder.sinks.schema import PROOFS_NAME, TABLES
from totalorder.sinks.session import QUICK, end_session, start_delta_session
from totalorder.sinks.settings import LineageSettings
from totalorder.sinks.tables import LineageTables, Stopped
from totalorder.sinks.tasks.executors import Executors, start_workers
from totalorder.sinks.writer import LineageWriter, RowCounts

READY = "lineage ready"
"""The log event that reports that the query is running."""
_REFUSALS_S, _REFUSAL_PAUSE_S = 300.0, 1.0
"""How long the job keeps restarting a query whose login is refused, and the pause before each restart."""
_POLL_S = 0.2
_FEW_EVENTS = 50_000
"""Up to this many events, interpreting the queries takes less time than compiling them."""
_FORMER_DRIVER_S = 60.0
"""How long to wait for the JVM of a killed job to exit."""
_ADAPTIVE = "spark.sql.adaptive.enabled"
SPARK = {
    "spark.driver.memory": "2g",
    # Full JIT compilation pays off for the code that runs for each row. The high thresholds keep it away from the query
    # planner, where it would take a fifth of the CPU time of a backlog.
    "spark.driver.extraJavaOptions": (
        "-XX:+UseParallelGC -XX:Tier4InvocationThreshold=100000 -XX:Tier4MinInvocationThreshold=12000 "
        "-XX:Tier4CompileThreshold=300000 -XX:Tier4BackEdgeThreshold=400000"
    ),
    "spark.sql.shuffle.partitions": "2",
    # Each commit queries the Delta log, and adaptive execution would split that small query into three jobs.
    _ADAPTIVE: "false",
    # Send larger tables to the tasks as Arrow. Below the default of 48 MB the driver converts them to rows, which costs
    # more than writing them.
    "spark.sql.execution.arrow.localRelationThreshold": "64k",
    # The job resumes from the tables, so the query's checkpoint needs no old batches, and is not needed afterwards.
    "spark.sql.streaming.minBatchesToRetain": "2",
    "spark.sql.streaming.forceDeleteTempCheckpointLocation": "true",
    "spark.sql.ui.explainMode": "simple",
    # A micro-batch has a session of its own. With isolation, each session would start its own Python daemon.
    "spark.sql.artifact.isolation.enabled": "false",
    # VACUUM uses this many tasks to list a table's files. The default is 10,000.
    "spark.sql.sources.parallelPartitionDiscovery.parallelism": "4",
}
"""The job's Spark defaults, in addition to Delta's. The `spark` setting overrides them."""


class Lineage:
    """One run of the lineage job. Call `start`, `wait` and `stop`, or use it as a context manager.

    Args:
        settings: The job's settings.
        until_caught_up: Whether to stop after processing the records that Kafka has at the start.
        spark: A running session that supports Delta (`sinks.session`). The job copies its settings into a session of
            its own, and leaves it unchanged and running.
        on_abandoned: Called if the job stalls for too long and a thread is stuck in a call to Spark.
    """

    def __init__(
        self,
        settings: LineageSettings,
        *,
        until_caught_up: bool = False,
        spark: SparkSession | None = None,
        on_abandoned: Callable[[Error], None] = lambda _: None,
    ) -> None:
        self.settings = settings
        self.written = RowCounts()
        """The rows that this run has written so far."""
        self.batch_s: float | None = None
        """The duration of the last batch."""
        self.audit: ContinuousAudit | None = None
        """The audits that run beside the job, once it has started with the setting `audit`."""
        self._shared = settings.of_sequencer()  # Validating them takes milliseconds, so no batch repeats it.
        self._until_caught_up = until_caught_up
        self._given_spark = spark
        self._log = structlog.get_logger().bind(domain=settings.domain)
        self._stopping = threading.Event()
        self._writing = threading.Lock()
        self._failure: Error | None = None
        self._backlog: CatchUpProgress | None = None
        self._damage = AcceptedDamage(settings.domain)
        self._ended = False
        self._restart: Callable[[], None] | None = None
        self._refusals = RetryDeadline(_REFUSALS_S, apart_s=_REFUSALS_S)
        self._tables: LineageTables | None = None
        self._compactor: Compactor | None = None
        self._has_proofs_retention = False
        self._is_compacting = False
        self._spark: SparkSession | None = None
        self._query: StreamingQuery | None = None
        self._ends = contextlib.ExitStack()
        self._on_abandoned = on_abandoned
        self._step: str | None = None
        self._watchdog = Watchdog(
            self,
            StallDetector(self._log, settings.standstill_timeout_s),
            self._log,
            owns_java=spark is None and not is_hosted(),
            works_here=True,
        )

    def __enter__(self) -> "Lineage":
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Starts the query.

        Raises:
            PreflightFailed: One of the domain's topics is missing.
            BrokerUnavailable: No broker responded in time.
            StateError: The tables are in use, or do not match the domain, its history in Kafka or this release.
            EventsLost: Kafka has deleted records that the tables still need.
        """
        self._watchdog.start()
        try:
            self._start()
        except BaseException as error:
            # Explain the error before stopping. Afterwards the JVM has exited, which would hide the real cause.
            cause = self._to_error(error) if isinstance(error, Exception) else error
            self.stop()
            if cause is error:
                raise
            raise cause from error

    def _start(self) -> None:
        settings = self.settings
        if self._given_spark is None:
            prepare(settings.master, settings.spark, tables=settings.tables)
        else:
            check_session(self._given_spark)
        fd = self._ends.enter_context(_lock(Path(settings.root))).fd if settings.is_local else None
        topics = TopicAdmin(self._shared, reads_configs=False)
        self._ends.callback(topics.close)
        own = self._shared.own_topics
        facts = self._retried(lambda: topics.facts((own.cuts, own.stamps, own.grants, own.receipts)))
        source.check_present(settings.domain, facts)
        with contextlib.suppress(Stopped, StartStopped):
            spark = self._session(fd, facts)
            self._restart = lambda: self._run(spark, topics, facts)
            self._restart()
            if settings.audit:
                self.audit = ContinuousAudit(_evidence(spark, settings), settings.audit_interval_s, self._stopping)
                self._ends.callback(self.audit.stop)
                self.audit.start()

    def _run(self, spark: SparkSession, topics: TopicAdmin, facts: Mapping[str, TopicFacts]) -> None:
        """Starts a query that continues from what the tables hold."""
        self._open(spark)
        self._begin_query(spark, topics, facts)

    def _open(self, spark: SparkSession) -> None:
        settings = self.settings
        self._log.info("opening the tables", tables=settings.root)
        opened = LineageTables(spark, settings.root, settings.domain, is_stopping=self._stopping.is_set)
        self._tables = opened
        opened.open(settings.retention_days)
        self._compactor = Compactor(spark, settings, opened) if settings.auto_compact else None
        self._writer = LineageWriter(settings.domain, opened, Executors(spark, settings, opened, self._damage))
        self._history = HistoryGuard(settings.domain, opened, self._writer.marks)
        check_floor(ProgressFiles(files_of(settings.root, lambda: spark)), self._writer.marks)

    def _begin_query(self, spark: SparkSession, topics: TopicAdmin, facts: Mapping[str, TopicFacts]) -> None:
        settings = self.settings
        facts = self._retried(lambda: topics.facts(facts))  # refresh after the slow start-up
        begin = source.starts(settings.domain, self._writer.marks, facts)
        self._retried(self._check_kafka)
        self._backlog = CatchUpProgress(begin, facts)
        trigger: dict[str, Any] = {"processingTime": f"{settings.interval_s} seconds"}
        if self._until_caught_up:
            trigger = {"availableNow": True}
        query = source.stream(spark, settings, begin).writeStream.foreachBatch(self._write).trigger(**trigger)
        query = query.queryName(f"totalorder lineage {settings.domain}")
        if folder := spark.conf.get("spark.sql.streaming.checkpointLocation", None):
            # Spark would resume a named query from its previous offsets there, and not from the tables.
            query = query.option("checkpointLocation", f"{folder}/{uuid.uuid4()}")
        if self._stopping.is_set():
            return
        self._spark = spark
        self._query = query.start()
        self._log.info(READY, tables=settings.root, begins=begin, left=self._backlog.total)

    def _check_kafka(self) -> None:
        """Checks that Kafka was not restored, and reads which damage has been accepted."""
        with LogReader.of(self._shared) as log:
            self._history.check(log)
            self._damage.refresh(log)

    def _retried[T](self, ask: Callable[[], T]) -> T:
        return retry_until(ask, OUTAGE_S, self._stopping)

    def _session(self, inherited_fd: int | None, facts: Mapping[str, TopicFacts]) -> SparkSession:
        is_soon_over = self._until_caught_up and self._is_small(facts)
        spark = _session(self.settings, QUICK if is_soon_over else {}, inherited_fd, self._stopping, self._given_spark)
        self._ends.callback(end_session, spark)
        if self._given_spark is None:
            threading.Thread(target=start_workers, args=(spark,), name="totalorder-workers", daemon=True).start()
        return spark

    def _is_small(self, facts: Mapping[str, TopicFacts]) -> bool:
        """Returns whether the domain has few records and few events. One record can stamp thousands of events."""
        records = sum(topic.latest[part] - first for topic in facts.values() for part, first in topic.earliest.items())
        if records > self.settings.batch_records:
            return False
        counts = {name: len(topic.latest) for name, topic in facts.items()}
        newest = self._retried(lambda: read_written(self._shared, counts)).stamped
        return newest is None or (newest.g or 0) <= _FEW_EVENTS

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits until the job ends, and returns False on timeout. Raises the job's error if it failed."""
        deadline = time.monotonic() + timeout_s if timeout_s is not None else None
        while self._is_active() or self._is_restarted():
            self._watchdog.require_movement()
            if deadline is not None and time.monotonic() > deadline:
                return False
            if self._stopping.wait(_POLL_S):
                return True
        # After a stop request, the query ends without writing, so the job may not have caught up.
        self._ended = self._query is not None and not self._stopping.is_set()
        return True

    def _is_restarted(self) -> bool:
        """Handles the end of the query. Starts it again after a refused login, and raises any other error."""
        try:
            self._raise_failure()
        except EventsLost:  # Spark reports offsets that went back in the same way as deleted records.
            with contextlib.suppress(BrokerUnavailable):
                self._check_kafka()
            raise
        except Error as error:
            is_transient = is_refused_for_now(error.what, has_worked=self.batch_s is not None)
            if not (is_transient and self._refusals.tolerates(time.monotonic())) or self._stopping.wait(
                _REFUSAL_PAUSE_S
            ):
                raise
            self._log.warning("starting the query again", reason=error.what, gives_up_in_s=round(self._refusals.left_s))
        else:
            return False
        assert self._query is not None
        assert self._restart is not None
        try:
            self._query.stop()
            self._failure = None
            with contextlib.suppress(Stopped):
                self._restart()
        except (PySparkException, Py4JError, OSError) as error:
            raise self._to_error(error) from error
        return True

    def _is_active(self) -> bool:
        try:
            return self._failure is None and self._query is not None and self._query.isActive
        except (Py4JError, OSError) as error:  # the JVM has exited, so the query's own error is unavailable
            raise self._failure or self._to_error(error) from error

    def _to_error(self, error: Exception) -> Error:
        """Converts an error to a totalorder error. If a stall ended the job, the stall is reported as the cause."""
        return self._watchdog.verdict or _explained(error, self.settings)

    @property
    def offsets(self) -> dict[tuple[str, int], int] | None:
        """The next offset to write of each partition that the job reads, or None until the query has started."""
        return None if self._backlog is None or self._query is None else self._backlog.offsets

    def request_stop(self) -> None:
        """Requests a stop without waiting for it. This is safe to call from a signal handler."""
        self._stopping.set()

    def stop(self) -> None:
        """Stops after the current write, and releases the lock and the session."""
        self._stopping.set()
        self._step = "its shutdown"
        with self._writing:  # Spark's stop does not wait for a write in this process
            pass
        with quietly("stop the query"):
            if self._query is not None:
                self._query.stop()
        with quietly("release resources"):
            self._ends.close()
        self._watchdog.stop()
        if self._query is not None:
            self._log.info("lineage stopped", **vars(self.written))

    def check_end(self) -> None:
        """Call this after `stop`. Raises the stall error if the watchdog had to interrupt the shutdown."""
        self._watchdog.require_movement()

    def check_caught_up(self) -> None:
        """Logs the row counts. Raises Error if the job stopped before reading all that Kafka had at the start."""
        backlog = self._backlog
        if backlog is not None and (self._ended or not backlog.left):
            self._log.info("caught up", **vars(self.written))
            return
        done = f"{backlog.left:,} of {backlog.total:,} records are still to be read" if backlog else "nothing was read"
        raise Error(
            f"Lineage job stopped before it had caught up: {done} (tables in {self.settings.root})",
            remedy="The tables are consistent. Run the job again to continue from where it stopped",
        )

    def check_audits(self) -> None:
        """Call this before `stop`. Audits the rest of the tables, and raises Contradiction for a violation."""
        if self.audit is None or not self._ended:
            return
        try:
            self.audit.run()
        except Stopped:
            raise Error(
                f"Lineage job stopped before its audits had finished (tables in {self.settings.root})",
                remedy="The tables have caught up. Run `totalorder audit --incremental`",
            ) from None
        except (PySparkException, Py4JError, OSError) as error:
            raise self._to_error(error) from error
        if names := [name for name, count in self.audit.violations.items() if count]:
            raise Contradiction(
                f"Audits are violated: {', '.join(names)} (tables in {self.settings.root})",
                remedy="The tables have caught up. Run `totalorder audit --incremental` to see the violations",
            )

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure
        try:
            failure = self._query.exception() if self._query is not None else None
            text = failure_message(failure) if failure is not None else ""
        except (Py4JError, OSError) as error:
            raise self._to_error(error) from error
        if text:
            log_trace(self._log, text)
            raise self._watchdog.verdict or error_from(text, _disks(self.settings))

    # --- watchdog hooks -----------------------------------------------------------------------------------------------

    def ask(self) -> Status:
        """See `watchdog.MonitoredJob`."""
        return ask(self._query)

    def step(self, status: Status) -> str | None:
        """See `watchdog.MonitoredJob`. Spark and this process call each other to read and write a batch."""
        # A compaction, by this process or another, can take longer than any timeout.
        if self._is_compacting or (self._tables is not None and self._tables.is_waiting):
            return None
        if self._step is not None or status.where is None:
            return self._step
        return "a batch, while reading and writing its records" if status.is_processing else f"a batch, {status.where}"

    def abandon(self, error: Error) -> None:
        """See `watchdog.MonitoredJob`."""
        self._failure = error
        self._on_abandoned(error)

    # --- writing a micro-batch, in a Spark callback thread ------------------------------------------------------------

    def _write(self, batch: DataFrame, number: int) -> None:
        with self._writing:
            if self._stopping.is_set() or self._failure is not None:
                return
            try:
                self._write_records(batch, number)
                self._is_compacting = True
                self._retain_proofs(batch.sparkSession)
                self._compact(batch.sparkSession)
            except Stopped:  # The next run resumes from the tables, as it does after a crash between two commits.
                return
            except Exception as error:
                # Spark would report a raised error with pages of trace. Storing it stops all writes and ends `wait`.
                failure = self._to_error(error)
                if type(failure) is Error and isinstance(error, PySparkException | Py4JError):  # an unknown cause
                    log_trace(self._log, text_of(error))
                self._failure = failure
            finally:
                self._is_compacting = False

    def _write_records(self, batch: DataFrame, number: int) -> None:
        begun = time.monotonic()
        backlog, written, records = self._backlog, RowCounts(), 0
        assert backlog is not None
        with while_long(lambda: self._log.info("writing", number=number, left=backlog.left, **vars(written))):
            for topic, found in source.headings(batch.sparkSession, self.settings, batch, self._before_writing):
                self._write_topic(topic, found, written)
                self._history.advance(topic, found)
                backlog.advance({topic: found})
                records += len(found)
        self.written.add(written)
        if self._spark is not None:
            add_input_rows(self._spark, written.events + written.deliveries - records)
        self._refusals.end()
        self.batch_s = time.monotonic() - begun
        took_ms = round(self.batch_s * 1000)
        self._log.info("batch", number=number, records=records, left=backlog.left, **vars(written), took_ms=took_ms)

    def _retain_proofs(self, spark: SparkSession) -> None:
        """Gives the table `proofs` the chosen retention, once the first audit has created it."""
        days, opened = self.settings.retention_days, self._tables
        if days is None or opened is None or self.audit is None or self._has_proofs_retention:
            return
        if not delta_api.is_table(spark, opened.path(PROOFS_NAME)):
            return

        if not opened.has_retention(PROOFS_NAME, days):
            with self.audit.paused():
                opened.set_retention(PROOFS_NAME, days)
        self._has_proofs_retention = True

    def _compact(self, spark: SparkSession) -> None:
        if self._compactor is None:
            return
        done = self._compactor.run()

        # The audits append to `proofs`, so it follows the schedule of a table that grows with every batch.
        if self.audit is None or Due(table="batches", is_major=True) not in done:
            return
        assert self._tables is not None
        with self.audit.paused():
            if delta_api.is_table(spark, self._tables.path(PROOFS_NAME)):
                self._compactor.compact(Due(table=PROOFS_NAME, is_major=True))

    def _before_writing(self) -> None:
        try:
            self._retried(self._check_kafka)
        except BrokerUnavailable:
            if self._stopping.is_set():
                raise Stopped from None
            raise

    def _write_topic(self, topic: str, records: Sequence[Heading], written: RowCounts) -> None:
        own = self._shared.own_topics
        write: dict[str, Callable[[Sequence[Heading], RowCounts], None]] = {
            own.cuts: self._writer.write_cuts,
            own.stamps: self._writer.write_stamps,
            own.grants: self._writer.write_answers,
            own.receipts: self._writer.write_receipts,
        }
        write[topic](records, written)


def _evidence(spark: SparkSession, settings: LineageSettings) -> Evidence:
    conf = {_ADAPTIVE: settings.spark.get(_ADAPTIVE, "true")} | shuffle_conf(spark, settings.spark)
    own = isolated(spark, conf)  # for the audits' views and settings
    return Evidence(settings.root, lambda: own)


def _disks(settings: LineageSettings) -> tuple[str, ...]:
    """Returns the local directories that the job writes to."""
    return (settings.root, tempfile.gettempdir()) if settings.is_local else (tempfile.gettempdir(),)


def _explained(error: Exception, settings: LineageSettings) -> Error:
    return explained(error, "the lineage job", _disks(settings))


def _session(
    settings: LineageSettings,
    conf: Mapping[str, str] = {},
    inherited_fd: int | None = None,
    stopping: threading.Event | None = None,
    beside: SparkSession | None = None,
) -> SparkSession:
    if beside is None:
        structlog.get_logger().info("starting spark", master="set by the platform" if is_hosted() else settings.master)
    spark = start_delta_session(
        f"totalorder lineage {settings.domain}",
        pinned.with_pins(SPARK | dict(conf) | settings.spark, pinned.DIALECT),
        root=settings.root,
        master=settings.master,
        login={"bootstrap_servers": settings.bootstrap_servers, "kafka": settings.kafka},
        beside=beside,
        inherited_fd=inherited_fd,
        stopping=stopping,
    )
    apply(spark, {name: settings.spark.get(name, value) for name, value in tables.ENCODINGS.items()})
    return spark


def _lock(directory: Path) -> CheckpointLock:
    in_use = StateError(
        f"Tables are in use: another lineage job writes to {directory}",
        remedy="Stop that job first. Run only one lineage job per domain",
    )
    try:
        return CheckpointLock(directory, _FORMER_DRIVER_S, in_use)
    except OSError as error:
        if is_no_room(error):
            raise
        raise SettingsError(
            f"Cannot use the tables directory: {directory}: {error.strerror}",
            remedy="Set --tables to a directory that the job can create and write to",
        ) from error


def run_until_signal(settings: LineageSettings, *, until_caught_up: bool) -> None:
    """Runs the job until SIGTERM or SIGINT, or until it has caught up. Raises the job's error if it failed.

    With `until_caught_up`, a signal that arrives before the job has caught up raises Error.
    """
    configure_logging(settings.log_format)
    lineage = Lineage(settings, until_caught_up=until_caught_up, on_abandoned=end_process)
    listen(lineage.request_stop)
    with contextlib.ExitStack() as stack:
        if settings.metrics_port is not None:
            from totalorder.monitoring.jobs import LineageMetrics

            stack.enter_context(LineageMetrics(settings, lineage).served())
        with lineage:
            lineage.wait()
            lineage.check_audits()
    lineage.check_end()
    if until_caught_up:
        lineage.check_caught_up()


def run_compaction(settings: LineageSettings, *, delete_before: datetime | None = None) -> None:
    """Compacts the tables under the configured root, after deleting the audited rows before a time if one is given."""
    configure_logging(settings.log_format)
    if settings.is_local and not Path(settings.root).is_dir():
        raise tables.absent(settings.root)
    prepare(settings.master, settings.spark, tables=settings.tables)
    spark = _session(settings)
    try:
        maintain(spark, settings, delete_before)
    except (PySparkException, Py4JError, OSError) as error:
        raise _explained(error, settings) from error
    finally:
        end_session(spark)


def maintain(spark: SparkSession, settings: LineageSettings, delete_before: datetime | None = None) -> None:
    """Does the work of `run_compaction` in an existing session, and logs a line for each step."""
    log, evidence = structlog.get_logger(), _evidence(spark, settings)
    if delete_before is not None:
        stored = LineageTables(spark, settings.root, domain="")
        for path in map(stored.path, TABLES):
            if not delta_api.is_table(spark, path):
                raise tables.absent(path)
        with evidence.locked():
            floor = retention.raise_floor(evidence, delete_before)
        if floor.held_by is not None:
            log.warning("keeping older rows, because a subscriber has not reported them", subscriber=floor.held_by)
        log.info("retaining", after_g=floor.window.after.g)
        for name, condition in retention.obsolete(floor.window):
            log.info("deleted", table=name, rows=stored.delete(name, condition))
    for name, before, after in tables.compact(spark, settings.root, settings.retention_days):
        log.info("compacted", table=name, files=after, files_before=before)
    if delta_api.is_table(spark, proofs := f"{evidence.root}/{PROOFS_NAME}"):
        with evidence.locked():
            before, after = tables.compact_table(spark, proofs, settings.retention_days)
        log.info("compacted", table=PROOFS_NAME, files=after, files_before=before)

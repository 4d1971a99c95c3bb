"""Runs the job: locks the checkpoint, runs the preflight checks, starts Spark and the query, and monitors topics."""

import contextlib
import math
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import structlog
from py4j.protocol import Py4JError
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession
from pyspark.sql.streaming.query import StreamingQuery

from totalorder.config import Settings
from totalorder.control_keys import read_signatures
from totalorder.errors import Error, PreflightFailed, StateError
from totalorder.kafka.librdkafka.config import consumer_settings
from totalorder.kafka.librdkafka.version import require_supported
from totalorder.kafka.retry import BrokerMonitor, RetryDeadline, retry_until
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.stamps import KafkaTopic
from totalorder.spark_versions import check_session
from totalorder.streaming.checkpoint.directory import (
    QUERY,
    RECORD,
    CheckpointFacts,
    CheckpointLock,
    logged_end,
    read_checkpoint,
    read_seeds,
    settle,
)
from totalorder.streaming.checkpoint.domain_record import FIRST_INCARNATION, DomainRecord, changed
from totalorder.streaming.checkpoint.files import FileStore, HadoopStore, LocalStore
from totalorder.streaming.checkpoint.mailbox import SourceMailbox
from totalorder.streaming.checkpoint.output_tail import OutputTail, read_written
from totalorder.streaming.checkpoint.replay import EarlierOutput
from totalorder.streaming.driver import claims, log_reader, preflight
from totalorder.streaming.driver.batch_log import BatchLog
from totalorder.streaming.driver.claims import FirstClaim
from totalorder.streaming.driver.preflight import Facts, TopicFacts
from totalorder.streaming.driver.snapshots import Snapshots
from totalorder.streaming.driver.topic_admin import TopicAdmin
from totalorder.streaming.driver.truncation_guard import TruncationGuard
from totalorder.streaming.query.operators import choose_operator
from totalorder.streaming.query.plan import start_query
from totalorder.streaming.query.progress import BatchProgress, ProgressReader
from totalorder.streaming.query.warmup import await_worker
from totalorder.streaming.spark.session import is_hosted, is_local, prepare, start_session, stop_session
from totalorder.streaming.spark.stall_detector import StallDetector
from totalorder.streaming.spark.watchdog import Status, Watchdog, ask
from totalorder.streaming.spark.worker_errors import (
    error_from,
    explained,
    has_timed_out,
    is_passing,
    is_refused_for_now,
    say_trace,
    text_of,
    words_of,
)

READY = "sequencer ready"
"""The log event that announces that the job can process its first batch."""
_MOST_NAMES = 20
_ALIVE_POLL_S = 0.25
_READY_POLL_S = 0.02
_BATCH_GRACE_S = 20.0
_READY_TIMEOUT_S = 120.0
_REVIVALS_S = 300.0
"""How long the job keeps restarting a query that fails with transient errors and completes no batch."""
_REVIVAL_PAUSE_S = 1.0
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
        spark: An existing session to use, which is left running afterwards. It needs the Kafka connector. By default,
            the job uses the session that the platform supplies, or else starts and stops its own.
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
        self._spark = spark
        self._log = structlog.get_logger().bind(domain=settings.domain)
        self._stopping = threading.Event()
        self._done = threading.Event()
        self._failure: Error | None = None
        self._lock: CheckpointLock | None = None
        self._topics: TopicAdmin | None = None
        self._guard: TruncationGuard | None = None
        self._signatures: Signatures | None = None
        self._mailbox: SourceMailbox | None = None
        self._query: StreamingQuery | None = None
        self._progress: ProgressReader | None = None
        self._watcher: threading.Thread | None = None
        self._refused: set[str] = set()
        self._compacted: set[str] = set()
        self._ready = self._has_worked = self._sink_timed_out = False
        self._revivals = RetryDeadline(_REVIVALS_S, apart_s=_REVIVALS_S)
        self._broker = BrokerMonitor(self._log)
        self._stall_detector = StallDetector(self._log, settings.standstill_timeout_s)
        owns_java = spark is None and not is_hosted()
        self._watchdog = Watchdog(self, self._stall_detector, self._log, owns_java=owns_java)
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
            StateError: The checkpoint is damaged or in use by another job.
        """
        self._watchdog.start()
        try:
            self._prepare()
            self._begin_query()
            while not self._is_running():
                self._begin_query()
        except BaseException as error:
            # Translate the error before stopping the JVM, which has to supply the cause.
            failure = self._explained(error) if isinstance(error, Exception) else error
            self._release()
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
        return self._ready and not self._stopping.is_set()

    @property
    def broker_is_away(self) -> bool:
        """Whether the last request to Kafka went unanswered. The job retries for a limited time."""
        return self._broker.is_away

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
        require_supported()
        consumer_settings(settings.bootstrap_servers, settings.kafka)
        self._signatures = read_signatures(settings.control_key_file, settings.domain)
        self._snapshots = Snapshots(settings, self._log, keys=self._signatures.prints if self._signatures else ())
        if self._spark is None:
            prepare(settings.master, settings.spark, checkpoint_dir=settings.checkpoint_dir)
        else:
            check_session(self._spark)
        if settings.checkpoint_is_local:
            self._lock = CheckpointLock(Path(settings.checkpoint_dir), _FORMER_DRIVER_S)
        else:
            self._log.warning(
                "no lock",
                checkpoint=settings.checkpoint_dir,
                reason="a remote checkpoint cannot be locked, so make sure that only one sequencer uses it",
            )
            self._session()
        self._topics = TopicAdmin(settings)
        self._store = self._make_store()
        self._record, self._written = retry_until(
            partial(self._preflight, self._topics), settings.broker_timeout_s, self._stopping
        )
        self._guard = TruncationGuard(settings, self._store)
        retry_until(partial(self._guard.start, self._record, self._stopping), settings.broker_timeout_s, self._stopping)
        settle(self._store, self._query_checkpoint())

    def _make_store(self) -> FileStore:
        if self.settings.checkpoint_is_local:
            return LocalStore(Path(self.settings.checkpoint_dir))
        return HadoopStore(self._session(), self.settings.checkpoint_dir)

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
                self._spark = start_session(self.settings, inherited_fd=fd, stopping=self._stopping)
        return self._spark

    def _preflight(self, topics: TopicAdmin) -> tuple[DomainRecord, OutputTail]:
        """Runs the checks, creates the domain's topics and writes its record. Returns it and the last output."""
        settings = self.settings
        checkpoint = read_checkpoint(self._store, settings.checkpoint_dir)
        record, facts = checkpoint.record, self._checked_facts(topics, checkpoint)
        operator = choose_operator(record.operator if record and checkpoint.planned >= 0 else None)
        if record is None:
            facts = self._with_own_topics(topics, facts)
        fit, unfit = preflight.fit(settings, facts)
        self._log_rejected({name: (facts.topics[name].topic_id, problems) for name, problems in unfit.items()})
        if record is None:
            record = self._begin_domain(facts)
        else:
            self._require_same_verdicts(record, facts)
            record = self._claimed(record, facts)
            topics.create(own for own in preflight.missing_own(settings, facts) if own.name not in record.topic_ids)
            record = self._without_deleted(
                record, topics, {name: topic.topic_id for name, topic in facts.topics.items()}
            )
            record = self._without_lost(record, facts.topics, checkpoint, facts.written)
            record = self._admit(record, {name: facts.topics[name].topic_id for name in fit})
        if record.operator != operator:
            record = replace(record, operator=operator)
            self._store.write(RECORD, record.encode())
        topics.log_warnings()
        return record, facts.written

    def _checked_facts(self, topics: TopicAdmin, checkpoint: CheckpointFacts) -> Facts:
        """Collects the current facts. Raises PreflightFailed if they do not allow the job to run."""
        settings, record = self.settings, checkpoint.record
        names = settings.own_topics.own() | set(settings.topics) | topics.selected_ids().keys()
        found = topics.facts(names | (record.topic_ids.keys() if record else set()))
        claim = None
        if (record is None or record.claim is None) and settings.own_topics.control in found:
            claim = claims.first_claim(settings, record.incarnation if record else FIRST_INCARNATION)
        facts = Facts(
            topics=found,
            checkpoint=checkpoint,
            written=read_written(settings, {name: len(topic.latest) for name, topic in found.items()}),
            claim=claim,
            successor=self._successor(checkpoint) if settings.own_topics.control in found else None,
            there=() if found.keys() >= set(settings.topics) else topics.names(),
        )
        preflight.check(settings, facts)
        return facts

    def _require_same_verdicts(self, record: DomainRecord, facts: Facts) -> None:
        """Raises StateError if the current keys would change a response that a replayed batch has already written."""
        settings = self.settings
        reached, control = facts.checkpoint.next_offsets, preflight.control_of(settings, record)
        if facts.written.answers_are_past(reached, control):
            verdicts = log_reader.verdicts(settings, log_reader.written_ranges(settings))
            with contextlib.closing(log_reader.requests(settings, reached.get(control, 0))) as requests:
                verdicts.require_same(requests, self._signatures)

    def _successor(self, checkpoint: CheckpointFacts) -> FirstClaim | None:
        """Returns the claim of a checkpoint that took over the domain, if the unread control records contain one."""
        if checkpoint.record is None:
            return None
        reached = checkpoint.next_offsets.get(preflight.control_of(self.settings, checkpoint.record), 0)
        return claims.successor(self.settings, checkpoint.record, reached)

    def _with_own_topics(self, topics: TopicAdmin, facts: Facts) -> Facts:
        """Creates the domain's missing topics and returns the updated facts.

        The checks run again because another sequencer may have just created the topics with different settings.
        """
        missing = preflight.missing_own(self.settings, facts)
        if not missing:
            return facts
        topics.create(missing)
        self._log.info("topics created", topics=[topic.name for topic in missing])
        return self._checked_facts(topics, facts.checkpoint)

    def _begin_domain(self, facts: Facts) -> DomainRecord:
        settings = self.settings
        known = settings.own_topics.own() - settings.own_topics.replaceable()
        ids = {name: topic.topic_id for name, topic in facts.topics.items() if name in known}
        record = DomainRecord.begin(settings, topics=preflight.first_topics(settings, facts), own_ids=ids)
        try:
            claimed = self._claimed(record, facts)
        except PreflightFailed:
            if self._store.read(RECORD) == record.encode():
                self._store.remove(RECORD)
            raise
        self._log.info("domain begins", claim=claimed.claim)
        return claimed

    def _claimed(self, record: DomainRecord, facts: Facts) -> DomainRecord:
        """Claims the domain and returns the record with the claim. Raises PreflightFailed if it has another owner.

        The record is written first, because a claim without a record would reserve the domain for no checkpoint.
        """
        if record.claim is not None:
            return record
        self._store.write(RECORD, record.encode())
        first = facts.claim or claims.hold(self.settings, record)
        record = replace(record, claim=first.offset)
        self._store.write(RECORD, record.encode())
        return record

    def _without_deleted(self, record: DomainRecord, topics: TopicAdmin, present: Mapping[str, str]) -> DomainRecord:
        """Marks deleted topics in the record and saves it if it changed. `present` maps topic names to ids.

        Raises StateError if a topic was deleted and `on_topic_deleted` is "stop".
        """
        missed = {topic.name: topic for topic in preflight.gone(record, present)}
        names = topics.gone({name: topic.topic_id for name, topic in missed.items()}) if missed else set()
        if not names:
            return record
        if self.settings.on_topic_deleted == "stop":
            raise changed(min(names), is_there=min(names) in present)
        for name in sorted(names):
            self._log.error("topic deleted", topic=name, id=missed[name].topic_id, created_again=name in present)
        record = record.leaving({missed[name].topic_id for name in names}, "gone")
        self._store.write(RECORD, record.encode())
        return record

    def _without_lost(
        self, record: DomainRecord, found: Mapping[str, TopicFacts], checkpoint: CheckpointFacts, written: OutputTail
    ) -> DomainRecord:
        """Adds offsets that expired before they were stamped to the record, and saves it if it changed.

        A planned batch that includes such offsets is discarded so that Spark plans it again. Raises StateError if part
        of that batch has already been written.
        """
        if self.settings.on_data_loss == "fail":
            return record
        lost = preflight.losses(record, found, checkpoint.next_offsets)
        if preflight.must_plan_anew(self.settings, record, lost, checkpoint, written):
            self._store.remove(f"{QUERY}/offsets/{checkpoint.planned}")
        for source, (begin, end) in sorted(lost.items()):
            place = {"topic": source.topic, "id": source.topic_id, "partition": source.partition}
            why = "removed from Kafka before they were stamped"
            self._log.error("events lost", **place, first=begin, last=end - 1, reason=why)
        if lost:
            record = record.losing(lost)
            self._store.write(RECORD, record.encode())
        return record

    def _admit(self, record: DomainRecord, new: dict[str, str]) -> DomainRecord:
        """Adds the new topics and the current `topic_order` to the record, and saves it if it changed."""
        admitted = record.admitting(new).ordering(self.settings.topic_order)
        if admitted != record:
            self._store.write(RECORD, admitted.encode())
        if new:
            self._log.info("topics admitted", topics=_few(new))
        return admitted

    def _log_rejected(self, topics: Mapping[str, tuple[str, list[str]]]) -> None:
        """Logs each rejected topic once. `topics` maps a topic's name to its id and its problems."""
        for name, (topic_id, problems) in topics.items():
            if topic_id not in self._refused:
                self._refused.add(topic_id)
                self._log.error("topic refused", topic=name, problems=problems)

    def _begin_query(self) -> None:
        """Starts the query and waits until it is ready, unless a stop was requested."""
        self._query, self._ready = None, False
        self._remove_mailbox()
        try:
            if not self._stopping.is_set():
                self._start_query(self._session())
        except (PySparkException, Py4JError) as error:
            failure, text = self._explained(error), text_of(error)
            self._attempt(self._stop_query)
            self._revive_or_raise(failure, text)

    def _start_query(self, spark: SparkSession) -> None:
        if self._stopping.is_set():
            return
        self._mailbox = SourceMailbox.make()
        self._mailbox.tell(self._record)
        self._mailbox.give_logged_end(logged_end(self._store, self.settings.checkpoint_dir))
        self._mailbox.give_seeds(read_seeds(self._store, self._record, self.settings.checkpoint_dir))
        with self._within("query start-up"):
            self._query = start_query(
                spark,
                self.settings,
                self._record,
                handover=self._mailbox,
                earlier=EarlierOutput(at_start=self._written, settings=self.settings),
                signatures=self._signatures,
                checkpoint=self._query_checkpoint(),
                is_link_slow=self._sink_timed_out,
            )
        self._progress = ProgressReader(self._query, self._mailbox.looks)
        self._await_ready(self._query)

    def _query_checkpoint(self) -> str:
        if isinstance(self._store, HadoopStore):
            return f"{self._store.root}/{QUERY}"
        return str(Path(self.settings.checkpoint_dir).absolute() / QUERY)

    def _await_ready(self, query: StreamingQuery) -> None:
        """Waits until the query is ready or has ended, a stop is requested, or the timeout expires."""
        deadline = time.monotonic() + _READY_TIMEOUT_S
        while not self._check_ready(query) and query.isActive and not self._stopping.wait(_READY_POLL_S):
            self._watchdog.require_movement()
            if time.monotonic() > deadline:
                self._log.warning("the first batch is slow", waited_s=_READY_TIMEOUT_S)
                return

    def _check_ready(self, query: StreamingQuery) -> bool:
        """Returns whether the first trigger has finished and a Python worker has responded.

        In a new domain the first trigger runs an empty batch, which also warms up Spark.
        """
        if not self._ready and query.isActive and self._is_first_trigger_over(query):
            if self._record.operator == "transformWithState":
                with self._within("query start-up"):
                    await_worker(self._session(), query)
            self._ready = True
            topics = _few(self._record.event_topics)
            hint = "the first batch takes a few more seconds, or up to a minute on a busy machine"
            self._log.info(READY, topics=topics, checkpoint=self.settings.checkpoint_dir, then=hint)
        return self._ready

    def _is_first_trigger_over(self, query: StreamingQuery) -> bool:
        """Returns whether the first trigger has finished, with or without a batch."""
        assert self._mailbox is not None
        return query.lastProgress is not None or self._mailbox.is_first_trigger_over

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
                    self._begin_query()
                elif time.monotonic() >= check_at or self._source_reported_changes():
                    answered = self._broker.answers(self._look)
                    check_at = time.monotonic() + min(
                        self.settings.topic_poll_s, math.inf if answered else _OUTAGE_POLL_S
                    )
                elif self._snapshots.is_due:
                    self._broker.answers(self._handle_snapshots)
        except Exception as error:
            self._fail(self._explained(error))
        finally:
            try:
                self._release()
            finally:
                self._failure = self._failure or self._watchdog.verdict  # The shutdown itself may have stalled.
                self._done.set()

    def _handle_snapshots(self) -> None:
        assert self._topics is not None
        self._snapshots.see_to_it(self._record, self._store, self._topics)

    def _source_reported_changes(self) -> bool:
        return self._mailbox is not None and self._mailbox.take_topics_changed()

    def _is_running(self) -> bool:
        """Returns False if the query has ended and a restart may help. Raises the query's error if it would not.

        The cause cannot be determined while Kafka is unreachable, so this returns True and the caller tries again.
        """
        query = self._query
        if self._stopping.is_set():
            return True
        if query is None:
            return False
        if query.isActive:
            self._check_ready(query)
            return True
        failure = query.exception()
        text = words_of(failure) if failure is not None else "the query ended without an error"
        # A topic change may be the cause. A batch replayed without that topic must match the stamps already written.
        before = self._record
        if not self._broker.answers(self._refresh_before_restart):
            return True
        if self._record != before:
            self._log.warning("starting the query again", reason="a topic was deleted or events were lost")
        else:
            self._revive_or_raise(error_from(text, self._disks), text)
        return False

    def _revive_or_raise(self, error: Error, text: str) -> None:
        """Pauses and returns if the query may be restarted, otherwise raises `error`. `text` is Spark's message."""
        self._watchdog.require_movement()
        self._sink_timed_out |= has_timed_out(text)
        is_transient = is_passing(text) or is_refused_for_now(text, has_worked=self._has_worked)
        if is_transient and self._revivals.bears(time.monotonic()):
            left_s = round(self._revivals.left_s)
            self._log.warning("starting the query again", reason=error.what, gives_up_in_s=left_s)
            self._stopping.wait(_REVIVAL_PAUSE_S)
            return
        say_trace(self._log, text)
        raise error

    def _refresh_before_restart(self) -> None:
        """Checks for deleted topics and lost events, and rereads the stamps tails, before the query restarts."""
        assert self._topics is not None
        self._record_deleted_topics()
        written = read_written(self.settings, preflight.written_partitions(self.settings))
        self._written = written
        if self.settings.on_data_loss == "record":
            checkpoint = read_checkpoint(self._store, self.settings.checkpoint_dir)
            found = self._topics.facts(self._record.event_topics)
            self._use_record(self._without_lost(self._record, found, checkpoint, written))

    def _look(self) -> None:
        """Records deleted topics, logs newly compacted ones, and validates and admits new ones."""
        assert self._topics is not None
        self._record_deleted_topics()
        self._warn_of_compaction(self._topics)
        known = self._record.known_ids | self._refused
        new = {
            name: topic_id
            for name, topic_id in self._topics.selected_ids().items()
            if name not in self._record.event_topics and topic_id not in known
        }
        admitted = self._admissible(self._topics, new)
        if admitted:
            self._use_record(self._admit(self._record, admitted))
        if self._guard is not None:
            self._guard.follow(self._record)

    def _record_deleted_topics(self) -> None:
        """Records deleted event topics. Raises StateError if one of the domain's own topics was deleted."""
        assert self._topics is not None
        present = self._topics.ids(self._record.topic_ids)
        for name, topic_id in self._record.own_ids.items():
            if present.get(name) != topic_id:
                raise changed(name, is_there=name in present, is_own=True)
        self._use_record(self._without_deleted(self._record, self._topics, present))

    def _use_record(self, record: DomainRecord) -> None:
        """Switches to a record that has already been saved, and passes it to the source."""
        if record != self._record:
            self._record = record
            if self._mailbox is not None:
                self._mailbox.tell(record)

    def _note_retired(self, retired: Sequence[Mapping[str, Any]]) -> None:
        """Logs the topics that a batch retired, and marks them in the record."""
        if not retired:
            return
        for topic in retired:
            log = self._log.error if topic["lost"] else self._log.info
            log(
                "topic retired",
                topic=topic["topic"],
                id=topic["topic_id"],
                g=topic["g"],
                lost=topic["lost"] or "none detected",
            )
        record = self._record.retiring({KafkaTopic(topic["topic"], topic["topic_id"]) for topic in retired})
        if record != self._record:
            self._store.write(RECORD, record.encode())
            self._use_record(record)

    def _note_skipped(self, skipped: Sequence[Mapping[str, Any]]) -> None:
        """Logs the losses that a batch recorded in the total order."""
        for loss in skipped:
            self._log.error("loss recorded", topic=loss["topic"], id=loss["topic_id"], g=loss["g"], lost=loss["lost"])

    def _warn_of_compaction(self, topics: TopicAdmin) -> None:
        """Logs once for each event topic that is compacted, as a warning if its compaction lag is short."""
        policies = topics.policies(self._record.event_topics)
        compacted = {name for name, policy in policies.items() if "compact" in policy}
        new = compacted - self._compacted
        for name, facts in sorted(topics.facts(new).items()) if new else ():
            if (remedy := preflight.compaction_risk(facts)) is None:
                self._log.info("topic compacted", topic=name, policy=policies[name])
            else:
                self._log.warning("topic compacted", topic=name, policy=policies[name], remedy=remedy)
        self._compacted = compacted

    def _admissible(self, topics: TopicAdmin, new: dict[str, str]) -> dict[str, str]:
        """Returns the new topics that can be admitted. The job logs each of the others once and ignores it."""
        found = topics.facts(new) if new else {}
        problems = {name: (facts.topic_id, list(preflight.vet_new(name, facts))) for name, facts in found.items()}
        self._log_rejected({name: (topic_id, texts) for name, (topic_id, texts) in problems.items() if texts})
        return {name: topic_id for name, (topic_id, texts) in problems.items() if not texts}

    def _fail(self, error: Error) -> None:
        if not self._stopping.is_set():
            self._failure = error

    def _explained(self, error: Exception) -> Error:
        """Converts an exception to a totalorder error. If the watchdog ended the job, the stall is the real cause."""
        return self._watchdog.verdict or explained(error, "the sequencer", self._disks)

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
        return ask(self._query)

    def step(self, status: Status) -> str | None:
        """See `watchdog.MonitoredJob`."""
        if self._step is not None or status.where is None:
            return self._step
        batch = "the first batch since the start" if self._newest is None else f"the batch after batch {self._newest}"
        return None if self.broker_is_away else f"{batch}, {status.where}"

    def may_end(self, status: Status) -> bool:
        """See `watchdog.MonitoredJob`. On a cluster, tasks run on other machines and cannot be observed."""
        assert self._spark is not None or not status.stages
        master = self._spark.sparkContext.master if self._spark is not None else None
        return not status.stages or is_local(master or self.settings.master)

    def abandon(self, error: Error) -> None:
        """See `watchdog.MonitoredJob`. The lock is kept, because the unresponsive JVM could resume and write."""
        self._failure = error
        self._done.set()
        self._on_abandoned(error)

    def _report(self) -> None:
        """Logs and counts the batches that have finished."""
        if self._progress is None:
            return
        for batch in self._progress.read():
            self._revivals.end()
            self._has_worked |= batch.figures["is_batch"]
            self._snapshots.note(batch)
            if batch.figures["is_batch"]:
                self._newest = batch.figures["batch"]
                self._count(batch.figures)
                self._note_retired(batch.figures["retired"])
                self._note_skipped(batch.figures["skipped"])
                self._batches.add(batch)
                for listener in self.on_batch:
                    listener(batch)
        self._batches.say_if_due()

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
        """Waits for the current batch, then stops the query. A slow batch is aborted and runs again later."""
        query = self._query
        if query is None:
            return
        deadline = time.monotonic() + _BATCH_GRACE_S
        while query.isActive and query.status["isTriggerActive"] and time.monotonic() < deadline:
            time.sleep(0.005)
        query.stop()
        self._query = None
        self._report()
        self._remove_mailbox()

    def _remove_mailbox(self) -> None:
        if self._mailbox is not None:
            self._mailbox.remove()
            self._mailbox = None

    def _release(self) -> None:
        with self._within("the shutdown"):
            self._end()
        self._watchdog.stop()

    def _end(self) -> None:
        for step in (
            self._stop_query,
            self._remove_mailbox,
            self._batches.say,
            self._close_guard,
            self._stop_spark,
            self._close_topics,
            self._unlock,
        ):
            self._attempt(step)
        with contextlib.suppress(OSError):  # Under spark-submit, the log pipe closes when the JVM exits.
            self._log.info("sequencer stopped", batches=self.processed.batches, g=self.processed.g)

    def _attempt(self, step: Callable[[], None]) -> None:
        """Runs a shutdown step and logs any failure, so that it neither hides the job's error nor skips later steps."""
        try:
            step()
        except Exception as error:
            with contextlib.suppress(OSError):
                self._log.warning("while stopping", step=step.__name__.strip("_"), error=text_of(error)[:200])

    def _close_guard(self) -> None:
        if self._guard is not None:
            self._guard.close()

    def _stop_spark(self) -> None:
        if self._given_spark is None and self._spark is not None:
            stop_session(self._spark)
            self._spark = None

    def _close_topics(self) -> None:
        if self._topics is not None:
            self._topics.close()

    def _unlock(self) -> None:
        if self._lock is not None:
            self._lock.release()


def _few(names: Collection[str]) -> list[str]:
    """Returns the first few names for a log line. A pattern can match ten thousand topics."""
    more = len(names) - _MOST_NAMES
    return [*sorted(names)[:_MOST_NAMES], *([f"and {more:,} more"] if more > 0 else [])]

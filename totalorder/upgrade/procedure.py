"""Runs the steps of an upgrade, in an order that lets it be killed at any point and run again.

1. Convert everything without writing. This is all that `--check` does.
2. Make sure that no job is running, and fence the checkpoint so that none can start.
3. Append the converted records, read them back, and write a snapshot. An interrupted attempt repeats this step.
4. Save the journal. From here on, nothing needs the old records or the old state.
5. Delete the old records, and build and install the new checkpoint.
6. Rewrite the lineage tables, one commit for each.
"""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from py4j.protocol import Py4JError
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from totalorder.config import Settings
from totalorder.errors import SettingsError, StateError
from totalorder.jobs.spark.supplied import isolated
from totalorder.jobs.spark.worker_errors import explained
from totalorder.jobs.storage.checkpoint_lock import CheckpointLock
from totalorder.jobs.topics.own_topics import own_topics
from totalorder.sequencer.wire.control import Claim, encode_claim
from totalorder.sinks.runner import SPARK
from totalorder.sinks.session import INTERPRETED, end_session, start_delta_session
from totalorder.streaming.checkpoint.domain_record import UPGRADING
from totalorder.streaming.recover import SETTLE_S
from totalorder.upgrade import formats
from totalorder.upgrade.checkpoint import Checkpoint
from totalorder.upgrade.conversion import NewRecord
from totalorder.upgrade.copying import Copy, ProgressCallback, converted_topics
from totalorder.upgrade.formats import OldRecord
from totalorder.upgrade.journal import Journal
from totalorder.upgrade.logs import Logs
from totalorder.upgrade.tables import TablesUpgrade

_LOCK_S = 5.0


@dataclass(frozen=True, kw_only=True)
class Report:
    """What an upgrade did, or would do in a dry run.

    Attributes:
        domain: The name of the domain.
        converted: Whether the checkpoint and the topics needed converting. If not, the numbers are 0.
        batch: The domain's last batch.
        g: The last global sequence number that was assigned.
        subscriptions: The number of live subscriptions.
        records: The number of converted Kafka records.
        discarded_requests: The number of requests that were sent after the old job had stopped.
        tables: The lineage tables that needed a change.
    """

    domain: str
    converted: bool
    batch: int = 0
    g: int = 0
    subscriptions: int = 0
    records: int = 0
    discarded_requests: int = 0
    tables: tuple[str, ...] = ()


def upgrade(
    settings: Settings,
    *,
    tables: str | None = None,
    check: bool = False,
    progress: ProgressCallback = lambda *_: None,
    spark: SparkSession | None = None,
    settle_s: float = SETTLE_S,
) -> Report:
    """Converts a domain's checkpoint, topics and lineage tables to the current formats.

    Args:
        settings: The job's settings. The topics and the fixed settings are taken from the checkpoint instead.
        tables: The root of the lineage tables, if there are any.
        check: If true, do a dry run.
        progress: Called before each step and during long ones.
        spark: An existing session that supports Delta. By default, one is started if it is needed.
        settle_s: How many seconds the domain's topics must receive no writes.

    Returns:
        A summary of the work.

    Raises:
        StateError: A job is running, or the checkpoint is missing, damaged or does not match the topics.
        SettingsError: The checkpoint belongs to another domain, or the tables are missing.
        PreflightFailed: A topic was deleted or recreated, or a permission is missing.
        WireError: A record in one of the domain's topics is malformed.
        BrokerUnavailable: Kafka did not respond in time.
    """
    with _spark_errors(), contextlib.ExitStack() as stack:

        @cache
        def session() -> SparkSession:
            return isolated(spark) if spark else stack.enter_context(_session(settings, tables))

        checkpoint = Checkpoint(settings.checkpoint_dir, session)
        is_old = checkpoint.version() in (formats.RECORD_VERSION, UPGRADING)
        fixed = checkpoint.old_record().fixed if is_old else checkpoint.current_record().fixed
        if fixed["domain"] != settings.domain:
            raise SettingsError(
                f"Checkpoint belongs to another domain: {settings.checkpoint_dir} is for {fixed['domain']}, not "
                f"{settings.domain}",
                remedy="Check --domain and --checkpoint-dir",
            )
        if is_old:
            stack.enter_context(_locked(settings.checkpoint_dir, "the sequencer job"))
        lineage = None
        if tables is not None:
            stack.enter_context(_locked(tables, "the lineage job"))
            progress("reading the lineage tables", 0, 1)
            lineage = TablesUpgrade(session(), tables, settings)
        journal = _upgrade_domain(settings, checkpoint, progress, check=check, settle_s=settle_s) if is_old else None
        if lineage is not None and not check:
            lineage.run(checkpoint, progress)
    figures = ("batch", "g", "subscriptions", "records", "discarded_requests")
    return Report(
        domain=settings.domain,
        converted=is_old,
        tables=lineage.outdated if lineage else (),
        **{name: getattr(journal, name) for name in figures if journal},
    )


def _upgrade_domain(
    given: Settings, checkpoint: Checkpoint, progress: ProgressCallback, *, check: bool, settle_s: float
) -> Journal:
    record = checkpoint.old_record()
    topics = tuple(sorted(record.topic_ids.keys() - given.own_topics.own()))
    # The first release had neither signed requests nor a topic order.
    recorded = {"topics": topics, "topic_pattern": None, "topic_order": (), "control_key_file": None}
    settings = given.model_copy(update={**record.fixed, **recorded})
    with Logs(settings) as logs:
        logs.require(record.topic_ids)
        journal = checkpoint.journal() if checkpoint.version() == UPGRADING else None
        journal = journal or _copy(settings, record, checkpoint, logs, progress, check=check, settle_s=settle_s)
        if check:
            return journal
        for done, topic in enumerate(converted_topics(settings)):
            progress("deleting the old records", done, len(journal.starts))
            logs.trim(topic, journal.starts[topic])
        progress("restoring compaction", 0, 1)
        logs.set_compaction(enabled=True)
    progress("building the checkpoint", 0, 3)
    files = checkpoint.build(settings, record, journal)
    progress("building the checkpoint", 1, 3)
    checkpoint.set_aside()
    progress("building the checkpoint", 2, 3)
    checkpoint.install(files)
    progress("building the checkpoint", 3, 3)
    return journal


def _copy(
    settings: Settings,
    record: OldRecord,
    checkpoint: Checkpoint,
    logs: Logs,
    progress: ProgressCallback,
    *,
    check: bool,
    settle_s: float,
) -> Journal:
    progress("reading the checkpoint", 0, 1)
    before = logs.ranges(*converted_topics(settings))
    final = checkpoint.final_state(settings, record, logs)
    logs.set_compaction(enabled=False, check=True)
    if check or checkpoint.version() != UPGRADING:
        dry_run = Copy(settings, record, final, logs, lambda _, *work: progress("checking records", *work), check=True)
        journal = dry_run.convert()
        if check:
            return journal

    progress("waiting for running jobs and subscribers", 0, 1)
    # Recovery needs this claim. It also exposes an idle job that no lock shows, because such a job responds to it.
    (control,) = logs.ranges(settings.own_topics.control)
    claim = Claim(incarnation=record.config.incarnation, owner=record.config.identity)
    logs.append(control, [NewRecord(None, encode_claim(claim))])
    logs.require_quiet(before, settle_s)
    progress("preparing the topics", 0, 3)
    checkpoint.fence()
    progress("preparing the topics", 1, 3)
    logs.set_compaction(enabled=False)
    progress("preparing the topics", 2, 3)
    _create_topics(settings, logs)

    copy = Copy(settings, record, final, logs, progress, check=False)
    journal = copy.convert()
    # A forgotten subscriber fails on the first converted record, and then saves its position in the old format.
    progress("waiting for late writes", 0, 1)
    logs.require_quiet(logs.ranges(*converted_topics(settings)), settle_s)
    copy.verify()
    progress("writing a snapshot", 0, 2)
    if journal.batch:
        copy.write_snapshot(journal)
    progress("writing a snapshot", 1, 2)
    checkpoint.save(journal)
    return journal


def _create_topics(settings: Settings, logs: Logs) -> None:
    """Creates the topics that recovery needs. The cuts get the retention that the stamps have."""
    names = settings.own_topics
    retention_ms = int(logs.topics.facts([names.stamps])[names.stamps].configs["retention.ms"])
    topic_settings = settings.topic_settings.model_copy(update={"stamps_retention_ms": retention_ms})
    wanted = own_topics(settings.model_copy(update={"topic_settings": topic_settings}))
    logs.topics.create(topic for topic in wanted if topic.name in (names.cuts, names.state, names.receipts))


def _locked(location: str, job: str) -> contextlib.AbstractContextManager[object]:
    """Takes the lock that a job holds on a local directory. A URI has no lock."""
    if "://" in location or not Path(location).is_dir():
        return contextlib.nullcontext()
    what = f"Domain is still active: {job} or another upgrade is using {location}"
    return CheckpointLock(Path(location), _LOCK_S, StateError(what, remedy="Stop it, and run this command again"))


@contextlib.contextmanager
def _session(settings: Settings, tables: str | None) -> Iterator[SparkSession]:
    remote = next((each for each in (settings.checkpoint_dir, tables) if each and "://" in each), None)
    conf = SPARK | INTERPRETED | settings.spark
    root = remote or settings.checkpoint_dir
    spark = start_delta_session(f"totalorder upgrade {settings.domain}", conf, root=root, master=settings.master)
    try:
        with _spark_errors():  # An error can be explained only while the JVM is running.
            yield spark
    finally:
        end_session(spark)


@contextlib.contextmanager
def _spark_errors() -> Iterator[None]:
    try:
        yield
    except (PySparkException, Py4JError, OSError) as error:
        raise explained(error, "the upgrade") from error

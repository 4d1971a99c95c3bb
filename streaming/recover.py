"""Rebuilds a domain's checkpoint from Kafka when it is lost, damaged or out of date (docs/adr/0016).

The steps are ordered so that recovery can be killed at any point and run again:

1. Claim the next incarnation on the control topic. This stops any job that is still running.
2. Wait until that job's last writes have arrived.
3. Replay the domain's history, starting from the newest snapshot that agrees with the stamps topic.
4. Write the missing responses and stamps of the partly written batches, with the old incarnation and the same digests
   (`sequencer.completion`).
5. Write the initial state and then the domain record (`recovery.checkpoint_writer`). The directory does not count as a
   checkpoint until that record exists.
"""

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from py4j.protocol import Py4JError
from pyspark.errors import PySparkException

from totalorder.common.text import few
from totalorder.config import Settings
from totalorder.errors import BrokerUnavailable, Error, PreflightFailed, SettingsError, StateError
from totalorder.jobs.spark.session import prepare, start_session, stop_session
from totalorder.jobs.spark.worker_errors import explained
from totalorder.jobs.storage.checkpoint_lock import CheckpointLock
from totalorder.jobs.storage.files import FileStore, HadoopStore, LocalStore
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.log.reader import Ranges
from totalorder.sequencer.completion import Completion, after_snapshot, complete
from totalorder.sequencer.recovery import ControlLog, Keys, Recovery, StampsLog, Verdicts, require_all
from totalorder.sequencer.snapshot import Snapshot, SnapshotMark, cut_of
from totalorder.sequencer.state import EngineConfig
from totalorder.sequencer.wire.control import skips_in
from totalorder.sequencer.wire.cuts import Cut, TriggerVersions
from totalorder.sequencer.wire.damage import Damage, damage_in
from totalorder.sequencer.wire.stamps import Source
from totalorder.settings.control_keys import read_keys, read_signatures
from totalorder.streaming.checkpoint import runs
from totalorder.streaming.checkpoint.directory import QUERY, RECORD
from totalorder.streaming.checkpoint.domain_record import CONTROL, FIRST_INCARNATION, FIXED, DomainRecord
from totalorder.streaming.driver import claims, log_reader, preflight
from totalorder.streaming.recovery import checkpoint_writer, last_trigger

SETTLE_S = 5.0
"""How long the domain's topics must receive no writes before recovery treats them as complete."""
_REPORT_EVERY_S = 5.0
_LOCK_S = 5.0
_MAX_NAMED = 10


@dataclass(frozen=True, kw_only=True)
class Report:
    """The result of a recovery, or the result it would have in a dry run.

    Attributes:
        domain: The name of the domain.
        incarnation: The incarnation of the new checkpoint.
        batch: The number of the last recovered batch.
        g: The last global sequence number that was assigned.
        cut: The number of the last completed cut.
        topics: The number of topics in the recovered state.
        subscriptions: The number of subscriptions that have not lapsed.
        missing_answers: The number of responses that the last batches had not written to the grants topic.
        missing_stamps: The number of stamps partitions that lacked one of the last batches, or part of one.
        snapshot: The batch number of the snapshot that recovery started from, or 0 if it used none.
        stamps_partitions: The number of stamps partitions before the recovery.
    """

    domain: str
    incarnation: int
    batch: int
    g: int
    cut: int
    topics: int
    subscriptions: int
    missing_answers: int
    missing_stamps: int
    snapshot: int
    stamps_partitions: int


def recover(
    settings: Settings,
    *,
    check: bool = False,
    splits: bool = False,
    former_key_file: str | None = None,
    say: Callable[[str], None] = lambda _: None,
    settle_s: float = SETTLE_S,
) -> Report:
    """Rebuilds the domain's checkpoint in `settings.checkpoint_dir` from the records in Kafka.

    Args:
        settings: The sequencer's settings. `checkpoint_dir` must not already contain a checkpoint.
        check: If true, do a dry run: return the report, but write nothing to Kafka or the checkpoint.
        splits: If true, increase the number of stamps partitions to `settings.stamps_partitions`, which must be a
            multiple of the current number.
        former_key_file: A file with the keys that were removed from `settings.control_key_file`. They verify only
            requests that the job has already answered.
        say: Called with a line of text to report progress.
        settle_s: How many seconds the domain's topics must receive no writes before recovery reads them.

    Returns:
        A summary of the recovered state.

    Raises:
        SettingsError: The keys or the number of stamps partitions are invalid.
        PreflightFailed: The directory already contains a checkpoint, or the domain's topics are missing or
            misconfigured.
        StateError: The history in Kafka is incomplete or does not match the settings.
        WireError: A record in one of the domain's topics is malformed.
        Contradiction: Records in the domain's topics contradict each other.
        BrokerUnavailable: Kafka did not respond in time.
    """
    keys = _keys(settings, former_key_file)
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(_store(settings, check=check))
        if store.read(RECORD) is not None or store.names(f"{QUERY}/offsets"):
            away = "If it is damaged or out of date, move it elsewhere first"
            remedy = "Leave it in place and specify an empty directory for the new one" if splits else away
            raise PreflightFailed(f"Directory already has a checkpoint: {settings.checkpoint_dir}. {remedy}", remedy="")
        topics = stack.enter_context(contextlib.closing(TopicAdmin(settings)))
        found = topics.facts(settings.own_topics.own())
        present = _before_split(settings, found) if splits else settings
        preflight.check_own(present, found)
        return _Recovery(present, settings, keys, topics, found, store, say).run(check=check, settle_s=settle_s)


def reshard(
    settings: Settings,
    *,
    check: bool = False,
    former_key_file: str | None = None,
    say: Callable[[str], None] = lambda _: None,
    settle_s: float = SETTLE_S,
) -> Report:
    """Builds a new checkpoint with more stamps partitions.

    This is `recover` with `splits=True`. Claiming the domain makes the existing checkpoint unusable, so a dry run comes
    first, and nothing is written unless it succeeds.

    Args:
        settings: The sequencer's settings, with the new `stamps_partitions` and `checkpoint_dir`.
        check: If true, stop after the dry run.
        former_key_file: See `recover`.
        say: Called with a line of text to report progress.
        settle_s: See `recover`.

    Returns:
        A summary of the recovered state.

    Raises:
        Error: Any of the errors that `recover` raises.
    """
    split = partial(recover, settings, splits=True, former_key_file=former_key_file)
    report = split(check=True, say=lambda text: say(f"dry run: {text}"))
    return report if check else split(say=say, settle_s=settle_s)


def _keys(settings: Settings, former_key_file: str | None) -> Keys | None:
    present = read_signatures(settings.control_key_file, settings.domain)
    if former_key_file is None:
        return Keys.of(present) if present else None
    if present is None:
        raise SettingsError(
            "Former keys were given without current keys",
            remedy="Pass the --control-key-file that the sequencer last ran with. If it had none, omit both options",
        )
    former = read_keys(former_key_file, "former_key_file")
    try:
        return Keys.of(present, former)
    except SettingsError as error:
        what = f"Invalid former_key_file {former_key_file} (its keys are numbered after the current ones): {error.what}"
        raise SettingsError(what, remedy=error.remedy) from None


def _before_split(settings: Settings, own: Mapping[str, TopicFacts]) -> Settings:
    """Returns the settings with `stamps_partitions` set to the number that Kafka currently has."""
    stamps = own.get(settings.own_topics.stamps)
    if stamps is None:
        raise PreflightFailed(
            f"Domain not found: {settings.domain} on {settings.bootstrap_servers}", remedy="Check --domain"
        )
    count = len(stamps.latest)
    if settings.stamps_partitions % count:
        raise SettingsError(
            f"Invalid stamps_partitions: domain {settings.domain} has {count} stamps partitions, which cannot be split "
            f"into {settings.stamps_partitions}",
            remedy=f"Use a multiple of {count}. Every partition is split equally, and Kafka cannot remove partitions",
        )
    return settings.model_copy(update={"stamps_partitions": count})


@contextlib.contextmanager
def _store(settings: Settings, *, check: bool) -> Iterator[FileStore]:
    """Opens the checkpoint directory, and locks it if it is local and this is not a dry run."""
    if settings.checkpoint_is_local:
        directory = Path(settings.checkpoint_dir)
        with contextlib.nullcontext() if check else CheckpointLock(directory, _LOCK_S):
            yield runs.current(LocalStore(directory))
        return
    prepare(settings.master)
    spark = start_session(settings)
    try:
        yield runs.current(HadoopStore(spark, settings.checkpoint_dir))
    except (PySparkException, Py4JError) as error:
        raise explained(error, "the recovery") from error
    finally:
        stop_session(spark)


@dataclass(frozen=True, kw_only=True)
class _History:
    """The state after the last batch that all stamps partitions have, the later stamps and the last trigger's cuts."""

    made: Recovery
    log: StampsLog
    newest: TriggerVersions
    snapshot: Snapshot | None = None


@dataclass(frozen=True, eq=False)
class _Recovery:
    """One recovery run.

    `_settings` has the number of stamps partitions that Kafka has now, and `_wanted` the number for the new checkpoint.
    """

    _settings: Settings
    _wanted: Settings
    _keys: Keys | None
    _topics: TopicAdmin
    _own: Mapping[str, TopicFacts]
    _store: FileStore
    _on_progress: Callable[[str], None]

    def run(self, *, check: bool, settle_s: float) -> Report:
        """See `recover`."""
        settings = self._settings
        known = claims.known(settings)
        record = self._record(max([FIRST_INCARNATION, *known]) + 1)
        if not check:
            record = replace(record, claim=claims.hold(settings, record).offset)
            self._on_progress(f"claimed incarnation {record.incarnation} of domain {settings.domain}")
        ranges = (
            log_reader.written_ranges(settings) if check else log_reader.settle(settings, settle_s, self._on_progress)
        )
        newest = log_reader.newest_trigger(settings, ranges)
        marks = log_reader.marks(settings) if settings.own_topics.state in self._own else []
        if not marks:
            self._require_cuts(newest)
        with contextlib.ExitStack() as stack:
            first = known.get(FIRST_INCARNATION)
            history = self._replay_history(stack, ranges, marks, newest, first.owner if first else record.identity)
            made = history.made
            responses = log_reader.last_responses(settings, ranges, made.batch)
            self._require_same_topics(responses.topic_by)
            reader = last_trigger.CutReader(
                settings, self._topics, self._keys.present if self._keys else None, self._on_progress
            )
            last = complete(made, history.log, history.newest, responses.answers, reader.batch)
            self._require_selected(last.cut, made)
            begin = checkpoint_writer.beginning(settings, made, last)
        if not check:
            self._require_quiet(ranges)
            last_trigger.write(settings, last)
        if self._wanted.stamps_partitions > settings.stamps_partitions:
            # Add partitions only after completing the batches: a later recovery would complete them in all of them.
            self._topics.grow(settings.own_topics.stamps, self._wanted.stamps_partitions, check=check)
        if not check:
            record = replace(record, damaged=self._unanswered_damage(begin.ends[CONTROL][0]))
            checkpoint_writer.write(self._store, self._wanted, made, last, record, begin)
        return self._report(made, last, record, history.snapshot)

    def _record(self, incarnation: int) -> DomainRecord:
        left_out = self._settings.own_topics.replaceable()
        ids = {name: topic.topic_id for name, topic in self._own.items() if name not in left_out}
        return replace(DomainRecord.begin(self._wanted, topics=(), own_ids=ids), incarnation=incarnation, orders=((),))

    # --- replaying the history ----------------------------------------------------------------------------------------

    def _replay_history(
        self,
        stack: contextlib.ExitStack,
        ranges: Ranges,
        marks: Sequence[SnapshotMark],
        newest: TriggerVersions,
        identity: str,
    ) -> _History:
        """Replays the history up to the last batch that every stamps partition has.

        It starts from the newest snapshot that is consistent with the stamps topic. If there is none, it starts from
        the first batch, provided that Kafka still has it.
        """
        refused: Error | None = None
        control = partial(self._control, stack, log_reader.verdicts(self._settings, ranges))
        for mark in marks:
            try:
                return self._from_snapshot(control, ranges, newest, mark)
            except BrokerUnavailable:
                raise
            except Error as error:
                self._on_progress(f"skipping the snapshot of batch {mark.batch:,}: {error.what}")
                refused = refused or error
        try:
            return self._from_the_first(control, ranges, newest, identity)
        except BrokerUnavailable:
            raise
        except Error as error:
            raise refused or error from None

    def _from_snapshot(
        self, control: Callable[[int], ControlLog], ranges: Ranges, newest: TriggerVersions, mark: SnapshotMark
    ) -> _History:
        settings, names = self._settings, self._settings.own_topics
        snapshot = log_reader.snapshot(settings, mark)
        self._on_progress(f"starting from the snapshot of batch {mark.batch:,}, cut {mark.cut:,}")
        (control_offset,) = (offset for source, offset in mark.ends.items() if source.topic == names.control)
        made = Recovery.after_snapshot(snapshot, self._config(""), control(control_offset), self._keys)
        log = StampsLog(settings.domain, settings.stamps_partitions, after=snapshot)
        require_all(settings.domain, self._stamps_in(ranges), after=mark)

        own = cut_of(mark)
        newest = newest or log_reader.newest_trigger(settings, ranges, after=own)
        self._absorb(made, log, newest, log_reader.ranges_after(ranges, mark, names.stamps))
        return _History(
            made=made, log=log, newest=newest if made.last else after_snapshot(newest, own), snapshot=snapshot
        )

    def _from_the_first(
        self, control: Callable[[int], ControlLog], ranges: Ranges, newest: TriggerVersions, identity: str
    ) -> _History:
        settings = self._settings
        starts = self._starts(log_reader.first_cut(settings, ranges))
        made = Recovery.from_the_first(self._config(identity), starts, control(0), self._keys)
        log = StampsLog(settings.domain, settings.stamps_partitions)
        require_all(settings.domain, self._stamps_in(ranges))
        self._require_cuts(newest)
        self._absorb(made, log, newest, ranges)
        return _History(made=made, log=log, newest=newest)

    def _control(self, stack: contextlib.ExitStack, verdicts: Verdicts, begin: int) -> ControlLog:
        requests = stack.enter_context(contextlib.closing(log_reader.requests(self._settings, begin)))
        return ControlLog(requests, verdicts)

    def _stamps_in(self, ranges: Ranges) -> dict[int, tuple[int, int]]:
        """Returns the start and end offset of each stamps partition. The reader detects records that expire later."""
        return {at.partition: bounds for at, bounds in ranges.items() if at.topic == self._settings.own_topics.stamps}

    def _absorb(self, made: Recovery, log: StampsLog, newest: TriggerVersions, ranges: Ranges) -> None:
        """Applies every batch that all stamps partitions have. The remaining records stay in `log`."""
        made.unfinished_cut = newest[0][0].first_of_trigger
        reported_s = time.monotonic()
        for batch in log_reader.batches(self._settings, ranges, log):
            made.absorb(batch)
            if time.monotonic() > reported_s + _REPORT_EVERY_S:
                reported_s = time.monotonic()
                self._on_progress(f"replayed batch {made.batch:,}, global sequence number {batch[0].g:,}")

    def _config(self, identity: str) -> EngineConfig:
        return EngineConfig(identity=identity, **{name: getattr(self._wanted, name) for name in FIXED})

    def _starts(self, first: Cut) -> dict[Source, int]:
        """Returns the start offsets of the event partitions that do not start at 0."""
        control = self._settings.own_topics.control
        begins = zip(first.sources, first.begins.tolist(), strict=True)
        return {source: begin for source, begin in begins if begin and source.topic != control}

    def _require_cuts(self, found: TriggerVersions) -> None:
        if not found:
            raise StateError(
                f"Cannot recover: {self._settings.own_topics.cuts} has no cuts. Either domain {self._settings.domain} "
                "never stamped anything, or its cuts were deleted",
                remedy="If nothing was stamped, delete all of the domain's topics and start the domain again",
            )

    def _require_same_topics(self, topic_by: str | None) -> None:
        if topic_by not in (None, self._settings.topic_by):
            raise StateError(
                f"Setting does not match the domain: it uses topic_by = {topic_by!r}",
                remedy=f"Use that value instead of {self._settings.topic_by!r}",
            )

    def _require_selected(self, cut: Cut, made: Recovery) -> None:
        """Raises StateError if the settings omit a topic that the domain reads and that still exists.

        The job would refuse to start with such settings, so recovery rejects them before it writes a checkpoint.
        """
        cold, settings = made.state.cold, self._settings
        retired = {cold.kafka_topics[rank] for rank in cold.retired}
        read = {source.kafka_topic for source in cut.sources if source.topic != settings.own_topics.control} - retired
        absent = sorted(topic for topic in read if not (settings.selects(topic.name) or settings.matches(topic.name)))
        present = self._topics.ids(topic.name for topic in absent) if absent else {}
        if names := [topic.name for topic in absent if present.get(topic.name) == topic.topic_id]:
            raise StateError(
                f"Topics missing from the settings: domain {settings.domain} also reads {few(names, _MAX_NAMED)}",
                remedy="Use the topics (--topics) or topic_pattern (--pattern) that the sequencer ran with. To "
                "remove a topic from the domain, run `totalorder topics retire` while the job is running",
            )

    # --- finishing ----------------------------------------------------------------------------------------------------

    def _unanswered_damage(self, control_offset: int) -> tuple[Damage, ...]:
        """Returns the ranges that a repair has reported, and that the job has yet to skip."""
        values = (value for _, value in log_reader.requests(self._settings, control_offset))
        skips = skips_in(values, self._keys.present if self._keys else None)
        return tuple(sorted({damage for skip in skips if (damage := damage_in(skip)) is not None}))

    def _require_quiet(self, ranges: Ranges) -> None:
        if log_reader.ends_of(log_reader.written_ranges(self._settings)) != log_reader.ends_of(ranges):
            raise StateError(
                f"Domain is still active: {self._settings.own_topics.stamps}, grants or cuts changed during recovery",
                remedy="A sequencer is still running for this domain. Stop it and run this command again",
            )

    def _report(self, made: Recovery, last: Completion, record: DomainRecord, snapshot: Snapshot | None) -> Report:
        hot, cold = made.state.hot, made.state.cold
        return Report(
            domain=self._settings.domain,
            incarnation=record.incarnation,
            batch=hot.batch,
            g=hot.g,
            cut=last.cut.cut - (not last.is_over),
            topics=len(cold.topics),
            subscriptions=sum(not held.lapsed for held in cold.subscriptions.values()),
            missing_answers=len(last.answers),
            missing_stamps=len(last.stamps),
            snapshot=snapshot.mark.batch if snapshot else 0,
            stamps_partitions=self._settings.stamps_partitions,
        )

"""Keeps the domain record up to date as topics are created, deleted, truncated and retired."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from structlog.typing import FilteringBoundLogger

from totalorder.config import Settings
from totalorder.jobs.storage.files import FileStore
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.jobs.topics.output_tail import OutputTail, read_written
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.sequencer.wire.stamps import KafkaTopic
from totalorder.streaming.checkpoint.directory import QUERY, RECORD, CheckpointFacts, read_checkpoint
from totalorder.streaming.checkpoint.domain_record import DomainRecord, changed
from totalorder.streaming.driver import preflight
from totalorder.streaming.driver.retention_race import RetentionRace

_MAX_NAMES = 20


class RecordKeeper:
    """Checks the domain's topics and saves each change in the checkpoint's domain record.

    `Startup` sets `record` and `written`. After that, `on_change` is called with each new record once it is saved.

    Attributes:
        store: The checkpoint's files.
        topics: The client for topic metadata.
        record: The current domain record.
        written: The job's last output before the query started or restarted.
    """

    record: DomainRecord
    written: OutputTail

    def __init__(
        self,
        settings: Settings,
        log: FilteringBoundLogger,
        store: FileStore,
        topics: TopicAdmin,
        *,
        on_change: Callable[[DomainRecord], None],
    ) -> None:
        self.store = store
        self.topics = topics
        self._settings = settings
        self._log = log
        self._on_change = on_change
        self._refused: set[str] = set()
        self._compacted: set[str] = set()
        self._retention = RetentionRace()

    def check_topics(self) -> None:
        """Records deleted topics, logs newly compacted ones, and validates and admits new ones."""
        self._record_deleted_topics()
        self._warn_of_compaction()
        known = self.record.known_ids | self._refused
        new = {
            name: topic_id
            for name, topic_id in self.topics.selected_ids().items()
            if name not in self.record.event_topics and topic_id not in known
        }
        admitted = self._admissible(new)
        if admitted:
            self._use_record(self.admit(self.record, admitted))

    def refresh_before_restart(self) -> None:
        """Checks for deleted topics and lost events, and rereads the stamps tails, before the query restarts."""
        self._record_deleted_topics()
        written = read_written(self._settings)
        self.written = written
        if self._settings.on_data_loss == "record":
            checkpoint = read_checkpoint(self.store, self._settings.checkpoint_dir)
            found = self.topics.facts(self.record.event_topics)
            self._use_record(self.without_lost(self.record, found, checkpoint, written))

    def note_retired(self, retired: Sequence[Mapping[str, Any]]) -> None:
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
        record = self.record.retiring({KafkaTopic(topic["topic"], topic["topic_id"]) for topic in retired})
        if record != self.record:
            self.store.write(RECORD, record.encode())
            self._use_record(record)

    def without_deleted(self, record: DomainRecord, present: Mapping[str, str]) -> DomainRecord:
        """Marks deleted topics in the record and saves it if it changed. `present` maps topic names to ids.

        Raises StateError if a topic was deleted and `on_topic_deleted` is "stop".
        """
        missed = {topic.name: topic for topic in preflight.deleted(record, present)}
        names = self.topics.deleted({name: topic.topic_id for name, topic in missed.items()}) if missed else set()
        if not names:
            return record
        if self._settings.on_topic_deleted == "stop":
            raise changed(min(names), is_there=min(names) in present)
        for name in sorted(names):
            self._log.error("topic deleted", topic=name, id=missed[name].topic_id, created_again=name in present)
        record = record.leaving({missed[name].topic_id for name in names}, "gone")
        self.store.write(RECORD, record.encode())
        return record

    def without_lost(
        self, record: DomainRecord, found: Mapping[str, TopicFacts], checkpoint: CheckpointFacts, written: OutputTail
    ) -> DomainRecord:
        """Adds offsets that expired before they were stamped to the record, and saves it if it changed.

        A planned batch that includes such offsets is discarded so that Spark plans it again. Raises StateError if part
        of that batch has already been written.
        """
        if self._settings.on_data_loss == "fail":
            return record
        lost = self._retention.widen(preflight.losses(record, found, checkpoint.next_offsets), found)
        if preflight.must_replan(self._settings, record, lost, checkpoint, written):
            self.store.remove(f"{QUERY}/offsets/{checkpoint.planned}")
        for source, (begin, end) in sorted(lost.items()):
            place = {"topic": source.topic, "id": source.topic_id, "partition": source.partition}
            why = "removed from Kafka before they were stamped"
            self._log.error("events lost", **place, first=begin, last=end - 1, reason=why)
        if lost:
            record = record.losing(lost)
            self.store.write(RECORD, record.encode())
        return record

    def admit(self, record: DomainRecord, new: dict[str, str]) -> DomainRecord:
        """Adds the new topics and the current `topic_order` to the record, and saves it if it changed."""
        admitted = record.admitting(new).ordering(self._settings.topic_order)
        if admitted != record:
            self.store.write(RECORD, admitted.encode())
        if new:
            self._log.info("topics admitted", topics=first_names(new))
        return admitted

    def log_rejected(self, topics: Mapping[str, tuple[str, list[str]]]) -> None:
        """Logs each rejected topic once. `topics` maps a topic's name to its id and its problems."""
        for name, (topic_id, problems) in topics.items():
            if topic_id not in self._refused:
                self._refused.add(topic_id)
                self._log.error("topic refused", topic=name, problems=problems)

    def _record_deleted_topics(self) -> None:
        """Records deleted event topics. Raises StateError if one of the domain's own topics was deleted."""
        present = self.topics.ids(self.record.topic_ids)
        for name, topic_id in self.record.own_ids.items():
            if present.get(name) != topic_id:
                raise changed(name, is_there=name in present, is_own=True)
        self._use_record(self.without_deleted(self.record, present))

    def _use_record(self, record: DomainRecord) -> None:
        """Switches to a record that has already been saved, and passes it to the source."""
        if record != self.record:
            self.record = record
            self._on_change(record)

    def _warn_of_compaction(self) -> None:
        """Logs once for each event topic that is compacted, as a warning if its compaction lag is short."""
        policies = self.topics.policies(self.record.event_topics)
        compacted = {name for name, policy in policies.items() if "compact" in policy}
        new = compacted - self._compacted
        for name, facts in sorted(self.topics.facts(new).items()) if new else ():
            if (remedy := preflight.compaction_risk(facts)) is None:
                self._log.info("topic compacted", topic=name, policy=policies[name])
            else:
                self._log.warning("topic compacted", topic=name, policy=policies[name], remedy=remedy)
        self._compacted = compacted

    def _admissible(self, new: dict[str, str]) -> dict[str, str]:
        """Returns the new topics that can be admitted. The job logs each of the others once and ignores it."""
        found = self.topics.facts(new) if new else {}
        problems = {name: (facts.topic_id, list(preflight.validate_new(name, facts))) for name, facts in found.items()}
        self.log_rejected({name: (topic_id, texts) for name, (topic_id, texts) in problems.items() if texts})
        return {name: topic_id for name, (topic_id, texts) in problems.items() if not texts}


def first_names(names: Collection[str]) -> list[str]:
    """Returns the first few names for a log line. A pattern can match ten thousand topics."""
    more = len(names) - _MAX_NAMES
    return [*sorted(names)[:_MAX_NAMES], *([f"and {more:,} more"] if more > 0 else [])]

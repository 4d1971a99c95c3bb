"""Reads the checkpoint of the first release, and replaces it with a current one."""

import json
import tempfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from totalorder.config import Settings
from totalorder.errors import StateError
from totalorder.jobs.storage.checkpoint_lock import LOCK
from totalorder.jobs.storage.files import files_of
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.engine import Effects, initial_state, step
from totalorder.sequencer.state import State
from totalorder.sequencer.state_validation import sound_state
from totalorder.sequencer.wire.limits import MAX_CONTROL_BYTES
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.checkpoint import runs
from totalorder.streaming.checkpoint.directory import QUERY, RECORD, newest_batch, settle
from totalorder.streaming.checkpoint.domain_record import UPGRADING, DomainRecord, EventTopic
from totalorder.streaming.driver.old_shards import state_values
from totalorder.streaming.recover import recover
from totalorder.subscriber.fetch.topic_names import topic_of
from totalorder.upgrade import formats
from totalorder.upgrade.conversion import FinalState
from totalorder.upgrade.formats import OldRecord
from totalorder.upgrade.journal import FOLDER, JOURNAL, Journal
from totalorder.upgrade.logs import Logs

_OLD_RECORD = f"{FOLDER}/{RECORD}"
_RESTORE = "Restore the checkpoint from a backup"


class Checkpoint:
    """A checkpoint directory before, during or after its upgrade. `spark` is called only when a session is needed."""

    def __init__(self, location: str, spark: Callable[[], SparkSession]) -> None:
        self._is_local = "://" not in location
        self._where = str(Path(location).absolute()) if self._is_local else location.rstrip("/")
        self._spark = spark
        self._store = runs.current(files_of(location, spark))

    def version(self) -> object:
        """Returns the version in `domain.json`. Raises StateError if there is no checkpoint."""
        return self._json(RECORD).get("version")

    def current_record(self) -> DomainRecord:
        """Returns the record of a checkpoint that needs no upgrade. Raises StateError for any other."""
        return DomainRecord.decode(self._text(RECORD), f"{self._where}/{RECORD}")

    def old_record(self) -> OldRecord:
        """Returns the record that the first release wrote."""
        name = RECORD if self.version() == formats.RECORD_VERSION else _OLD_RECORD
        return OldRecord.decode(self._json(name), f"{self._where}/{name}")

    def journal(self) -> Journal | None:
        """Returns the journal, or None if no verified copies exist yet."""
        text = self._store.read(JOURNAL)
        return None if text is None else Journal.decode(text, self._where)

    def save(self, journal: Journal) -> None:
        """Saves the journal."""
        self._store.write(JOURNAL, journal.encode())

    def _text(self, name: str) -> str:
        try:
            text = self._store.read(name)
        except (UnicodeDecodeError, OSError) as error:
            raise StateError(f"Cannot read checkpoint file {self._where}/{name}: {error}", remedy=_RESTORE) from None
        if text is None:
            raise StateError(
                f"Checkpoint file is missing: {self._where}/{name}",
                remedy="Set --checkpoint-dir to the directory that the job last ran with",
            )
        return text

    def _json(self, name: str) -> dict[str, Any]:
        try:
            return dict(json.loads(self._text(name)))
        except ValueError, TypeError:
            raise StateError(f"Checkpoint file is damaged: {self._where}/{name}", remedy=_RESTORE) from None

    # --- reading the old state ----------------------------------------------------------------------------------------

    def final_state(self, settings: Settings, record: OldRecord, logs: Logs) -> FinalState:
        """Reads the committed state, and replays the batch after it if the job had already planned one."""
        committed, planned = newest_batch(self._store, "commits"), newest_batch(self._store, "offsets")
        state = self._state(settings, record, committed)
        ends = dict(record.starts) | (self._plan(committed, record)[1] if committed >= 0 else {})
        if planned <= committed:
            return FinalState(committed=state, state=state, effects=Effects(), ends=ends)
        time_ms, planned_ends = self._plan(planned, record)
        ranges = {NamedPartition(at.topic, at.partition): (ends.get(at, 0), end) for at, end in planned_ends.items()}
        batch = Batch.of(time_ms, _rows(logs, ranges, settings, record), cut=state.hot.batch + 1)
        after, effects = step(state, batch, record.starts, stamps_version=4)
        return FinalState(committed=state, state=after, effects=effects, ends=ends | planned_ends)

    def _plan(self, batch: int, record: OldRecord) -> tuple[int, dict[Source, int]]:
        return formats.old_plan(self._text(f"{QUERY}/offsets/{batch}"), record.topic_ids)

    def _state(self, settings: Settings, record: OldRecord, batch: int) -> State:
        values = self.state_values(settings, batch) if batch >= 0 else {}
        if not values:
            return initial_state(record.config)
        keys = [key for key in values if key >= 0]
        if len(keys) != record.shards or values.keys() != {*keys, *(~key for key in keys)}:
            raise StateError(f"Corrupt state: {self._where} lacks the state of a shard", remedy=_RESTORE)
        shards = [formats.old_state(values[key], values[~key], record.topic_ids) for key in keys]
        shards.sort(key=lambda shard: shard.number)
        state = sound_state(shards, settings.domain, shards[0].state.hot.batch, self._where)
        state.require(record.config)
        return state

    def state_values(self, settings: Settings, batch: int) -> dict[int, bytes]:
        """Returns the values in Spark's state store after a batch, by grouping key."""
        query = f"{self._where}/{QUERY}"
        settle(self._store, query)
        return state_values(self._spark(), settings, query, batch, "transformWithState")

    # --- replacing it -------------------------------------------------------------------------------------------------

    def fence(self) -> None:
        """Keeps a copy of the old `domain.json`, and then makes every job refuse the checkpoint."""
        if self.version() != UPGRADING:
            self._store.remove(JOURNAL)  # It is left from an upgrade whose checkpoint was then restored.
            self._store.write(_OLD_RECORD, self._text(RECORD))
            self._store.write(RECORD, json.dumps({"version": UPGRADING}) + "\n")

    def build(self, settings: Settings, record: OldRecord, journal: Journal) -> dict[str, str]:
        """Returns the files of the new checkpoint, which `recover` builds from the snapshot."""
        if not journal.batch:
            return {RECORD: _unused_domain(settings, record).encode()}
        with tempfile.TemporaryDirectory(prefix="totalorder-upgrade-") as folder:
            report = recover(settings.model_copy(update={"checkpoint_dir": folder}), settle_s=0.0)
            assert (report.batch, report.g) == (journal.batch, journal.g), "recovery must reach the converted state"
            return {path.name: path.read_text(encoding="utf-8") for path in Path(folder).iterdir() if path.name != LOCK}

    def set_aside(self) -> None:
        """Moves Spark's old checkpoint to `before-upgrade/`."""
        if not self._store.names(QUERY):
            return
        source, target = f"{self._where}/{QUERY}", f"{self._where}/{FOLDER}/{QUERY}"
        if self._is_local:
            Path(source).rename(target)
            return
        spark: Any = self._spark()
        path = spark.sparkContext._jvm.org.apache.hadoop.fs.Path
        files = path(source).getFileSystem(spark._jsparkSession.sessionState().newHadoopConf())
        if not files.rename(path(source), path(target)):
            raise StateError(f"Cannot move {source} to {target}", remedy="Move it by hand, and run this command again")

    def install(self, files: Mapping[str, str]) -> None:
        """Writes the new checkpoint. `domain.json` comes last, because it lets the job start."""
        for name in sorted(files, key=lambda name: name == RECORD):
            self._store.write(name, files[name])


def _rows(
    logs: Logs, ranges: Mapping[NamedPartition, tuple[int, int]], settings: Settings, old: OldRecord
) -> Iterator[Row]:
    """Yields the rows of an old batch. They are all in slice 0, which gives the order of the first release."""
    for record in logs.read(ranges):
        value = record.value or b""
        row = Row(
            record.topic, record.partition, record.offset, record.timestamp_ms, topic_id=old.topic_ids[record.topic]
        )
        if record.topic == settings.own_topics.control:
            yield row._replace(control=value[: MAX_CONTROL_BYTES + 1])
        else:
            yield row._replace(topic=topic_of(record, settings.topic_by) or "", crc=zlib.crc32(value))


def _unused_domain(settings: Settings, record: OldRecord) -> DomainRecord:
    """Returns the record of a domain that has stamped nothing. It starts as a new one does, at the old offsets."""
    topics = (
        EventTopic(
            name=name,
            topic_id=record.topic_ids[name],
            starts={at.partition: offset for at, offset in record.starts.items() if at.topic == name and offset},
        )
        for name in settings.topics
    )
    own_ids = {name: id_ for name, id_ in record.topic_ids.items() if name not in settings.topics}
    return replace(DomainRecord.begin(settings, topics=topics, own_ids=own_ids), identity=record.config.identity)

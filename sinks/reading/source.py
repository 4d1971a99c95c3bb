"""Reads Kafka for the lineage job: its four internal topics as a stream, and any topic by offset range."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import (
    DataFrame,
    SparkSession,
    functions as F,  # noqa: N812
)

from totalorder.errors import RUN_UPGRADE, EventsLost, PreflightFailed
from totalorder.jobs.spark.kafka_timeouts import java_timeouts
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.kafka.block import RecordBlock
from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.config import spark_options
from totalorder.kafka.losses import CorruptRecords
from totalorder.kafka.retry import OUTAGE_S
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.damage import Damage
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source
from totalorder.sinks import chunking
from totalorder.sinks.decode import BEGIN_OTHER_TABLES, LogRecord
from totalorder.sinks.reading.damage import unrepaired
from totalorder.sinks.reading.history import restored
from totalorder.sinks.resume import Marks
from totalorder.sinks.settings import LineageSettings

Offsets = dict[str, dict[int, int]]
"""Maps topic to partition to offset."""
_POLL_S = 0.2
_IN_TOPIC = ("partition", "offset")
_BYTES_SQL = (
    "bigint(coalesce(octet_length(value), 0) + coalesce("
    "aggregate(headers, 0, (sum, one) -> sum + octet_length(one.key) + coalesce(octet_length(one.value), 0)), 0))"
)


def check_present(domain: str, facts: Mapping[str, TopicFacts]) -> None:
    """Raises PreflightFailed if one of the domain's four topics is missing."""
    own = DomainTopics(domain=domain)
    missing = sorted({own.cuts, own.stamps, own.grants, own.receipts} - facts.keys())
    if missing:
        raise PreflightFailed(
            f"Internal topics are missing: domain {domain} has no topic {', '.join(missing)}",
            remedy=RUN_UPGRADE if missing == [own.cuts] else "Start its sequencer first, or correct --domain",
        )


def starts(domain: str, marks: Marks, facts: Mapping[str, TopicFacts]) -> Offsets:
    """Returns the start offset for each partition of the four topics.

    Raises StateError if a topic ends too early, and EventsLost if receipts were deleted before they were read. Missing
    stamps and cuts are detected later from their numbers, except at the start of a partition created by a split, which
    is checked here.
    """
    own = DomainTopics(domain=domain)
    held = marks.ends(own)
    for at, end in held.items():
        if end > (latest := facts[at.topic].latest.get(at.partition, 0)):
            raise restored(at, end, f"it ends at {latest}")

    topics = (own.cuts, own.stamps, own.grants, own.receipts)
    begin = {topic: _starts(topic, held, facts[topic], own) for topic in topics}
    _check_split(own.stamps, marks, facts[own.stamps])
    # Reread from the last key cut, because the following cuts cannot be decoded without it.
    return begin | {own.cuts: {0: max(marks.cuts_offset, facts[own.cuts].earliest[0])}}


def _starts(topic: str, held: Mapping[NamedPartition, int], facts: TopicFacts, own: DomainTopics) -> dict[int, int]:
    found = {}
    for partition, earliest in facts.earliest.items():
        mark = held.get(NamedPartition(topic, partition), 0)
        if topic == own.receipts and 0 < mark < earliest:
            raise EventsLost(
                f"Receipts are missing: Kafka has deleted {topic}[{partition}] from offset {mark} to {earliest}",
                remedy=BEGIN_OTHER_TABLES,
            )
        found[partition] = max(mark, earliest)
    return found


def _check_split(topic: str, marks: Marks, facts: TopicFacts) -> None:
    """Checks that each partition created after the tables is still available from offset 0."""
    for partition, earliest in sorted(facts.earliest.items()):
        if earliest and 0 < marks.first_partitions <= partition and partition not in marks.chains:
            raise EventsLost(
                f"Stamps are missing: Kafka has deleted {topic}[{partition}], which a split created, from offset 0 "
                f"to {earliest}",
                remedy=BEGIN_OTHER_TABLES,
            )


class CatchUpProgress:
    """Tracks a run's progress through the offsets that the four topics had when it started."""

    def __init__(self, begin: Offsets, facts: Mapping[str, TopicFacts]) -> None:
        self._at = {(topic, part): offset for topic, parts in begin.items() for part, offset in parts.items()}
        self._ends = {(topic, part): facts[topic].latest[part] for topic, part in self._at}
        self.total = self.left

    def advance(self, read: Mapping[str, Sequence[LogRecord]]) -> None:
        """Records that these records are now in the tables."""
        for topic, found in read.items():
            for record in found:
                self._at[topic, record.partition] = record.offset + 1

    @property
    def offsets(self) -> dict[tuple[str, int], int]:
        """The offset after the last record of each partition that is in the tables."""
        return dict(self._at)

    @property
    def left(self) -> int:
        """The number of offsets left to read, including those without a record (compaction, transaction markers)."""
        return sum(max(0, end - self._at[partition]) for partition, end in self._ends.items())


def stream(spark: SparkSession, settings: LineageSettings, begin: Offsets) -> DataFrame:
    """Returns a stream of the four topics from the given offsets, with the columns that `records` needs."""
    reader = spark.readStream.format("kafka").options(**_client(settings))
    return (
        reader.option("subscribe", ",".join(sorted(begin)))
        .option("startingOffsets", json.dumps(begin))
        .option("maxOffsetsPerTrigger", settings.batch_records)
        .option("includeHeaders", "true")
        .load()
        .select("topic", "partition", "offset", F.unix_millis("timestamp").alias("time_ms"), "value", "headers")
    )


def _client(settings: LineageSettings) -> dict[str, str]:
    options = java_timeouts(settings.broker_timeout_s) | spark_options(settings.of_sequencer().kafka)
    return options | {
        "kafka.bootstrap.servers": settings.bootstrap_servers,
        "kafka.isolation.level": "read_committed",
    }


def records(
    spark: SparkSession, settings: LineageSettings, batch: DataFrame, check: Callable[[], None]
) -> Iterator[tuple[str, list[LogRecord]]]:
    """Yields a micro-batch's records by topic, in log order, in lists that fit in memory.

    Small records are collected in the first pass. Large ones are fetched from Kafka again, one list at a time, which
    raises EventsLost if one has been deleted in the meantime. `check` is called after each read from Kafka.
    """
    found = _first_pass(batch, chunking.AT_ONCE_BYTES // settings.batch_records)
    check()
    own = settings.of_sequencer().own_topics
    for topic in (own.cuts, own.stamps, own.grants, own.receipts):
        rows = found.filter(pc.equal(found.column("topic"), topic)).sort_by([(name, "ascending") for name in _IN_TOPIC])
        for start, end in chunking.runs(rows.column("bytes").to_numpy(), chunking.AT_ONCE_BYTES):
            part = rows.slice(start, end - start)
            read = _log_records(spark, settings, topic, part.to_pylist())
            if part.column("content").null_count:
                check()
            yield topic, read


def _first_pass(batch: DataFrame, max_bytes: int) -> pa.Table:
    """Returns each record's location and size, and its content unless that is larger than `max_bytes`."""
    with_size = batch.withColumn("bytes", F.expr(_BYTES_SQL))
    content = F.when(F.col("bytes") <= max_bytes, F.struct("value", "headers")).alias("content")
    return with_size.select("topic", *_IN_TOPIC, "time_ms", "bytes", content).toArrow()


def _log_records(
    spark: SparkSession, settings: LineageSettings, topic: str, rows: Sequence[dict[str, Any]]
) -> list[LogRecord]:
    large = [(row["partition"], row["offset"]) for row in rows if row["content"] is None]
    again = _refetched(spark, settings, topic, large) if large else {}
    found = []
    for row in rows:
        location = row["partition"], row["offset"]
        content = row["content"] or again.get(location)
        if content is None:
            raise EventsLost(
                f"Record was deleted while the lineage job was reading it: {topic}[{location[0]}]@{location[1]}",
                remedy="Nothing was skipped. Restart the job, which resumes from the tables",
            )
        headers = {header["key"]: header["value"] for header in content["headers"] or ()}
        location_and_time = {name: row[name] for name in (*_IN_TOPIC, "time_ms")}
        found.append(LogRecord(**location_and_time, value=content["value"], headers=headers))
    return found


def _refetched(
    spark: SparkSession, settings: LineageSettings, topic: str, locations: Sequence[tuple[int, int]]
) -> dict[tuple[int, int], Any]:
    ranges: dict[tuple[str, int], tuple[int, int]] = {}
    for partition, offset in locations:  # in ascending order
        first, _ = ranges.get((topic, partition), (offset, 0))
        ranges[topic, partition] = first, offset + 1
    rows = read_range(spark, settings, ranges).select(*_IN_TOPIC, F.struct("value", "headers").alias("content"))
    return {(row["partition"], row["offset"]): row["content"] for row in rows.toArrow().to_pylist()}


def read_range(
    spark: SparkSession, settings: LineageSettings, ranges: Mapping[tuple[str, int], tuple[int, int]]
) -> DataFrame:
    """Reads the records that Kafka still has in these offset ranges, whose ends are exclusive.

    Spark reads by name, so the records come from whichever topic has that name at the time.
    """
    first: Offsets = {}
    end: Offsets = {}
    for (topic, partition), (start, stop) in ranges.items():
        first.setdefault(topic, {})[partition] = start
        end.setdefault(topic, {})[partition] = stop
    assigned = {topic: sorted(partitions) for topic, partitions in first.items()}
    return (
        spark.read.format("kafka")
        .options(**_client(settings))
        .option("assign", json.dumps(assigned))
        .option("startingOffsets", json.dumps(first))
        .option("endingOffsets", json.dumps(end))
        .option("includeHeaders", "true")
        .option("failOnDataLoss", "false")
        .load()
    )


class _EventTransport(BuiltinTransport):
    """Accepts header names that are not UTF-8, as the sequencer does."""

    def _pacing(self, _kafka: Mapping[str, str], /) -> dict[str, Any]:
        return {"checks_names": False}


def read_blocks(
    settings: LineageSettings, ranges: Mapping[Source, tuple[int, int]]
) -> Iterator[tuple[Source, RecordBlock]]:
    """Like `read_range`, but reads on the driver, by topic id, and holds a bounded number of bytes.

    Spark's Kafka source holds 500 decompressed records of each partition, whatever their size. Raises EventsLost for a
    corrupt batch, and for a truncated log.
    """
    of_job = settings.of_sequencer()
    ends = {Partition.of(source): end for source, (_, end) in ranges.items()}
    with closing(_EventTransport(of_job.bootstrap_servers, of_job.kafka, connect_timeout_s=OUTAGE_S)) as transport:
        for at in ends:
            transport.read(at, ranges[at.source][0])
        while ends:
            try:
                for at, block in transport.poll_blocks(_POLL_S):
                    if count := block.count_below(ends[at]):
                        yield at.source, block[:count]
            except CorruptRecords as error:
                raise unrepaired(Damage(error.source, error.offsets.start, error.offsets.stop, "corrupt")) from error
            except EventsLost as error:
                if not error.gone:  # The client's own remedy is for subscribers.
                    raise EventsLost(error.what, remedy="Nothing was skipped. Start the lineage job again") from error
                for source, begin in error.gone.items():
                    transport.read(Partition.of(source), begin)
            vanished = transport.vanished()
            for at in [at for at, end in ends.items() if at in vanished or transport.position(at) >= end]:
                transport.stop(at)
                del ends[at]

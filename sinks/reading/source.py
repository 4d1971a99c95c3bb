"""Reads Kafka for the lineage job: its four internal topics as a stream, and their records' headings."""

import json
import pickle
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import (
    DataFrame,
    SparkSession,
    functions as F,  # noqa: N812
)

from totalorder.errors import RUN_UPGRADE, EventsLost, PreflightFailed
from totalorder.jobs.spark.cores import count_tasks
from totalorder.jobs.spark.kafka_timeouts import java_timeouts
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.kafka.config import spark_options
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sinks import chunking
from totalorder.sinks.decode import BEGIN_OTHER_TABLES, LogRecord
from totalorder.sinks.reading.headings import Heading, deleted, pickled_headings
from totalorder.sinks.reading.history import restored
from totalorder.sinks.resume import Marks
from totalorder.sinks.settings import LineageSettings

Offsets = dict[str, dict[int, int]]
"""Maps topic to partition to offset."""
_IN_TOPIC = ("partition", "offset")
_SHORT_FETCH = {"kafka.fetch.max.wait.ms": "10"}
"""A task's last request queues behind a fetch at the end of the log, which by default waits for half a second."""
_HEADINGS = "topic string, partition int, offset long, bytes long, heading binary"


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
    """Returns a stream of the four topics from the given offsets, with the columns that `headings` needs."""
    reader = spark.readStream.format("kafka").options(**_client(settings))
    return _as_records(
        reader.option("subscribe", ",".join(sorted(begin)))
        .option("startingOffsets", json.dumps(begin))
        .option("maxOffsetsPerTrigger", settings.batch_records)
        .option("minPartitions", count_tasks(spark.sparkContext))
        .option("includeHeaders", "true")
        .load()
    )


def _as_records(frame: DataFrame) -> DataFrame:
    return frame.select("topic", *_IN_TOPIC, F.unix_millis("timestamp").alias("time_ms"), "value", "headers")


def _client(settings: LineageSettings) -> dict[str, str]:
    options = java_timeouts(settings.broker_timeout_s) | _SHORT_FETCH | spark_options(settings.of_sequencer().kafka)
    return options | {
        "kafka.bootstrap.servers": settings.bootstrap_servers,
        "kafka.isolation.level": "read_committed",
    }


def headings(
    spark: SparkSession, settings: LineageSettings, batch: DataFrame, check: Callable[[], None]
) -> Iterator[tuple[str, list[Heading]]]:
    """Yields the headings of a micro-batch's records by topic, in log order, in lists that fit in memory.

    Small headings are collected in the first pass. The records of large ones are fetched from Kafka again, one list at
    a time, which raises EventsLost if one has been deleted meanwhile. `check` is called after each read from Kafka.
    """
    own = DomainTopics(domain=settings.domain)
    found = _collected(own, batch, chunking.AT_ONCE_BYTES // settings.batch_records)
    check()
    for topic in (own.cuts, own.stamps, own.grants, own.receipts):
        rows = found.filter(pc.equal(found.column("topic"), topic)).sort_by([(name, "ascending") for name in _IN_TOPIC])
        for start, end in chunking.runs(rows.column("bytes").to_numpy(), chunking.AT_ONCE_BYTES):
            pickled = _by_place(rows.slice(start, end - start))
            if large := [place for place, heading in pickled.items() if heading is None]:
                again = _by_place(_collected(own, _read_again(spark, settings, topic, large), None))
                check()
                if missing := [place for place in large if place not in again]:
                    raise deleted(topic, *missing[0])
                pickled |= {place: again[place] for place in large}
            yield topic, [pickle.loads(heading) for heading in pickled.values()]  # noqa: S301 (from our own tasks)


def _collected(own: DomainTopics, records: DataFrame, max_bytes: int | None) -> pa.Table:
    """Returns each record's location, the size of its heading, and that itself unless it exceeds `max_bytes`."""
    found = records.mapInArrow(partial(pickled_headings, own), _HEADINGS)
    if max_bytes is not None:
        found = found.withColumn("heading", F.when(F.col("bytes") <= max_bytes, F.col("heading")))
    return found.toArrow()


def _by_place(collected: pa.Table) -> dict[tuple[int, int], Any]:
    return {(row["partition"], row["offset"]): row["heading"] for row in collected.to_pylist()}


def _read_again(
    spark: SparkSession, settings: LineageSettings, topic: str, places: Sequence[tuple[int, int]]
) -> DataFrame:
    """Reads the records that Kafka still has from the first to the last of each partition's ascending offsets."""
    first = dict(reversed(places))
    end = {partition: offset + 1 for partition, offset in places}
    return _as_records(
        spark.read.format("kafka")
        .options(**_client(settings))
        .option("assign", json.dumps({topic: sorted(first)}))
        .option("startingOffsets", json.dumps({topic: first}))
        .option("endingOffsets", json.dumps({topic: end}))
        .option("includeHeaders", "true")
        .option("failOnDataLoss", "false")
        .load()
    )

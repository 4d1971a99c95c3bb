"""Reads the stamped events from Kafka to get their timestamps, checksums and, if configured, their values."""

from collections.abc import Callable, Iterable, Iterator, Mapping

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import (
    SparkSession,
    functions as F,  # noqa: N812
)

from totalorder.errors import EventsLost
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.kafka.block import VALUE_SIZE
from totalorder.sequencer.wire.stamps import Source
from totalorder.sinks import chunking
from totalorder.sinks.decode import RECORD_KEY, SCHEMAS, event_ranges, event_times, matched, with_reads
from totalorder.sinks.settings import LineageSettings
from totalorder.sinks.source import read_blocks, read_range

_HEAD_BYTES = 200
"""The approximate memory of an event's location, timestamp and checksum."""
_NAMED_KEY = ("kafka_topic", "partition", "offset")
"""The PLACE columns that Spark's Kafka source provides."""
_READ = pa.schema(
    [*map(SCHEMAS["events"].field, (*_NAMED_KEY, "event_time", "read_crc32", "payload")), ("bytes", pa.int64())]
)
Ranges = dict[Source, tuple[int, int]]


class EventLog:
    """Reads the event topics by offset range."""

    def __init__(
        self,
        spark: SparkSession,
        settings: LineageSettings,
        facts: Callable[[Iterable[str]], Mapping[str, TopicFacts]],
    ) -> None:
        """`facts` fetches the broker's metadata for those of the given topics that exist."""
        self._spark, self._settings, self._facts = spark, settings, facts

    def filled(self, events: pa.Table) -> Iterator[pa.Table]:
        """Yields the rows in order and in memory-sized chunks, with timestamp, checksum and value filled in.

        The columns stay null for records that Kafka has deleted, even if their topic was recreated with the same name.
        """
        large, parts = [], list(self._in_parts(event_ranges(events)))
        offsets = sum(end - first for ranges in parts for first, end in ranges.values())
        for ranges in parts:
            heads = self._read(ranges, chunking.AT_ONCE_BYTES // offsets)
            events = with_reads(events, heads.drop_columns("bytes"))
            large.append(heads.filter(pc.greater(heads.column("bytes"), 0)).select([*RECORD_KEY, "bytes"]))
        sizes = _sizes(events, large)
        for start, end in chunking.runs(sizes, chunking.AT_ONCE_BYTES):
            part = events.slice(start, end - start)
            record_keys = part.select(list(RECORD_KEY)).filter(pa.array(sizes[start:end] > 0))
            for ranges in self._in_parts(event_ranges(record_keys)) if len(record_keys) else ():
                part = with_reads(
                    part, self._read(ranges, int(sizes.max()), record_keys).select([*RECORD_KEY, "payload"])
                )
            yield part

    def _read(self, ranges: Ranges, max_bytes: int, only: pa.Table | None = None) -> pa.Table:
        """Returns the `_READ` columns and topic_id of the records in the ranges, or of those that `only` lists.

        A value larger than `max_bytes` is left out, and the column `bytes` gives its size. No two ranges may belong to
        different topics with the same name.
        """
        try:
            rows = self._read_here(ranges, max_bytes, only)
        except EventsLost:  # Spark's client accepts header names that are not UTF-8, and a truncated log.
            rows = self._read_on_spark(ranges, max_bytes, only)
        return _of_topics(rows, self._still_same(ranges))

    def _read_here(self, ranges: Ranges, max_bytes: int, only: pa.Table | None) -> pa.Table:
        parts = [_READ.empty_table()]
        for (topic, _, partition), found in read_blocks(self._settings, ranges):
            block = found
            if only is not None:
                wanted = only.filter((pc.field("kafka_topic") == topic) & (pc.field("partition") == partition))
                block = found[np.isin(found.offsets, wanted.column("offset").to_numpy())]
            count, sizes = len(block), block.table[:, VALUE_SIZE]
            payloads, large = pa.nulls(count), np.zeros(count, np.int64)
            if self._settings.payload:
                payloads = [None if len(value or b"") > max_bytes else value for value in block.values()]
                large = np.where(sizes > max_bytes, sizes, 0)
            location = pa.repeat(topic, count), pa.repeat(partition, count), block.offsets.copy()
            columns = [*location, event_times(block.timestamps), block.crcs.copy(), payloads, large]
            parts.append(pa.table(columns, schema=_READ))
        return pa.concat_tables(parts).combine_chunks()

    def _read_on_spark(self, ranges: Ranges, max_bytes: int, only: pa.Table | None) -> pa.Table:
        by_name = {(topic, partition): ends for (topic, _, partition), ends in ranges.items()}
        found = read_range(self._spark, self._settings, by_name).withColumnRenamed("topic", "kafka_topic")
        if only is not None:
            wanted = F.broadcast(self._spark.createDataFrame(only.select(list(_NAMED_KEY))))
            found = found.join(wanted, list(_NAMED_KEY), "left_semi")
        size = F.coalesce(F.octet_length("value"), F.lit(0)).cast("bigint")
        is_large = (size > max_bytes) & F.lit(self._settings.payload)
        return found.select(
            *_NAMED_KEY,
            F.col("timestamp").alias("event_time"),
            F.coalesce(F.crc32("value"), F.lit(0)).alias("read_crc32"),
            F.when(F.lit(self._settings.payload) & ~is_large, F.col("value")).alias("payload"),
            F.when(is_large, size).otherwise(0).alias("bytes"),
        ).toArrow()

    def _still_same(self, ranges: Ranges) -> dict[str, str]:
        """Returns the ids of the topics that still exist. Spark reads by name, so it may have read a recreated one."""
        asked = {source.topic: source.topic_id for source in ranges}
        facts = self._facts(asked)
        return {name: topic_id for name, topic_id in asked.items() if _is_there(name, topic_id, facts)}

    def _in_parts(self, ranges: Mapping[Source, tuple[int, int]]) -> Iterator[Ranges]:
        """Returns the parts of the ranges that Kafka still has, in chunks whose metadata fits in memory."""
        facts = self._facts({source.topic for source in ranges})
        present = {source: kept for source, asked in ranges.items() for kept in still_there(source, asked, facts)}
        return _cut(present, chunking.AT_ONCE_BYTES // _HEAD_BYTES)


def _sizes(events: pa.Table, large: list[pa.Table]) -> npt.NDArray[np.int64]:
    """Returns the size of each row's value, or 0 if the value is already loaded or not wanted."""
    if not any(map(len, large)):
        return np.zeros(len(events), np.int64)
    sizes = matched(events, pa.concat_tables(large)).column("bytes")
    found: npt.NDArray[np.int64] = pc.fill_null(sizes, 0).to_numpy()
    return found


def _cut(ranges: Ranges, max_offsets: int) -> Iterator[Ranges]:
    """Splits the ranges into groups with at most `max_offsets` offsets each."""
    part: Ranges = {}
    room = max_offsets
    for source, (first, end) in ranges.items():
        while first < end:
            until = min(end, first + room)
            part[source] = first, until
            room -= until - first
            first = until
            if not room:
                yield part
                part, room = {}, max_offsets
    if part:
        yield part


def _of_topics(found: pa.Table, ids: Mapping[str, str]) -> pa.Table:
    """Keeps the rows of these topics and adds their topic ids."""
    names = pa.array(list(ids), pa.string())
    found = found.filter(pc.is_in(found.column("kafka_topic"), value_set=names))
    index = pc.index_in(found.column("kafka_topic"), value_set=names)
    return found.append_column("topic_id", pa.array(list(ids.values()), pa.string()).take(index.combine_chunks()))


def still_there(source: Source, asked: tuple[int, int], facts: Mapping[str, TopicFacts]) -> Iterator[tuple[int, int]]:
    """Yields the part of an offset range that Kafka still has, if there is one."""
    topic, topic_id, partition = source
    if _is_there(topic, topic_id, facts) and partition in facts[topic].earliest:
        first, end = max(asked[0], facts[topic].earliest[partition]), min(asked[1], facts[topic].latest[partition])
        if first < end:
            yield first, end


def _is_there(topic: str, topic_id: str, facts: Mapping[str, TopicFacts]) -> bool:
    """Returns whether Kafka still has this topic, as opposed to a recreated topic with the same name."""
    return topic in facts and facts[topic].topic_id == topic_id

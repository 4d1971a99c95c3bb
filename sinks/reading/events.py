"""Reads the stamped events from Kafka to get their timestamps, checksums and, if configured, their contents."""

from collections.abc import Callable, Iterable, Iterator, Mapping

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from totalorder.jobs.topics.facts import TopicFacts
from totalorder.kafka.block import RecordBlock
from totalorder.sequencer.wire.damage import Damage
from totalorder.sequencer.wire.stamps import Source
from totalorder.sinks import chunking
from totalorder.sinks.decode import RECORD_KEY, SCHEMAS, event_ranges, event_times, matched, with_reads
from totalorder.sinks.reading import contents
from totalorder.sinks.reading.damage import AcceptedDamage, unrepaired, without_replaced
from totalorder.sinks.reading.source import read_blocks
from totalorder.sinks.settings import LineageSettings

_HEAD_BYTES = 200
"""The approximate memory of an event's location, timestamp and checksum."""
_NAMED_KEY = ("kafka_topic", "partition", "offset")
Ranges = dict[Source, tuple[int, int]]


class EventLog:
    """Reads the event topics by offset range."""

    def __init__(
        self,
        settings: LineageSettings,
        facts: Callable[[Iterable[str]], Mapping[str, TopicFacts]],
        damage: AcceptedDamage,
    ) -> None:
        """`facts` fetches the broker's metadata for those of the given topics that exist."""
        self._settings, self._facts, self._damage = settings, facts, damage
        names = (*_NAMED_KEY, "event_time", "read_crc32", *settings.contents)
        self._schema = pa.schema([*map(SCHEMAS["events"].field, names), ("bytes", pa.int64())])

    def filled(self, events: pa.Table) -> Iterator[pa.Table]:
        """Yields the rows in order and in memory-sized chunks, with timestamp, checksum and contents filled in.

        The columns stay null for records that Kafka has deleted, even if their topic was recreated with the same name,
        and for accepted damage. Raises EventsLost for other damage.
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
                read = self._read(ranges, int(sizes.max()), record_keys)
                part = with_reads(part, read.select([*RECORD_KEY, *self._settings.contents]))
            yield without_replaced(part)

    def has_all(self, ranges: Mapping[Source, tuple[int, int]]) -> bool:
        """Returns whether no part of the ranges is deleted or accepted as damaged."""
        return list(self._readable(ranges)) == list(ranges.items())

    def _read(self, ranges: Ranges, max_bytes: int, only: pa.Table | None = None) -> pa.Table:
        """Returns a row for each record in the ranges, or for those that `only` lists.

        Contents larger than `max_bytes` are left out, and the column `bytes` gives their size. No two ranges may belong
        to different topics with the same name.
        """
        parts = [self._schema.empty_table()]
        for (topic, _, partition), found in read_blocks(self._settings, ranges):
            block = found
            if only is not None:
                wanted = only.filter((pc.field("kafka_topic") == topic) & (pc.field("partition") == partition))
                block = found[np.isin(found.offsets, wanted.column("offset").to_numpy())]
            parts.append(self._rows(topic, partition, block, max_bytes))
        return _of_topics(pa.concat_tables(parts).combine_chunks(), self._still_same(ranges))

    def _rows(self, topic: str, partition: int, block: RecordBlock, max_bytes: int) -> pa.Table:
        sizes = contents.sizes(block, self._settings.contents)
        fits = sizes <= max_bytes
        places = pa.array(np.cumsum(fits) - 1, mask=~fits)
        kept = [column.take(places) for column in contents.columns(block[fits], self._settings.contents).values()]

        location = pa.repeat(topic, len(block)), pa.repeat(partition, len(block)), block.offsets.copy()
        columns = [*location, event_times(block.timestamps), block.crcs.copy(), *kept, np.where(fits, 0, sizes)]
        return pa.table(columns, schema=self._schema)

    def _still_same(self, ranges: Ranges) -> dict[str, str]:
        """Returns the ids of the topics that still exist."""
        asked = {source.topic: source.topic_id for source in ranges}
        facts = self._facts(asked)
        return {name: topic_id for name, topic_id in asked.items() if _is_there(name, topic_id, facts)}

    def _in_parts(self, ranges: Mapping[Source, tuple[int, int]]) -> Iterator[Ranges]:
        """Returns the parts of the ranges that Kafka still has, in chunks whose metadata fits in memory."""
        return _cut(self._readable(ranges), chunking.AT_ONCE_BYTES // _HEAD_BYTES)

    def _readable(self, ranges: Mapping[Source, tuple[int, int]]) -> Iterator[tuple[Source, tuple[int, int]]]:
        facts = self._facts({source.topic for source in ranges})
        for source, asked in ranges.items():
            for intact in self._damage.around(source, asked):
                yield from ((source, kept) for kept in _still_there(source, intact, facts))


def _sizes(events: pa.Table, large: list[pa.Table]) -> npt.NDArray[np.int64]:
    """Returns the size of each row's contents, or 0 if they are already loaded or not wanted."""
    if not any(map(len, large)):
        return np.zeros(len(events), np.int64)
    sizes = matched(events, pa.concat_tables(large)).column("bytes")
    found: npt.NDArray[np.int64] = pc.fill_null(sizes, 0).to_numpy()
    return found


def _cut(ranges: Iterable[tuple[Source, tuple[int, int]]], max_offsets: int) -> Iterator[Ranges]:
    """Splits the ranges into groups with at most `max_offsets` offsets, and one range of each partition."""
    part: Ranges = {}
    room = max_offsets
    for source, (first, end) in ranges:
        if source in part:
            yield part
            part, room = {}, max_offsets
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


def _still_there(source: Source, asked: tuple[int, int], facts: Mapping[str, TopicFacts]) -> Iterator[tuple[int, int]]:
    """Yields the part of a stamped range that Kafka has not deleted. Raises EventsLost if the log ends too early."""
    topic, topic_id, partition = source
    if _is_there(topic, topic_id, facts) and partition in facts[topic].earliest:
        first, end = max(asked[0], facts[topic].earliest[partition]), asked[1]
        if (latest := facts[topic].latest[partition]) < end:
            raise unrepaired(Damage(source, max(first, latest), end, "truncated"))
        if first < end:
            yield first, end


def _is_there(topic: str, topic_id: str, facts: Mapping[str, TopicFacts]) -> bool:
    """Returns whether Kafka still has this topic, as opposed to a recreated topic with the same name."""
    return topic in facts and facts[topic].topic_id == topic_id

"""The engine's view of one micro-batch: metadata columns only, without the event values."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np

from totalorder.sequencer.wire.arrays import Ints
from totalorder.sequencer.wire.stamps import KafkaTopic, Source


class Row(NamedTuple):
    """The metadata of one Kafka record, for callers that build a batch row by row."""

    kafka_topic: str
    partition: int
    offset: int
    timestamp_ms: int = 0
    topic: str = ""
    """The pub/sub topic, or empty if the record names none. Ignored for control records."""
    crc: int = 0
    """crc32 of the value; 0 for a null value."""
    control: bytes | None = None
    """The record's value. Set only for control records."""
    slice: int = 0
    """The number of the record's slice within the batch."""
    topic_id: str = ""
    """Kafka's id of the topic."""


@dataclass(frozen=True, kw_only=True)
class Batch:
    """The records of one micro-batch as columns of equal length. The rows may be in any order.

    `source` and `topic` are indexes into `sources` and `topics`. `topic` is -1 for control records and for events that
    name no pub/sub topic. `control` maps the row number of each control record to its value.

    `slice` is the record's slice: the interval between two offset samples in which it arrived. It never decreases
    within a partition. `time_ms` is the batch time from the write-ahead log, and `cut` is the number of the batch's
    cut, counted from 1. Both are unchanged on replay. `topic_order` breaks ties between equal timestamps: Kafka topics
    listed earlier come first, and unlisted topics come last. `by_slice` is true for a cut from the slice log, in which
    the order within a slice depends on that slice alone. Version 1 cuts keep their own rule (see `pi_order`).
    """

    time_ms: int
    cut: int
    topic_order: tuple[str, ...]
    sources: tuple[Source, ...]
    topics: tuple[str, ...]
    source: Ints
    offset: Ints
    timestamp_ms: Ints
    topic: Ints
    crc: Ints
    slice: Ints
    control: Mapping[int, bytes]
    by_slice: bool = False

    def __post_init__(self) -> None:
        size = len(self.offset)
        for column in (self.source, self.timestamp_ms, self.topic, self.crc, self.slice):
            if len(column) != size:
                raise ValueError("the columns of a batch differ in length")
        if len(set(self.topic_order)) < len(self.topic_order):
            raise ValueError("topic_order lists a topic twice")

    @cached_property
    def kafka_topics(self) -> tuple[KafkaTopic, ...]:
        """The Kafka topics of `sources`."""
        return tuple(map(KafkaTopic._make, dict.fromkeys(source[:2] for source in self.sources)))

    @cached_property
    def source_table(self) -> Ints:
        """Two rows with each source's index into `kafka_topics` and its partition."""
        code = {topic[:2]: at for at, topic in enumerate(self.kafka_topics)}
        return np.array([[code[one[:2]] for one in self.sources], [one.partition for one in self.sources]], np.int64)

    def without(self, rows: Collection[int]) -> "Batch":
        """Returns the batch without the given rows."""
        if not rows:
            return self
        kept = np.delete(np.arange(len(self.offset)), list(rows))
        columns = ("source", "offset", "timestamp_ms", "topic", "crc", "slice")
        control = {index: self.control[row] for index, row in enumerate(kept.tolist()) if row in self.control}
        return replace(self, **{name: getattr(self, name)[kept] for name in columns}, control=control)

    @classmethod
    def of(
        cls,
        time_ms: int,
        rows: Iterable[Row],
        *,
        cut: int = 1,
        topic_order: tuple[str, ...] = (),
        by_slice: bool = False,
    ) -> "Batch":
        """Builds a batch from rows. The defaults are the first cut, a single slice and no topic order."""
        listed = list(rows)
        of_row = [Source(row.kafka_topic, row.topic_id, row.partition) for row in listed]
        topics = tuple(dict.fromkeys(row.topic for row in listed if row.control is None and row.topic))
        source_code = {source: code for code, source in enumerate(dict.fromkeys(of_row))}
        topic_code = {name: code for code, name in enumerate(topics)}

        def column(values: Iterable[int]) -> Ints:
            return np.fromiter(values, dtype=np.int64, count=len(listed))

        return cls(
            time_ms=time_ms,
            cut=cut,
            topic_order=topic_order,
            by_slice=by_slice,
            sources=tuple(source_code),
            topics=topics,
            source=column(source_code[source] for source in of_row),
            offset=column(row.offset for row in listed),
            timestamp_ms=column(row.timestamp_ms for row in listed),
            topic=column(topic_code[row.topic] if row.control is None and row.topic else -1 for row in listed),
            crc=column(row.crc for row in listed),
            slice=column(row.slice for row in listed),
            control={index: row.control for index, row in enumerate(listed) if row.control is not None},
        )

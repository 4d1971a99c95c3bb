"""`EventColumns`: events of any partitions in delivery order, without a Python object for each."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.kafka.block import Ints, RecordBlock
from totalorder.sequencer.wire.stamps import Source

_FEW = 64
"""For up to this many events, a loop is faster than NumPy."""
_REPEATS = 16
"""With this many events per partition, NumPy repeats the partitions' fields faster than a loop."""


@dataclass(slots=True, eq=False)
class EventColumns:
    """Event r is `records[r]` of the partition `sources[source[r]]`, and has the pub/sub topic `names[topic[r]]`."""

    records: RecordBlock
    source: Ints
    sources: Sequence[Source]
    topic: Ints
    names: Mapping[int, str] | Sequence[str]

    def __len__(self) -> int:
        return len(self.source)

    def __getitem__(self, rows: slice | Ints | npt.NDArray[np.bool_]) -> "EventColumns":
        return EventColumns(self.records[rows], self.source[rows], self.sources, self.topic[rows], self.names)

    def topics(self) -> list[str]:
        """Return the pub/sub topic of each event."""
        return list(map(self.names.__getitem__, self.topic.tolist()))

    def each_source(self) -> list[Source]:
        """Return the partition of each event."""
        return list(map(self.sources.__getitem__, self.source.tolist()))

    def partitions(self) -> Ints:
        """Return the Kafka partition number of each event."""
        if len(self) < len(self.sources):
            return np.array([source.partition for source in self.each_source()], np.int64)
        return np.array([source.partition for source in self.sources], np.int64)[self.source]

    def look_up(self, numbers: Mapping[Source, int]) -> Ints:
        """Return the number of each event's partition, or 0 if it is absent."""
        if len(self) < len(self.sources):
            return np.array([numbers.get(at, 0) for at in self.each_source()], np.int64)
        return np.array([numbers.get(at, 0) for at in self.sources], np.int64)[self.source]

    def are_below(self, offsets: Mapping[Source, int]) -> npt.NDArray[np.bool_]:
        """Return which events lie below their partition's offset. The offset of an absent partition is 0."""
        return self.records.offsets < self.look_up(offsets)

    def ends(self) -> dict[Source, int]:
        """Return the offset after the last event of each partition, whose events must be in log order."""
        if len(self) <= _FEW:
            return {
                at: offset + 1 for at, offset in zip(self.each_source(), self.records.offsets.tolist(), strict=True)
            }
        ends = np.zeros(len(self.sources), np.int64)
        np.maximum.at(ends, self.source, self.records.offsets + 1)
        numbers = ends.nonzero()[0]
        return dict(zip(map(self.sources.__getitem__, numbers.tolist()), ends[numbers].tolist(), strict=True))

    def fields(self) -> list[Sequence[Any]]:
        """Return the columns of Event from `topic` to `timestamp_ms`. There must be an event."""
        records = self.records
        if len(self) < _REPEATS * len(self.sources):
            by_field = list(zip(*self.each_source(), strict=True))
        else:
            by_field = np.array(self.sources, object).T.take(self.source, axis=1).tolist()
        payloads = records.keys(), records.values(), records.headers()
        return [self.topics(), *by_field, records.offsets.tolist(), *payloads, records.timestamps.tolist()]


class EventPlaces(NamedTuple):
    """Where some events' records are: record r is at `offset[r]` of `sources[source[r]]`."""

    source: Ints
    offset: Ints
    sources: Sequence[Source]

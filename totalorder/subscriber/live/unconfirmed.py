"""The live deliveries that await their stamps, at 20 bytes each, and the limit on their number."""

import struct
from collections import deque
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.kafka.block import CRC, OFFSET
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.columns import EventColumns, EventPlaces
from totalorder.subscriber.live_position import fold, fold_all, without_prefix

MAX_UNCONFIRMED = 20_000_000
"""The default limit."""
_FEW = 24
"""For up to this many events, a loop is faster than NumPy."""
_ROW = np.dtype([("source", "<u4"), ("offset", "<i8"), ("crc", "<u4"), ("checksum", "<u4")])
_PACKED = struct.Struct("<IqII")
Rows = npt.NDArray[np.void]


class Head(NamedTuple):
    """The oldest unconfirmed delivery. `sequence` is the delivery number that the application saw."""

    sequence: int
    source: Source
    offset: int
    crc: int

    @property
    def record(self) -> tuple[Source, int]:
        """Its partition and offset."""
        return self.source, self.offset


class Unconfirmed:
    """A queue of deliveries, in the order in which their stamps must come. `limit` is None for the default.

    Attributes:
        count: The number of deliveries in the queue.
        limit: The number at which live delivery must wait.
        prefix: The `fold` of all live deliveries before these.
        checksum: The `fold` of all live deliveries.
    """

    def __init__(self, limit: int | None = None) -> None:
        self.count = self.prefix = self.checksum = 0
        self.limit = limit or MAX_UNCONFIRMED
        self._rows = bytearray()
        self._sequences: deque[list[int]] = deque()
        """The first and the next delivery number of each run without a stamped item in between."""
        self._numbers: dict[Source, int] = {}
        self._sources = [Source("", "", 0)]
        """The partitions by their numbers, from 1."""
        self._terms = [0]
        """Each one's term in the checksum."""

    def __len__(self) -> int:
        return self.count

    @property
    def head(self) -> Head:
        """The oldest delivery."""
        number, offset, crc, _ = _PACKED.unpack_from(self._rows)
        return Head(self._sequences[0][0], self._sources[number], offset, crc)

    def checksum_of(self, count: int) -> int:
        """Return the `fold` of the oldest `count` deliveries alone."""
        return without_prefix(_PACKED.unpack_from(self._rows, (count - 1) * _ROW.itemsize)[-1], self.prefix, count)

    def append(self, sequence: int, source: Source, offset: int, crc: int) -> None:
        """Add one delivery."""
        number = self._numbers.get(source) or self._number(source)
        self.checksum = fold(self.checksum, self._terms[number], 0, offset, crc)
        self._rows += _PACKED.pack(number, offset, crc, self.checksum)
        self._count(sequence, 1)

    def rows_of(self, events: EventColumns) -> Rows:
        """Return what `extend` needs to add these events next. Its column "checksum" has the `fold` after each."""
        if len(events) <= _FEW:
            return self._rows_of_few(events)
        numbers = [self._numbers.get(source) or self._number(source) for source in events.sources]
        number, term = np.array((numbers, [self._terms[each] for each in numbers])).take(events.source, axis=1)
        rows = np.empty(len(events), _ROW)
        records = events.records
        rows["checksum"] = fold_all(self.checksum, term, records.offsets, records.crcs)
        rows["source"] = number
        rows["offset"] = records.offsets
        rows["crc"] = records.crcs
        return rows

    def _rows_of_few(self, events: EventColumns) -> Rows:
        packed = bytearray()
        checksum = self.checksum
        for source, row in zip(events.each_source(), events.records.table.tolist(), strict=True):
            number = self._numbers.get(source) or self._number(source)
            checksum = fold(checksum, self._terms[number], 0, row[OFFSET], row[CRC])
            packed += _PACKED.pack(number, row[OFFSET], row[CRC], checksum)
        return np.frombuffer(packed, _ROW)

    def extend(self, sequence: int, rows: Rows) -> None:
        """Add the next of those rows, which are numbered from `sequence`."""
        self._rows += rows.tobytes()
        self.checksum = rows.item(-1)[-1]
        self._count(sequence, len(rows))

    def _number(self, source: Source) -> int:
        self._sources.append(source)
        self._terms.append(fold(0, topic_ref(source.topic_id), source.partition, 0, 0))
        return self._numbers.setdefault(source, len(self._sources) - 1)

    def _count(self, sequence: int, count: int) -> None:
        if not self.count or self._sequences[-1][1] != sequence:
            self._sequences.append([sequence, sequence])
        self._sequences[-1][1] += count
        self.count += count

    def count_equal(self, events: EventColumns) -> int:
        """Return how many of the first events are the oldest deliveries, as far as those have consecutive numbers."""
        first, stop = self._sequences[0]
        events = events[: stop - first]
        ours = np.frombuffer(self._rows[: len(events) * _ROW.itemsize], _ROW)
        theirs = events.records
        is_equal = (ours["offset"] == theirs.offsets) & (ours["crc"] == theirs.crcs)
        is_equal &= ours["source"] == events.look_up(self._numbers)
        return len(events) if is_equal.all() else int(is_equal.argmin())

    def places(self, count: int) -> EventPlaces:
        """Return the records of the oldest deliveries."""
        rows = np.frombuffer(self._rows[: count * _ROW.itemsize], _ROW)
        return EventPlaces(rows["source"].astype(np.int64), rows["offset"].copy(), self._sources)

    def ends(self, after: float, through: int) -> dict[Source, int]:
        """Return each partition's offset after its last delivery with a number above `after` and up to `through`."""
        begin = end = 0
        for first, stop in self._sequences:
            begin += int(max(0, min(stop, after + 1) - first))
            end += max(0, min(stop, through + 1) - first)

        rows = np.frombuffer(self._rows[begin * _ROW.itemsize : end * _ROW.itemsize], _ROW)
        last = np.zeros(len(self._sources), np.int64)
        np.maximum.at(last, rows["source"], rows["offset"] + 1)
        return {self._sources[number]: last.item(number) for number in last.nonzero()[0].tolist()}

    def take(self, count: int) -> range:
        """Remove the oldest deliveries, and return their numbers, which must be consecutive."""
        first, stop = self._sequences.popleft()
        assert first + count <= stop, "deliveries are confirmed across a stamped item"
        if first + count < stop:
            self._sequences.appendleft([first + count, stop])
        self.prefix = _PACKED.unpack_from(self._rows, (count - 1) * _ROW.itemsize)[-1]
        del self._rows[: count * _ROW.itemsize]
        self.count -= count
        return range(first, first + count)

"""`SliceLookup`: finds the events that their stamps deliver in the queue of slices."""

from bisect import bisect_left
from itertools import islice
from operator import attrgetter

from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.live.ordering.buffers import Buffers
from totalorder.subscriber.live.ordering.keys import UNKNOWN, StampedKeys, unknown_keys
from totalorder.subscriber.live.ordering.queue import SliceQueue


class SliceLookup:
    """It is valid until the queue restarts."""

    def __init__(self, queue: SliceQueue, buffers: Buffers) -> None:
        self._slices = queue.slices
        self._partitions = queue.partitions
        self._buffers = buffers
        self._keys = StampedKeys(queue.partitions.sources, self._latest_timestamp)
        self._keyed_at = 0
        """The log offset of the slice in which `keys_of` last found an event."""

    def has_read(self, source: Source, offset: int) -> bool:
        """Return whether the log has been read as far as this offset."""
        return offset < int(self._partitions.ends.item(self._partitions.numbers.get(source, 0)))

    def count_read(self, events: EventColumns) -> int:
        """Return the number of leading events as far as which the log has been read."""
        is_read = events.records.offsets < self._partitions.ends[events.look_up(self._partitions.numbers)]
        return len(events) if is_read.all() else int(is_read.argmin())

    def keys_of(self, events: EventColumns) -> Ints:
        """Return the sort keys of the events that the stamps deliver next. See StampedKeys."""
        partitions = self._partitions
        offsets = events.records.offsets
        numbers = events.look_up(partitions.numbers)
        number = numbers.item(-1)
        offset = offsets.item(-1)
        if not partitions.passed[number] <= offset < partitions.ends[number]:
            is_queued = (partitions.passed[numbers] <= offsets) & (offsets < partitions.ends[numbers])
            if not len(queued := is_queued.nonzero()[0]):
                return unknown_keys(len(events))
            number = numbers.item(queued[-1])
            offset = offsets.item(queued[-1])

        slices = []
        for each in islice(self._slices, bisect_left(self._slices, self._keyed_at, key=attrgetter("offset")), None):
            slices.append(each)
            if offset < each.end_of(number):
                self._keyed_at = each.offset
                return self._keys.of(events, numbers, slices)
        return unknown_keys(len(events))

    def _latest_timestamp(self, source: Source, begin: int, end: int) -> int | None:
        """Return the highest timestamp in a range, or None unless it is certain that all its records are buffered."""
        buffer = self._buffers.get(source)
        if buffer is None or buffer.start > begin or buffer.position < end:
            return None
        found = [time_ms for block in buffer.records.between(begin, end) for time_ms in block.timestamps.tolist()]
        is_whole = len(found) == end - begin or not self._buffers.may_have_holes(source, begin)
        return max(found, default=UNKNOWN) if is_whole else None

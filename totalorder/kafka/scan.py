"""Reads ranges of a partition's offsets."""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import TYPE_CHECKING

from totalorder.errors import Error, SettingsError

if TYPE_CHECKING:
    from totalorder.kafka.transport import Partition, Record, Transport

_POLL_S = 0.2
_SILENT_POLLS = 50


def read_range(
    transport: "Transport",
    at: "Partition",
    start: int,
    end: int,
    polled: Callable[[list["Record"]], None] | None = None,
) -> list["Record"]:
    """Returns the records from offset `start` up to `end`. No other partition of the topic may be assigned.

    `polled` receives all records of each poll, including those of other topics. It may raise to limit the wait.
    """
    return [record for record in read_onward(transport, at, start, end, polled) if record.offset < end]


def read_onward(
    transport: "Transport",
    at: "Partition",
    start: int,
    end: int,
    polled: Callable[[list["Record"]], None] | None = None,
) -> list["Record"]:
    """Like `read_range`, but also returns the later records that came with the last poll."""
    found: list[Record] = []
    if start < end:
        transport.read(at, start)
        try:
            while transport.position(at) < end:
                records = transport.poll(_POLL_S)
                found += (record for record in records if record.topic == at.topic)
                if polled is not None:
                    polled(records)
        finally:
            transport.stop(at)
    return found


class RangeCache:
    """Serves the reads of one search in a log. A fetch brings many ranges at once, so later reads often need none.

    It holds only the last result of `read`, which works like `read_onward`.
    """

    def __init__(self, read: Callable[[int, int], list["Record"]]) -> None:
        self._read = read
        self._records: list[Record] = []
        self._start = self._end = 0

    def __call__(self, start: int, end: int) -> list[tuple[int, bytes | None]]:
        """Returns the offsets and values from `start` up to `end`."""
        if start < self._start or end > self._end:
            self._records = self._read(start, end)
            self._start, self._end = start, max([end, *(last.offset + 1 for last in self._records[-1:])])
        first, stop = (bisect_left(self._records, offset, key=attrgetter("offset")) for offset in (start, end))
        return [(record.offset, record.value) for record in self._records[first:stop]]


def records_of(transport: "Transport", at: "Partition", from_offset: int | None) -> Iterator["Record"]:
    """Yields every record from the offset to the current end.

    The partition is assigned only during each poll, so that several of these iterators can share a transport.
    """
    first, end = transport.beginning_offsets([at])[at], transport.end_offsets([at])[at]
    position = first if from_offset is None else from_offset
    if not first <= position <= end:
        raise SettingsError(
            f"{at.topic}[{at.number}] has no offset {position}", remedy=f"Give an offset from {first} to {end}."
        )
    silent = 0
    while position < end:
        transport.read(at, position)
        found = [record for record in transport.poll(_POLL_S) if record.offset < end]
        position = transport.position(at)
        transport.stop(at)
        silent = 0 if found else silent + 1
        if silent > _SILENT_POLLS:
            raise Error(
                f"Read timed out: {at.topic}[{at.number}] returned no records before its end offset, {end}",
                remedy="Check that the broker is healthy.",
            )
        yield from found

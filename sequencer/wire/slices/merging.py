"""Merges the slices that hold nothing for a reader, which can then pass many at the cost of one (see docs/adr/0074).

The result is an ordinary sample record. It leaves a SliceLog with the same end offsets and time as those it replaces.
"""

import struct
from collections.abc import Callable, Sequence
from typing import NamedTuple

from totalorder.sequencer.wire.limits import MAX_TIME_MS
from totalorder.sequencer.wire.slices.log import SliceLog
from totalorder.sequencer.wire.slices.records import MAX_OFFSET, VERSION

LogRecord = tuple[int, bytes | None]
"""The offset and value of a record of the slice log."""
_HEAD, _ADVANCE = struct.Struct("<BBq"), struct.Struct("<qIq")
"""The parts of a sample record. Unpacking them here costs a tenth of what `decode_record` does."""
_PLAIN_FLAGS = (0, 2)
"""Those of an uncompressed sample, by the job or by a standby."""
_FEWEST = 2


class Merged(NamedTuple):
    """`records` replace those that were given, up to the index `stop`."""

    records: Sequence[LogRecord]
    stop: int


def merge_foreign(log: SliceLog, records: Sequence[LogRecord], start: int, is_own: Callable[[int], int]) -> Merged:
    """Merges the samples from index `start` on that advance only partitions of others. They must be next in `log`.

    `is_own` takes a place of the layout. Merging stops at any record that is not a plain sample, and before the result
    would be a backlog. The last slice with events stays as it is, because a live position names one of its records.
    """
    layout = log.layout
    assert layout is not None
    reached, room, time_ms = log.ends.data, layout.backlog_above, log.time_ms
    ends: dict[tuple[int, int], int] = {}
    advances: list[tuple[tuple[int, int], int]] = []
    kept, kept_advances, kept_ms = start, 0, time_ms
    """The first record that stays, and the number of advances and the time before it."""

    stop = start
    for offset, value in records[start:]:
        if value is None or len(value) % _ADVANCE.size != _HEAD.size or offset < log.next_offset:
            break
        version, flags, written_ms = _HEAD.unpack_from(value)
        if version != VERSION or flags not in _PLAIN_FLAGS or not 0 <= written_ms <= MAX_TIME_MS > time_ms:
            break

        before = len(advances)
        for topic, partition, end in _ADVANCE.iter_unpack(value[_HEAD.size :]):
            if (begin := ends.get(at := (topic, partition))) is None:
                partitions = layout.indexes_by_hash.get(topic, ())
                if partition >= len(partitions) or is_own(partitions[partition]):
                    break
                begin = reached[partitions[partition]]
            if not begin < end <= MAX_OFFSET or (room := room - (end - begin)) < 0:
                break
            ends[at] = end
            advances.append((at, end))
        else:
            if len(advances) > before or not advances:
                kept, kept_advances, kept_ms = stop, before, time_ms
            time_ms, stop = max(written_ms, time_ms + 1), stop + 1
            continue
        break

    if kept - start < _FEWEST:
        return Merged(records[start:stop], stop)
    entries = [_ADVANCE.pack(*at, end) for at, end in dict(advances[:kept_advances]).items()]
    value = _HEAD.pack(VERSION, 0, kept_ms) + b"".join(entries)
    return Merged([(records[kept - 1][0], value), *records[kept:stop]], stop)

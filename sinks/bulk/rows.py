"""Expands a task into Arrow rows, in chunks that fit in memory. This runs on the executors."""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import pyarrow as pa

from totalorder.jobs.reading.chunk import Chunk
from totalorder.sequencer.wire.stamps import Source
from totalorder.sinks import chunking, decode
from totalorder.sinks.bulk.plan import EventsTask, Ranges
from totalorder.sinks.decode import Ints, LoggedBatch, LogRecord


class _Reads:
    """The timestamps and checksums of the records in some ranges. Each offset has a key that orders all of them."""

    def __init__(self, ranges: Ranges, chunks: Iterable[Chunk]) -> None:
        starts = np.cumsum([0, *(end - first for first, end in ranges.values())]).tolist()
        self._shifts = {source: starts[at] - first for at, (source, (first, _)) in enumerate(ranges.items())}
        # The last key is above all others, so that every search ends at a row.
        found = [(np.array([starts[-1]]), np.zeros(1, np.int64), np.zeros(1, np.int64))]
        found += [(self._keys(one.sources, one.source, one.offset), one.timestamp_ms, one.crc) for one in chunks]
        keys, times, crcs = (np.concatenate(column) for column in zip(*found, strict=True))
        order = np.argsort(keys, kind="stable")
        self._known, self._times, self._crcs = keys[order], times[order], crcs[order]

    def _keys(self, sources: Sequence[Source], source: Ints, offset: Ints) -> Ints:
        keys: Ints = np.array([self._shifts.get(one, 0) for one in sources], np.int64)[source] + offset
        return keys

    def rows(self, batches: Sequence[LoggedBatch]) -> pa.Table:
        """Returns the rows of `events`. The read columns are null for a record that compaction has removed."""
        stamped = [logged.stamped for logged in batches]
        keys = np.concatenate([self._keys(one.sources, one.rows.source, one.rows.offset) for one in stamped])
        at = np.searchsorted(self._known, keys)
        missing, times = self._known[at] != keys, self._times[at]
        read = {
            "event_time": decode.event_times(times, missing),
            "read_crc32": pa.array(self._crcs[at], mask=missing),
        }
        rows = decode.event_rows(batches)
        for name, column in read.items():
            rows = rows.set_column(rows.schema.get_field_index(name), rows.schema.field(name), column)
        return rows


def event_rows(domain: str, task: EventsTask, records: Iterable[Chunk]) -> Iterator[pa.Table]:
    """Yields the task's rows of `events`. `records` has the event records in the task's ranges."""
    reads = _Reads(task.ranges, records)
    batches = (
        LoggedBatch(
            stamped=decode.stamped_of(domain, parts),
            time_ms=parts[-1].time_ms,
            offset=parts[0].offset,
            next_offset=parts[-1].offset + 1,
            repeated=False,
        )
        for parts in task.batches
    )
    return map(reads.rows, decode.in_parts(batches))


def delivery_rows(domain: str, records: Iterable[LogRecord]) -> Iterator[pa.Table]:
    """Yields the rows of `deliveries` for valid receipts records."""
    receipts = ((record, decode.decode_receipt(domain, record)) for record in records)
    chunks = chunking.chunks(receipts, lambda one: decode.receipts_bytes(one[1]), chunking.AT_ONCE_BYTES)
    return map(decode.delivery_rows, chunks)

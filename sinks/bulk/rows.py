"""Expands a task into Arrow rows, in chunks that fit in memory. This runs on the executors."""

from collections.abc import Collection, Iterable, Iterator, Sequence

import numpy as np
import pyarrow as pa

from totalorder.errors import Error
from totalorder.kafka.block import EMPTY, RecordBlock
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.sinks import chunking, decode
from totalorder.sinks.bulk import plan
from totalorder.sinks.bulk.plan import EventsTask, Ranges
from totalorder.sinks.decode import Ints, LoggedBatch, LogRecord
from totalorder.sinks.reading import contents

Blocks = Iterable[tuple[Source, RecordBlock]]


class _Reads:
    """The columns that come from the records in some ranges. Each offset has a rank that orders all of them."""

    def __init__(self, ranges: Ranges, blocks: Blocks, names: Collection[str]) -> None:
        starts = np.cumsum([0, *(end - first for first, end in ranges.values())]).tolist()
        self._shifts = {source: starts[at] - first for at, (source, (first, _)) in enumerate(ranges.items())}

        ranks, sizes, parts, held = [], [], [_read_columns(EMPTY, names)], 0
        for source, block in blocks:
            ranks.append(block.offsets + self._shifts[source])
            sizes.append(contents.sizes(block, names))
            held += int(sizes[-1].sum())
            if held > plan.CONTENTS_BYTES:  # The driver takes over, and reads them in parts.
                raise Error(f"The keys and headers of one task exceed {plan.CONTENTS_BYTES:,} bytes")
            parts.append(_read_columns(block, names))

        self._read = pa.concat_tables(parts).combine_chunks()
        # The last rank is above all others, so that every search ends at an item.
        known, self._sizes = np.concatenate([*ranks, starts[-1:]]), np.concatenate([*sizes, [0]])
        self._order = np.argsort(known, kind="stable")
        self._known = known[self._order]

    def _ranks(self, stamped: StampedBatch) -> Ints:
        shifts = np.array([self._shifts.get(source, 0) for source in stamped.sources], np.int64)
        ranks: Ints = shifts[stamped.rows.source] + stamped.rows.offset
        return ranks

    def rows(self, batches: Sequence[LoggedBatch]) -> Iterator[pa.Table]:
        """Yields the rows of `events`. The read columns are null for a record that compaction has removed."""
        ranks = np.concatenate([self._ranks(logged.stamped) for logged in batches])
        found = np.searchsorted(self._known, ranks)
        at = np.where(self._known[found] == ranks, self._order[found], -1)
        read = self._read.take(pa.array(at, mask=at < 0))

        rows = decode.event_rows(batches)
        for name in read.column_names:
            rows = rows.set_column(rows.schema.get_field_index(name), rows.schema.field(name), read.column(name))
        for start, end in chunking.runs(self._sizes[at], chunking.AT_ONCE_BYTES):
            yield rows.slice(start, end - start)


def _read_columns(block: RecordBlock, names: Collection[str]) -> pa.Table:
    columns = {"event_time": decode.event_times(block.timestamps), "read_crc32": block.crcs.copy()}
    return pa.table(columns | contents.columns(block, names))


def event_rows(domain: str, task: EventsTask, blocks: Blocks, names: Collection[str] = ()) -> Iterator[pa.Table]:
    """Yields the task's rows of `events`, with these optional columns. `blocks` has the records in the task's ranges.

    Raises Error if their contents exceed `plan.CONTENTS_BYTES`.
    """
    reads = _Reads(task.ranges, blocks, names)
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
    return (rows for part in decode.in_parts(batches) for rows in reads.rows(part))


def delivery_rows(domain: str, records: Iterable[LogRecord]) -> Iterator[pa.Table]:
    """Yields the rows of `deliveries` for valid receipts records."""
    receipts = ((record, decode.decode_receipt(domain, record)) for record in records)
    chunks = chunking.chunks(receipts, lambda one: decode.receipts_bytes(one[1]), chunking.AT_ONCE_BYTES)
    return map(decode.delivery_rows, chunks)

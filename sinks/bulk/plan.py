"""The small facts that the driver keeps about stamps and receipts, and their division into tasks."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby

import numpy as np

from totalorder.sequencer.wire.receipts import Receipts
from totalorder.sequencer.wire.stamps import Source
from totalorder.sinks import chunking, decode
from totalorder.sinks.decode import LoggedBatch, LogRecord

BULK_BYTES = 16_000_000
"""The memory of rows from which the executors build them: about 70,000. Fewer are quicker on the driver."""
TASK_BYTES = 128_000_000
"""The memory of the rows of a full task. A task builds them in chunks, and writes them to one file."""
CONTENTS_BYTES = 256_000_000
"""The maximum size of the keys and headers that a task holds: about 450 bytes for each event of a full task."""
_HELD_BYTES = 1_000
"""The approximate memory of a plan, excluding its records and sources."""
_SOURCE_BYTES = 300
Ranges = Mapping[Source, tuple[int, int]]
"""The first offset and the exclusive end in each event partition."""


@dataclass(frozen=True, kw_only=True)
class BatchPlan:
    """A verified batch of one stamps partition. `logged` has no rows unless they cannot be decoded from its records."""

    logged: LoggedBatch
    events: int
    row_bytes: int
    ranges: Ranges

    @classmethod
    def of(cls, logged: LoggedBatch) -> "BatchPlan":
        """Summarises a batch."""
        stamped = logged.stamped
        rows, sources = stamped.rows, stamped.sources
        first, last = np.full(len(sources), np.iinfo(np.int64).max), np.full(len(sources), -1)
        np.minimum.at(first, rows.source, rows.offset)
        np.maximum.at(last, rows.source, rows.offset)
        ranges = {sources[at]: (int(first[at]), int(last[at]) + 1) for at in np.flatnonzero(last >= 0).tolist()}
        # A slice would keep the whole columns in memory.
        empty = replace(rows, **{name: np.array(column) for name, column in vars(rows.part(0, 0)).items()})
        kept = replace(logged, stamped=replace(stamped, rows=empty, names={})) if logged.records else logged
        return cls(logged=kept, events=len(rows), row_bytes=logged.bytes, ranges=ranges)

    @property
    def held_bytes(self) -> int:
        """The approximate memory that the plan takes on the driver."""
        if not self.logged.records:
            return self.row_bytes
        records = sum(len(record.value or b"") for record in self.logged.records)
        return _HELD_BYTES + records + _SOURCE_BYTES * len(self.logged.stamped.sources)

    def decoded(self) -> LoggedBatch:
        """Returns the batch with its rows."""
        if not self.logged.records:
            return self.logged
        return replace(self.logged, stamped=decode.stamped_of(self.logged.stamped.domain, self.logged.records))


@dataclass(frozen=True, kw_only=True)
class ReceiptsPlan:
    """A valid receipts record, with the lowest and highest delivery index of its process."""

    record: LogRecord
    process: tuple[str, str]
    first: int
    last: int
    deliveries: int
    row_bytes: int
    needs_driver: bool

    @classmethod
    def of(cls, record: LogRecord, receipts: Receipts) -> "ReceiptsPlan":
        """Summarises a record."""
        return cls(
            record=record,
            process=(receipts.id, receipts.nonce),
            first=int(receipts.index.min()),
            last=int(receipts.index.max()),
            deliveries=len(receipts),
            row_bytes=decode.receipts_bytes(receipts),
            needs_driver=decode.has_federation_notice(receipts),
        )

    @property
    def held_bytes(self) -> int:
        """The approximate memory that the plan takes on the driver."""
        return _HELD_BYTES + len(self.record.value or b"")


@dataclass(frozen=True, kw_only=True)
class EventsTask:
    """The stamps records of some batches, and the offset ranges of their events."""

    batches: tuple[tuple[LogRecord, ...], ...]
    ranges: Ranges


def ranges_of(plans: Iterable[BatchPlan]) -> Ranges:
    """Returns the ranges that cover the events of all plans."""
    found: dict[Source, tuple[int, int]] = {}
    for plan in plans:
        for source, (first, end) in plan.ranges.items():
            known = found.get(source, (first, end))
            found[source] = min(first, known[0]), max(end, known[1])
    return found


def events_tasks(plans: Sequence[BatchPlan], cores: int) -> list[EventsTask]:
    """Divides the batches into tasks. A batch's stamps partitions stay together, so that each event is read once."""
    ordered = sorted((plan for plan in plans if plan.events), key=lambda plan: plan.logged.stamped.batch)
    batches = [list(same) for _, same in groupby(ordered, key=lambda plan: plan.logged.stamped.batch)]
    sizes = [sum(plan.row_bytes for plan in batch) for batch in batches]
    shares = ([plan for batch in share for plan in batch] for share in _shares(batches, sizes, cores))
    return [EventsTask(batches=tuple(plan.logged.records for plan in own), ranges=ranges_of(own)) for own in shares]


def deliveries_tasks(plans: Sequence[ReceiptsPlan], cores: int) -> list[list[LogRecord]]:
    """Divides the receipts records into tasks."""
    return list(_shares([plan.record for plan in plans], [plan.row_bytes for plan in plans], cores))


def _shares[T](items: Sequence[T], sizes: Sequence[int], cores: int) -> Iterator[list[T]]:
    """Yields consecutive shares of equal size: one for each core, or as many rounds of them as TASK_BYTES needs."""
    total = sum(sizes)
    tasks = cores * max(1, -(-total // (cores * TASK_BYTES)))
    each = max(total // tasks, BULK_BYTES // 2, 1)
    for share in chunking.chunks(range(len(items)), lambda at: sizes[at], each):
        yield [items[at] for at in share]

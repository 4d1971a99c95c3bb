"""What a task does: it fetches its records, verifies them, and expands them into rows, in chunks that fit in memory."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, Self

import pyarrow as pa

from totalorder.errors import StateError
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.sequencer.wire.damage import Damage
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.receipts import Receipts
from totalorder.sequencer.wire.stamps_codec import StampsAssembler
from totalorder.sinks import chunking, decode
from totalorder.sinks.decode import LoggedBatch, LogRecord
from totalorder.sinks.dedup import unseen, unseen_and_contrary
from totalorder.sinks.reading.damage import AcceptedDamage, without_replaced
from totalorder.sinks.reading.headings import Heading, deleted
from totalorder.sinks.tasks.plan import BatchPlace

_CONFLICT = ("receipts_partition", "receipts_offset", "subscriber", "nonce", "delivery_index")


class Kafka(Protocol):
    """A task's access to Kafka."""

    def records(self, ranges: Mapping[NamedPartition, tuple[int, int]]) -> Iterable[LogRecord]:
        """Returns the records in ranges of one topic, in log order within each partition."""

    def filled(self, events: pa.Table) -> Iterable[pa.Table]:
        """Returns the rows in chunks, with the columns that come from the event records."""


@dataclass(eq=False)
class Report:
    """What tasks return to the driver beside their rows. A task that runs twice can raise `rows` and `unread`.

    Attributes:
        rows: The number of appended rows.
        unread: The appended events whose record Kafka no longer has.
        verified: The number of events in each verified batch, by stamps partition and batch.
        replaced: The ranges with other records than the stamped ones.
        conflicts: A delivery of each receipts record that contradicts an earlier one, by its partition and offset.
    """

    rows: int = 0
    unread: int = 0
    verified: dict[tuple[int, int], int] = field(default_factory=dict)
    replaced: list[Damage] = field(default_factory=list)
    conflicts: dict[tuple[int, int], dict[str, Any]] = field(default_factory=dict)

    def __iadd__(self, more: "Report") -> Self:
        self.rows += more.rows
        self.unread += more.unread
        self.verified |= more.verified
        self.replaced += more.replaced
        self.conflicts |= more.conflicts
        return self

    def counted(self, rows: pa.Table) -> pa.Table:
        """Counts rows that are about to be appended, and returns them."""
        self.rows += len(rows)
        if "read_crc32" in rows.column_names:
            self.unread += rows.column("read_crc32").null_count
        return rows


def event_rows(own: DomainTopics, task: Sequence[BatchPlace], kafka: Kafka, report: Report) -> Iterator[pa.Table]:
    """Yields the rows of `events`. Raises WireError if a batch does not match its digest."""
    for part in decode.in_parts(_batches(own, task, kafka, report)):
        for rows in kafka.filled(decode.event_rows(part)):
            yield without_replaced(rows, report.replaced)


def _batches(own: DomainTopics, task: Sequence[BatchPlace], kafka: Kafka, report: Report) -> Iterator[LoggedBatch]:
    parts: dict[tuple[int, bytes | None, bytes | None], list[LogRecord]] = defaultdict(list)
    for record in kafka.records(_ranges(own.stamps, [(one.partition, one.offset, one.next_offset) for one in task])):
        parts[record.partition, record.headers.get("incarnation"), record.headers.get("batch")].append(record)

    for place in task:
        assembler, stamped = StampsAssembler(domain=own.domain, partition=place.partition), None
        for record in parts.pop((place.partition, b"%d" % place.incarnation, b"%d" % place.batch), ()):
            if place.offset <= record.offset < place.next_offset:
                stamped = assembler.add(record.value, record.headers)
        if stamped is None or stamped.digest != place.digest:
            raise _changed(own.stamps, place.partition, place.offset)

        events = report.verified[place.partition, place.batch] = len(stamped.rows)
        whole = LoggedBatch(stamped=stamped, time_ms=place.time_ms, offset=place.offset, next_offset=place.next_offset)
        yield whole.part(int(place.start * events), int(place.end * events))


def delivery_rows(
    own: DomainTopics, damage: AcceptedDamage, task: Sequence[Heading], kafka: Kafka, _report: Report
) -> Iterator[pa.Table]:
    """Yields the rows of `deliveries` for valid receipts records."""
    receipts = _receipts(own, task, kafka, damage)
    chunks = chunking.chunks(receipts, lambda one: one[0].row_bytes, chunking.AT_ONCE_BYTES)
    return map(decode.delivery_rows, chunks)


def _receipts(
    own: DomainTopics, task: Sequence[Heading], kafka: Kafka, damage: AcceptedDamage
) -> Iterator[tuple[Heading, Receipts]]:
    left = {(heading.partition, heading.offset): heading for heading in task}
    for record in kafka.records(_ranges(own.receipts, [(*at, at[1] + 1) for at in left])):
        if (heading := left.pop((record.partition, record.offset), None)) is None:
            continue
        if record.fingerprint != heading.fingerprint:
            raise _changed(own.receipts, record.partition, record.offset)
        receipts = decode.decode_receipt(own.domain, record)
        yield heading, damage.located(receipts) if decode.has_federation_notice(receipts) else receipts

    if left:
        raise deleted(own.receipts, *min(left))


def not_stored(table: str, stored: pa.Table, rows: pa.Table, report: Report) -> pa.Table:
    """Returns one row for each key that `stored` lacks. Raises Contradiction if two rows of an event differ.

    Of two receipts that disagree, the first is kept. Failing would let any subscriber stop the job on every restart.
    """
    if table == "events":
        return unseen(table, stored, rows)

    in_log_order = rows.sort_by([("receipts_partition", "ascending"), ("receipts_offset", "ascending")])
    found, contrary = unseen_and_contrary(table, stored, in_log_order)
    for row in contrary.select(_CONFLICT).to_pylist():
        report.conflicts.setdefault((row.pop("receipts_partition"), row.pop("receipts_offset")), row)
    return found


def _ranges(topic: str, wanted: Iterable[tuple[int, int, int]]) -> dict[NamedPartition, tuple[int, int]]:
    """Returns the ranges that cover each partition's first offsets and exclusive ends."""
    found: dict[NamedPartition, tuple[int, int]] = {}
    for partition, first, end in wanted:
        at = NamedPartition(topic, partition)
        known = found.get(at, (first, end))
        found[at] = min(first, known[0]), max(end, known[1])
    return found


def _changed(topic: str, partition: int, offset: int) -> StateError:
    return StateError(
        f"Record has changed while the lineage job was reading it: {topic}[{partition}]@{offset}",
        remedy="Nothing was skipped. Restart the job, which checks whether Kafka was restored from a backup",
    )

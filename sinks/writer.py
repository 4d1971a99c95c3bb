"""Writes Kafka records to the lineage tables exactly once, despite duplicate records and crashes.

The writer resumes from the contents of the tables. A batch is added to `batches` only after its events are in `events`,
so every listed batch is complete. Events left by a crash between the two are compared instead of written again.

Of stamps and receipts it gets only the headings. It checks the chains, and leaves the rows to the executors.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import structlog

from totalorder.errors import EventsLost
from totalorder.sequencer.wire.control import Answer, decode_answer
from totalorder.sinks import chunking, decode
from totalorder.sinks.decode import SCHEMAS, CutsReader, LoggedBatch, LoggedCut, LogRecord, StampsReader
from totalorder.sinks.dedup import unseen
from totalorder.sinks.groups import CHANGE, Interval, SequencingGroups
from totalorder.sinks.reading.damage import log_replaced
from totalorder.sinks.reading.headings import Heading
from totalorder.sinks.tasks import plan

if TYPE_CHECKING:  # The writer itself does without Spark.
    from totalorder.sinks.tables import LineageTables
    from totalorder.sinks.tasks.executors import Executors

_INTERVAL_BYTES = 100
"""The approximate memory of an interval of `sequencing_groups`, excluding names."""
Turn = tuple[Interval, int | None]
"""An interval with its end position, or with None when it starts."""


@dataclass(eq=False)
class RowCounts:
    """Counts of the rows that were written or dropped."""

    cuts: int = 0
    batches: int = 0
    events: int = 0
    answers: int = 0
    deliveries: int = 0
    repeated: int = 0
    """Rows that were already in the tables."""
    unread: int = 0
    """Events that Kafka had already deleted."""
    unusable: int = 0
    """Receipts records that were unreadable or contradicted earlier ones."""

    def add(self, more: "RowCounts") -> None:
        """Adds the counts in `more`."""
        for name, value in vars(more).items():
            setattr(self, name, getattr(self, name) + value)


class LineageWriter:
    """Writes one domain's records to its tables. Each partition's records must arrive in log order."""

    def __init__(self, domain: str, tables: "LineageTables", executors: "Executors") -> None:
        self._domain = domain
        self._tables = tables
        self._executors = executors
        self.marks = tables.marks()
        """The point that the tables had reached at the start, from which reading resumes."""
        self._readers: dict[int, StampsReader] = {}
        self._orphans = tables.orphans()
        self._deliveries = dict(self.marks.deliveries)
        self._unusable_logged = False
        self._answered_g = self.marks.answered_g
        self._groups = SequencingGroups()
        self._heal_groups()
        self._cuts = CutsReader(domain=domain)
        self._newest_cut = self.marks.newest_cut

    # --- cuts ---------------------------------------------------------------------------------------------------------

    def write_cuts(self, records: Iterable[LogRecord], written: RowCounts) -> None:
        """Writes records from the cuts topic. Raises EventsLost if Kafka has deleted a cut that the tables lack."""
        found = (logged for record in records for logged in self._cuts.add(record))
        for cuts in chunking.chunks(found, lambda logged: logged.bytes, chunking.AT_ONCE_BYTES):
            self._check_follow(cuts)
            rows = decode.cut_rows(cuts)
            if reread := sum(logged.offset < self.marks.cuts_end for logged in cuts):  # from the preceding key cut
                old, new = rows.slice(0, reread), rows.slice(reread)
                rows = pa.concat_tables([unseen("cuts", self._tables.known("cuts", old), old), new])
            self._tables.append("cuts", rows)
            written.cuts += len(rows)

    def _check_follow(self, cuts: Iterable[LoggedCut]) -> None:
        for logged in cuts:
            if self._newest_cut and logged.cut.cut > self._newest_cut + 1:
                raise EventsLost(
                    f"Cuts are missing: {self._domain}.cuts goes from cut {self._newest_cut} to {logged.cut.cut}, "
                    "and Kafka has deleted the cuts in between",
                    remedy=decode.BEGIN_OTHER_TABLES,
                )
            self._newest_cut = max(self._newest_cut, logged.cut.cut)

    # --- stamps -------------------------------------------------------------------------------------------------------

    def write_stamps(self, records: Iterable[Heading], written: RowCounts) -> None:
        """Writes records from the stamps topic. The headings of an incomplete batch are buffered."""
        logged = (self._reader(record.partition).add(record, record.row_bytes) for record in records)
        for batches in chunking.chunks(filter(None, logged), lambda batch: batch.bytes, chunking.AT_ONCE_BYTES):
            self._write_batches(batches, written)

    def _reader(self, partition: int) -> StampsReader:
        if partition not in self._readers:
            end = self.marks.chains.get(partition)
            self._readers[partition] = StampsReader(domain=self._domain, partition=partition, end=end)
        return self._readers[partition]

    def _write_batches(self, batches: Sequence[LoggedBatch], written: RowCounts) -> None:
        new = [logged for logged in batches if not logged.repeated]
        rows = decode.batch_rows(new, self._write_events(new, written)) if new else SCHEMAS["batches"].empty_table()
        if repeats := [logged for logged in batches if logged.repeated]:
            self._check_repeats(repeats, rows)
        self._tables.append("batches", rows)
        written.batches += len(new)
        written.repeated += len(repeats)

    def _write_events(self, batches: Sequence[LoggedBatch], written: RowCounts) -> list[int]:
        """Returns the number of events in each batch, once all are verified."""
        with_events = [logged for logged in batches if logged.row_bytes]
        report = self._executors.append_events(plan.of_events(with_events, self._orphans, self._executors.cores))
        written.add(RowCounts(events=report.rows, unread=report.unread))
        for damage in report.replaced:
            log_replaced(damage)
        return [report.verified[one.stamped.partition, one.stamped.batch] if one.row_bytes else 0 for one in batches]

    def _check_repeats(self, repeats: Sequence[LoggedBatch], new: pa.Table) -> None:
        """Raises Contradiction if a batch differs from its first version. Equal digests imply equal events."""
        rows = decode.batch_rows(repeats, [None] * len(repeats))
        for known in (self._tables.known("batches", rows), new):
            at = known.schema.get_field_index("events")
            unseen("batches", known.set_column(at, "events", pa.nulls(len(known), known.field(at).type)), rows)

    # --- grants -------------------------------------------------------------------------------------------------------

    def write_answers(self, records: Iterable[LogRecord], written: RowCounts) -> None:
        """Writes records from the grants topic. Raises WireError if the sequencer cannot have written one."""
        answers = [(record, decode_answer(record.value or b"")) for record in records]
        if not answers:
            return
        rows = decode.subscription_rows(self._domain, answers)
        if self._any_repeated([answer for _, answer in answers]):
            rows = unseen("subscriptions", self._tables.known("subscriptions", rows), rows)
        self._tables.append("subscriptions", rows)
        for intervals in self._folded(rows):
            self._tables.merge_groups(intervals)
        written.answers += len(rows)
        written.repeated += len(answers) - len(rows)

    def _any_repeated(self, answers: Iterable[Answer]) -> bool:
        """Returns whether any response is at or before the position of an earlier one."""
        repeated = False
        for answer in answers:
            repeated |= answer.g <= self._answered_g
            self._answered_g = max(self._answered_g, answer.g)
        return repeated

    def _folded(self, subscriptions: pa.Table) -> Iterator[dict[Interval, int | None]]:
        """Yields the intervals that these subscription changes start and end."""
        return _merged(self._turns(subscriptions.select(CHANGE).sort_by("g").to_pylist()))

    def _turns(self, rows: Iterable[Mapping[str, Any]]) -> Iterator[Turn]:
        for row in rows:
            if row["kind"] == "granted":
                self._groups.min_subscriptions = row["min_subscriptions"]
            if row["kind"] in ("granted", "ended"):
                yield from self._groups.change(row["g"], row["subscriber"], row["topics"] or ()).items()

    def _heal_groups(self) -> None:
        """Replays the stored subscription changes, and writes any intervals that a crash left out."""
        missing: dict[Interval, int | None] = {}
        for part in self._tables.changes():
            for intervals in self._folded(part):
                missing |= intervals
        for part in self._tables.groups():
            for row in part.to_pylist():
                key = (row["topic"], row["member"], row["valid_from_g"])
                if key in missing and missing[key] == row["valid_to_g"]:
                    del missing[key]
        for intervals in _merged(missing.items()):
            self._tables.merge_groups(intervals)

    # --- receipts -----------------------------------------------------------------------------------------------------

    def write_receipts(self, records: Sequence[Heading], written: RowCounts) -> None:
        """Writes records from the receipts topic, which any subscriber can write to.

        Unreadable records are skipped and counted, and the first one is logged. If two receipts disagree about a
        delivery, the first is kept.
        """
        usable = [record for record in records if record.deliveries]
        for record in (record for record in records if not record.deliveries):
            self._log_unusable(record, record.error)

        tasks, lasts = plan.of_deliveries(usable, self._deliveries, self._executors.cores)
        report = self._executors.append_deliveries(tasks)
        self._deliveries |= lasts
        if report.conflicts:
            self._log_conflicts(report.conflicts)

        reported = sum(record.deliveries.count for record in usable if record.deliveries)
        unusable = len(records) - len(usable) + len(report.conflicts)
        written.add(RowCounts(deliveries=report.rows, repeated=reported - report.rows, unusable=unusable))

    def _log_unusable(self, record: LogRecord, reason: str) -> None:
        if not self._unusable_logged:
            self._unusable_logged = True
            label = f"{self._domain}.receipts[{record.partition}]@{record.offset}"
            structlog.get_logger().error(
                "skipping an invalid receipt", at=label, reason=reason, others="counted as unusable"
            )

    def _log_conflicts(self, conflicts: Mapping[tuple[int, int], Mapping[str, Any]]) -> None:
        partition, offset = min(conflicts)
        structlog.get_logger().error(
            "receipt contradicts an earlier one, which the tables keep",
            at=f"{self._domain}.receipts[{partition}]@{offset}",
            **conflicts[partition, offset],
            records=len(conflicts),
        )


def _merged(turns: Iterable[Turn]) -> Iterator[dict[Interval, int | None]]:
    """Yields the intervals with their latest ends, in chunks small enough for one merge."""
    for chunk in chunking.chunks(turns, _turn_bytes, chunking.AT_ONCE_BYTES):
        yield dict(chunk)


def _turn_bytes(turn: Turn) -> int:
    (topic, member, _), _ = turn
    return _INTERVAL_BYTES + len(topic) + len(member)

"""Writes Kafka records to the lineage tables exactly once, despite duplicate records and crashes.

The writer resumes from the contents of the tables. A batch is added to `batches` only after its events are in `events`,
so every listed batch is complete. Events left by a crash between the two are compared instead of written again.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc
import structlog

from totalorder.errors import EventsLost, WireError
from totalorder.sequencer.wire.control import Answer, decode_answer
from totalorder.sequencer.wire.receipts import Receipts
from totalorder.sinks import chunking, decode
from totalorder.sinks.bulk import plan
from totalorder.sinks.bulk.plan import BatchPlan, ReceiptsPlan
from totalorder.sinks.decode import CutsReader, LoggedBatch, LoggedCut, LogRecord, StampsReader
from totalorder.sinks.dedup import unseen, unseen_and_contrary
from totalorder.sinks.groups import CHANGE, Interval, SequencingGroups

if TYPE_CHECKING:  # The writer itself does without Spark.
    from totalorder.sinks.bulk.executors import Executors
    from totalorder.sinks.tables import LineageTables

_INTERVAL_BYTES = 100
"""The approximate memory of an interval of `sequencing_groups`, excluding names."""
Turn = tuple[Interval, int | None]
"""An interval with its end position, or with None when it starts."""

ReadEvents = Callable[[pa.Table], Iterable[pa.Table]]
"""Fills in the columns that come from the event records, and returns the rows in chunks that fit in memory."""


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
    """Writes one domain's records to its tables. Each partition's records must arrive in log order.

    Large amounts of rows go to `bulk`, unless some of them must be compared with rows that the tables have.
    `located` is `AcceptedDamage.located`.
    """

    def __init__(
        self,
        domain: str,
        tables: "LineageTables",
        read_events: ReadEvents,
        bulk: "Executors | None" = None,
        located: Callable[[Receipts], Receipts] = lambda receipts: receipts,
    ) -> None:
        self._located = located
        self._bulk = bulk
        self._domain = domain
        self._tables = tables
        self._read_events = read_events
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
            if cuts[0].offset < self.marks.cuts_end:  # reread from the preceding key cut
                rows = unseen("cuts", self._tables.known("cuts", rows), rows)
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

    def write_stamps(self, records: Iterable[LogRecord], written: RowCounts) -> None:
        """Writes records from the stamps topic. The parts of an incomplete batch are buffered."""
        logged = (self._reader(record.partition).add(record) for record in records)
        whole, are_many = _peeked((batch for batch in logged if batch is not None), lambda batch: batch.bytes)
        if self._bulk is None or not are_many:
            self._write_here(whole, written)
            return
        for plans in chunking.chunks(map(BatchPlan.of, whole), lambda one: one.held_bytes, chunking.AT_ONCE_BYTES):
            are_new = not len(self._orphans) and all(one.logged.records and not one.logged.repeated for one in plans)
            unread = self._bulk.append_events(plans) if are_new else None
            if unread is None:
                self._write_here((one.decoded() for one in plans), written)
                continue
            events = [one.events for one in plans]
            self._tables.append("batches", decode.batch_rows([one.logged for one in plans], events))
            written.add(RowCounts(batches=len(plans), events=sum(events), unread=unread))

    def _write_here(self, whole: Iterable[LoggedBatch], written: RowCounts) -> None:
        for batches in chunking.chunks(whole, lambda batch: batch.bytes, chunking.AT_ONCE_BYTES):
            self._write_batches(batches, written)

    def _reader(self, partition: int) -> StampsReader:
        if partition not in self._readers:
            end = self.marks.chains.get(partition)
            self._readers[partition] = StampsReader(domain=self._domain, partition=partition, end=end)
        return self._readers[partition]

    def _write_batches(self, batches: list[LoggedBatch], written: RowCounts) -> None:
        for part in decode.in_parts(logged for logged in batches if not logged.repeated):
            self._write_events(decode.event_rows(part), written)
        rows = decode.batch_rows(batches)
        if any(logged.repeated for logged in batches):
            rows = unseen("batches", self._tables.known("batches", rows), rows)
        self._tables.append("batches", rows)
        written.batches += len(rows)
        written.repeated += len(batches) - len(rows)

    def _write_events(self, events: pa.Table, written: RowCounts) -> None:
        fresh = self._without_orphans(events)
        for part in self._read_events(fresh) if len(fresh) else ():
            self._tables.append("events", part)
            written.events += len(part)
            written.unread += part.column("read_crc32").null_count

    def _without_orphans(self, events: pa.Table) -> pa.Table:
        """Drops the events that an earlier run already wrote, after checking that they are identical."""
        left = events.filter(pc.is_in(events.column("g"), value_set=self._orphans))
        if not len(left):
            return events
        self._orphans = self._orphans.filter(pc.invert(pc.is_in(self._orphans, value_set=left.column("g"))))
        return unseen("events", self._tables.known("events", left), events)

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

    def write_receipts(self, records: Iterable[LogRecord], written: RowCounts) -> None:
        """Writes records from the receipts topic, which any subscriber can write to.

        Unreadable records are skipped and counted, and the first one is logged. If two receipts disagree about a
        delivery, the first is kept.
        """
        usable, are_many = _peeked(self._usable(records, written), lambda one: decode.receipts_bytes(one[1]))
        if self._bulk is None or not are_many:
            self._write_receipts_here(usable, written)
            return
        planned = (ReceiptsPlan.of(*one) for one in usable)
        for plans in chunking.chunks(planned, lambda one: one.held_bytes, chunking.AT_ONCE_BYTES):
            lasts = self._lasts_if_new(plans)
            if lasts is None or any(one.needs_driver for one in plans) or not self._bulk.append_deliveries(plans):
                self._write_receipts_here(self._usable((one.record for one in plans), written), written)
                continue
            self._deliveries |= lasts
            written.deliveries += sum(one.deliveries for one in plans)

    def _lasts_if_new(self, plans: Iterable[ReceiptsPlan]) -> dict[tuple[str, str], int] | None:
        """Returns each process's last delivery index, or None if a record may repeat an earlier one."""
        lasts: dict[tuple[str, str], int] = {}
        for one in plans:
            if one.first <= lasts.get(one.process, self._deliveries.get(one.process, 0)):
                return None
            lasts[one.process] = one.last
        return lasts

    def _write_receipts_here(self, usable: Iterable[tuple[LogRecord, Receipts]], written: RowCounts) -> None:
        for chunk in chunking.chunks(usable, lambda one: decode.receipts_bytes(one[1]), chunking.AT_ONCE_BYTES):
            self._write_deliveries(chunk, written)

    def _usable(self, records: Iterable[LogRecord], written: RowCounts) -> Iterator[tuple[LogRecord, Receipts]]:
        for record in records:
            try:
                receipts = decode.decode_receipt(self._domain, record)
                yield record, self._located(receipts) if decode.has_federation_notice(receipts) else receipts
            except WireError as error:
                written.unusable += 1
                self._log_unusable(record, error.what)

    def _log_unusable(self, record: LogRecord, reason: str) -> None:
        if not self._unusable_logged:
            self._unusable_logged = True
            label = f"{self._domain}.receipts[{record.partition}]@{record.offset}"
            structlog.get_logger().error(
                "skipping an invalid receipt", at=label, reason=reason, others="counted as unusable"
            )

    def _write_deliveries(self, receipts: list[tuple[LogRecord, Receipts]], written: RowCounts) -> None:
        rows = decode.delivery_rows(receipts)
        repeated = [one for one in receipts if self._is_repeated(one[1])]
        if repeated:
            known = self._tables.known("deliveries", decode.delivery_rows(repeated))
            rows, contrary = unseen_and_contrary("deliveries", known, rows)
            if len(contrary):
                self._log_conflicts(contrary, written)
        self._tables.append("deliveries", rows)
        written.deliveries += len(rows)
        written.repeated += sum(len(one) for _, one in receipts) - len(rows)

    def _log_conflicts(self, rows: pa.Table, written: RowCounts) -> None:
        """Logs conflicting receipts. Failing instead would let any subscriber stop the job on every restart."""
        records = len(rows.group_by(["receipts_partition", "receipts_offset"]).aggregate([]))
        written.unusable += records
        (first,) = rows.slice(0, 1).to_pylist()
        structlog.get_logger().error(
            "receipt contradicts an earlier one, which the tables keep",
            at=f"{self._domain}.receipts[{first['receipts_partition']}]@{first['receipts_offset']}",
            **{name: first[name] for name in ("subscriber", "nonce", "delivery_index")},
            records=records,
        )

    def _is_repeated(self, receipts: Receipts) -> bool:
        process, last = (receipts.id, receipts.nonce), int(receipts.index.max())
        known = self._deliveries.get(process, 0)
        self._deliveries[process] = max(known, last)
        return bool(receipts.index.min() <= known)


def _peeked[T](items: Iterator[T], size: Callable[[T], int]) -> tuple[Iterator[T], bool]:
    """Returns the same items, and whether their rows are large enough for the executors."""
    first = next(chunking.chunks(items, size, plan.BULK_BYTES), [])
    return chain(first, items), sum(map(size, first)) >= plan.BULK_BYTES


def _merged(turns: Iterable[Turn]) -> Iterator[dict[Interval, int | None]]:
    """Yields the intervals with their latest ends, in chunks small enough for one merge."""
    for chunk in chunking.chunks(turns, _turn_bytes, chunking.AT_ONCE_BYTES):
        yield dict(chunk)


def _turn_bytes(turn: Turn) -> int:
    (topic, member, _), _ = turn
    return _INTERVAL_BYTES + len(topic) + len(member)

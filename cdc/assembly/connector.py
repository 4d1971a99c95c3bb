"""The rules for the records of one Debezium connector (docs/adr/0052)."""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from totalorder.cdc.assembly import problems
from totalorder.cdc.assembly.backlog import Backlog
from totalorder.cdc.assembly.pending import Held, Pending
from totalorder.cdc.assembly.records import Boundary, Notification, Schema, topic_of
from totalorder.cdc.assembly.rows import Changes, Row, Rows
from totalorder.cdc.assembly.snapshot import CLOCK_SKEW_MS, Scan, Snapshot
from totalorder.cdc.changes import Change, Transaction
from totalorder.errors import Error
from totalorder.subscriber.event import Event

Latest = dict[int, tuple[int, bytes | None, int]]
"""For each partition of a table, the previous commit, the run id and the timestamp of its last streamed row."""
_RECENT = 1_000
_STARTED_WITHIN_MS = 60_000
"""STARTED is missing if a transaction that was sent this long after a snapshot's first row has overtaken it."""
_RECOUNT = 8
"""A transaction is counted again once this fraction of its size has been read, so the total work stays linear."""
_ROW_BYTES = 1_000


class OtherTables(Error):
    """The connector has announced tables that are not chosen. Reading must resume from the cursor, with them."""

    def __init__(self, tables: list[str]) -> None:
        super().__init__(f"The subscription needs the new tables {', '.join(tables)}")
        self.tables = tables


class Connector:
    """Collects a connector's transactions and snapshots in the backlog, and decides when each is whole.

    Attributes:
        done: The LSN of the last commit that was delivered or merged into a snapshot.
        open: The transactions that are not delivered, by xid.
        latest: The last streamed rows, by table.
        runs: The timestamp of the first streamed row of each run of the connector.
        snapshot: The newest attempt at a snapshot, until it is delivered.
        skipped: Descriptions of what `skip` has discarded, for the caller to remove and report.
    """

    def __init__(
        self,
        prefix: str,
        tables: Sequence[str],
        backlog: Backlog,
        *,
        schemas: Sequence[Schema | None],
        skip: Collection[str],
        partitions: Callable[[str], int],
        merges_by_key: bool,
        wants_all: bool,
    ) -> None:
        self.prefix, self.tables, self._backlog, self._schemas = prefix, tables, backlog, schemas
        self._skip, self._partitions, self._merges_by_key = skip, partitions, merges_by_key
        self._wants_all = wants_all
        self._commit_key, self._snapshot_key = f"commit/{prefix}", f"snapshot/{prefix}"
        self.done = self._ended = backlog.marks.get(self._commit_key, 0)
        self.open: dict[str, Pending] = {}
        self.latest: dict[str, Latest] = {table: {} for table in tables}
        self.runs: dict[bytes | None, int] = {}
        self.snapshot: Snapshot | None = None
        self.skipped: list[str] = []
        self.is_repeated = self._snapshot_key in backlog.marks
        """Whether a snapshot is known to follow an earlier attempt."""
        self._queue: deque[Pending] = deque()
        self._begun: dict[str, Pending] = {}
        """The transactions with a BEGIN and no END."""
        self._recent: deque[str] = deque(maxlen=_RECENT)
        self._scans: dict[tuple[int | None, bytes | None], Scan] = {}
        self._ended_ms = self._boundaries = 0
        self._counted: tuple[Held | None, int, int] = (None, 0, 0)
        """The entry that was counted last, its number of copies, and the number of events read by then."""
        self._found: Mapping[str, int] = {}
        self._verified: list[tuple[Held, str]] = []
        """The tables of the head of the queue that `check_missing` has found complete."""

    # --- records ------------------------------------------------------------------------------------------------------

    def new(self, xid: str, sent_ms: int) -> Pending:
        """Start to collect a transaction."""
        entry = self.open[xid] = Pending(self.prefix, xid, self._backlog.last, sent_ms)
        self._backlog.held[entry] = None
        return entry

    def boundary(self, event: Event, value: Boundary) -> None:
        """Take a BEGIN or END record."""
        xid, _, lsn = value.id.partition(":")
        if not (lsn.isdecimal() and xid.isdecimal()) or value.status not in ("BEGIN", "END"):
            raise problems.foreign_boundary(event, value)
        self._boundaries += 1
        entry = self.open.get(xid)
        if value.status == "BEGIN":
            if entry is None:
                entry = self.new(xid, event.timestamp_ms)
            if entry.expected is None:
                entry.begins += 1
                entry.begun_ms = event.timestamp_ms
                self._begun[xid] = entry
        elif (commit := int(lsn)) > self._ended:
            self._end(self.new(xid, event.timestamp_ms) if entry is None else entry, commit, event.timestamp_ms, value)
        elif entry is not None and entry.expected is None:  # a repeat of a delivered transaction
            self._forget(entry)

    def _end(self, entry: Pending, commit: int, sent_ms: int, value: Boundary) -> None:
        if self._wants_all:
            self._require(count.data_collection for count in value.data_collections or ())
        if self._begun.pop(entry.xid, None) is None and entry.id not in self._skip:
            raise problems.no_begin(entry)
        if self._begun or not self._recent:
            # The connector sends one transaction at a time, so all that it started before this one have ended.
            for other in list(self.open.values()):
                is_earlier = other.begins or (other.previous is not None and other.previous < commit)
                if other is not entry and other.expected is None and is_earlier:
                    self._without_end(other)
        if self._scans or self.snapshot is not None:
            self._place_snapshot(sent_ms)
        chosen = self.latest
        expected = entry.expected = {}
        for count in value.data_collections or ():
            if count.data_collection in chosen and count.event_count:
                expected[count.data_collection] = count.event_count
        if entry.begins > 1 and f"{entry.id}:begin" in self._skip:
            entry.arrived = tuple(expected)
            self.skipped.append(f"the repeated BEGIN of transaction {entry.id}")
        entry.commit, entry.commit_ms, entry.ended_ms = commit, value.ts_ms, sent_ms
        self._ended, self._ended_ms = commit, sent_ms
        self._recent.append(entry.xid)
        self._queue.append(entry)
        self._backlog.queue.append(entry)

    def _require(self, tables: Iterable[str]) -> None:
        if others := sorted({table for table in tables if "." in table[1:]} - self.latest.keys()):
            raise OtherTables(others)

    def _without_end(self, entry: Pending) -> None:
        """Handle a transaction whose END can no longer come."""
        if entry.id in self._skip:
            self.skipped.append(f"transaction {entry.id}")
        elif not (entry.xid in self._recent or self._is_stale(entry)):
            raise problems.no_end(entry)
        self._forget(entry)

    def _is_stale(self, entry: Pending) -> bool:
        """Return whether a transaction without END is a repeat, or was cut off by a crash and a new snapshot."""
        since_ms = self._snapshot_ms if self.snapshot is None else self.snapshot.since_ms or 0
        return entry.first_ms < since_ms or (not entry.begins and entry.previous is None)

    def _forget(self, entry: Pending) -> None:
        del self.open[entry.xid]
        self._begun.pop(entry.xid, None)
        self._backlog.discard(entry)

    def check_oldest(self, entry: Pending) -> None:
        """Handle the transaction that holds the cursor back, if its END should have arrived."""
        if entry.expected is None and not entry.begins and entry.previous is not None and entry.previous < self._ended:
            self._without_end(entry)

    # --- records of snapshots -----------------------------------------------------------------------------------------

    @property
    def _snapshot_ms(self) -> int:
        """Rows and notifications with an earlier timestamp belong to a snapshot that is delivered or replaced."""
        return self._backlog.marks.get(self._snapshot_key, 0)

    def scanned(self, table: str, lsn: int | None, run: bytes | None, sent_ms: int, size: int) -> Rows | None:
        """Return where a snapshot row of `size` bytes belongs, or None if it is not needed."""
        scan = self._scans.get((lsn, run))
        if scan is None:
            since_ms = 0 if self.snapshot is None else self.snapshot.since_ms or 0
            if sent_ms < max(since_ms, self._snapshot_ms) or f"{self.prefix}:snapshot" in self._skip:
                return None
            scan = self._scans[lsn, run] = Scan(self.prefix, self._backlog.last, sent_ms, run)
            self._backlog.held[scan] = None
        scan.last_ms = max(scan.last_ms, sent_ms)
        scan.size += size
        if (rows := scan.tables.get(table)) is None:
            rows = scan.tables[table] = Rows()
        return rows

    def notification(self, event: Event, value: Notification) -> None:
        """Take a record of the notification topic."""
        sent_ms, snapshot, data = event.timestamp_ms, self.snapshot, value.additional_data or {}
        if value.aggregate_type != "Initial Snapshot" or sent_ms < self._snapshot_ms:
            return
        self._boundaries += 1
        if self._wants_all:
            self._require([*data.get("data_collections", "").split(","), data.get("scanned_collection", "")])
        if value.type == "STARTED":
            self._start_snapshot(min(sent_ms, value.timestamp or sent_ms))
        elif snapshot is None or snapshot.since_ms is None or snapshot.completed_ms is not None:
            return
        elif value.type == "TABLE_SCAN_COMPLETED" and (table := data.get("scanned_collection")) in self.latest:
            if data.get("total_rows_scanned", "").isdecimal():
                snapshot.expected[table] = int(data["total_rows_scanned"])
        elif value.type in ("COMPLETED", "SKIPPED"):  # a worker that died just before COMPLETED restarts with SKIPPED
            snapshot.completed_ms = sent_ms
            snapshot.until_ms = (value.timestamp or sent_ms) + CLOCK_SKEW_MS
            self._place_snapshot(sent_ms)

    def _start_snapshot(self, since_ms: int) -> None:
        if f"{self.prefix}:snapshot" in self._skip:
            self.skipped.append(f"snapshot {self.prefix}:snapshot")
            return
        # An attempt without STARTED is this one, unless its END was sent earlier and a crash lost its notifications.
        if (former := self.snapshot) is not None and (former.since_ms is not None or former.placed_ms < since_ms):
            if former.since_ms == since_ms:  # the producer has retried
                return
            self.snapshot, self.is_repeated, former.is_abandoned, former.scan = None, True, True, None
            if not former.is_placed:
                self._backlog.release(former)
        self._current_snapshot(since_ms).since_ms = since_ms
        self._drop_scans(since_ms)

    def _current_snapshot(self, sent_ms: int) -> Snapshot:
        if self.snapshot is None:
            self.snapshot = Snapshot(self.prefix, self._backlog.last, sent_ms)
            self._backlog.held[self.snapshot] = None
        return self.snapshot

    def _drop_scans(self, before_ms: int) -> None:
        for key, scan in list(self._scans.items()):
            if scan.last_ms < before_ms:
                self._backlog.release(self._scans.pop(key))

    def _place_snapshot(self, sent_ms: int) -> None:
        """A snapshot takes the place of COMPLETED, or of an END that overtook it."""
        snapshot = self._current_snapshot(sent_ms)
        if snapshot.since_ms is None and any(s.first_ms + _STARTED_WITHIN_MS < sent_ms for s in self._scans.values()):
            raise self._not_started()
        if not snapshot.is_placed and sent_ms >= (snapshot.since_ms or 0):
            snapshot.is_placed, snapshot.placed_ms, snapshot.preceding_ms = True, sent_ms, self._ended_ms
            self._backlog.queue.append(snapshot)

    def _not_started(self) -> Exception:
        return problems.no_notifications(self.prefix, [table for scan in self._scans.values() for table in scan.tables])

    def activity(self) -> int | None:
        """Return a number that changes with each record, or None if `settle` would do nothing."""
        snapshot = self.snapshot
        if snapshot is None or snapshot.since_ms is None:
            return sum(map(len, self._scans.values())) or None
        is_idle = not self._queue and all(map(self._is_stale, self.open.values()))
        return self._boundaries if snapshot.scan is not None and is_idle and not snapshot.is_closed else None

    def settle(self) -> None:
        """Conclude from the connector's silence that nothing more will come for its snapshot."""
        if self.snapshot is None or self.snapshot.since_ms is None:
            raise self._not_started()
        self.snapshot.is_closed = True

    # --- delivery -----------------------------------------------------------------------------------------------------

    def is_whole(self, entry: Pending, read: int | None) -> bool:
        """Return whether a transaction can be delivered. `read` counts all events, and is None if no more are ready."""
        expected = entry.expected
        assert expected is not None, "only END gives a transaction a place"
        if (self._counted[0] is not entry and entry.check_simple()) or entry.id in self._skip:
            return True
        copies = len(entry)
        if copies < sum(expected.values()) or not self._may_count(entry, copies, read):
            return False
        return self._matches(entry.id, entry.count(), expected)

    def _may_count(self, entry: Held, copies: int, read: int | None) -> bool:
        counted, before, read_then = self._counted
        if counted is entry and (copies == before or (read is not None and (read - read_then) * _RECOUNT < copies)):
            return False
        self._counted = (entry, copies, read_then if read is None else read)
        self._found = {}
        return True

    def _matches(self, id: str, found: Mapping[str, int], expected: Mapping[str, int]) -> bool:  # noqa: A002
        self._found = found
        if any(count > expected.get(table, 0) for table, count in found.items()):
            raise problems.surplus(id, found, expected)
        return all(found.get(table, 0) == count for table, count in expected.items())

    def deliver(self, entry: Pending) -> Transaction | None:
        """Release the first transaction, which is whole. Returns None if it has nothing for the application."""
        self._pass(entry)
        backlog, schemas = self._backlog, self._schemas
        del backlog.held[entry]
        backlog.size -= entry.size
        backlog.marks = {**backlog.marks, self._commit_key: entry.commit}
        if (self._skip and self._is_skipped(entry)) or not (entry.recent or entry.runs):
            return None
        changes: Any
        if entry.is_simple and self._merges_by_key:
            new = tuple.__new__
            changes = [new(Change, (r[0], r[1], r[2], r[3], r[4], schemas[r[5]])) for r in entry.recent]
        else:
            changes = Changes(entry.ordered, schemas)
        entry.after = None
        transaction = Transaction(entry.id, self.prefix, entry.commit, entry.commit_ms, changes)
        transaction._point = backlog.point()
        return transaction

    def _pass(self, entry: Pending) -> None:
        first = self._queue.popleft()
        assert first is entry, "transactions leave in commit order"
        del self.open[entry.xid]
        self.done, self._counted = entry.commit, (None, 0, 0)

    def _is_skipped(self, entry: Pending) -> bool:
        if not self._skip or entry.id not in self._skip:
            return False
        self.skipped.append(f"transaction {entry.id}")
        return True

    def is_ready(self, snapshot: Snapshot, read: int | None) -> bool:
        """Merge what overlaps a snapshot that is first in the queue, and return whether it can be delivered."""
        if snapshot.is_abandoned or snapshot.completed_ms is None:
            return False
        if snapshot.scan is None and not self._find_scan(snapshot, read):
            return False
        while snapshot.expected and not snapshot.is_closed and self._queue:
            if (entry := self._queue[0]).commit_ms > snapshot.until_ms:
                snapshot.is_closed = True
            elif self.is_whole(entry, read):
                self._merge(entry, snapshot)
            else:
                break
        return snapshot.is_closed or not snapshot.expected

    def _scan_of(self, snapshot: Snapshot) -> Scan:
        """Return the attempt's rows. Those of the next attempt may have overtaken its STARTED."""
        until_ms = (snapshot.completed_ms or 0) + CLOCK_SKEW_MS
        scans = [scan for scan in self._scans.values() if snapshot.completed_ms is None or scan.first_ms <= until_ms]
        return min(scans, key=lambda scan: scan.first_ms, default=Scan(self.prefix, None, 0, None))

    def _find_scan(self, snapshot: Snapshot, read: int | None) -> bool:
        assert snapshot.since_ms is not None, "COMPLETED is ignored without STARTED"
        scan = self._scan_of(snapshot)
        if scan.run is not None and self.runs.get(scan.run, snapshot.since_ms) < snapshot.since_ms:
            raise problems.blocking_snapshot(snapshot)
        if snapshot.expected and snapshot.preceding_ms >= snapshot.since_ms:
            raise problems.overtaken_snapshot(snapshot)
        copies = len(scan)
        if copies < sum(snapshot.expected.values()) or not self._may_count(snapshot, copies, read):
            return False
        if self._matches(snapshot.id, scan.count(), snapshot.expected):
            snapshot.scan = scan
        return snapshot.scan is not None

    def _merge(self, entry: Pending, snapshot: Snapshot) -> None:
        backlog = self._backlog
        self._pass(entry)
        for row in () if self._is_skipped(entry) else entry.ordered():
            size = _ROW_BYTES + _width(row)
            snapshot.add(row, size, by_key=self._merges_by_key)
            backlog.size += size
            if backlog.size > backlog.max_bytes:
                backlog.spill()
        backlog.size -= entry.size
        entry.recent, entry.runs, entry.size, entry.is_gone = [], (), 0, True
        if _number(entry) < _number(snapshot):
            snapshot.kept.append(entry)
        else:
            backlog.release(entry)

    def deliver_snapshot(self, snapshot: Snapshot) -> Transaction | None:
        """Release a snapshot that is ready. Returns None if it has none of the chosen tables."""
        assert snapshot.scan is not None, "a snapshot is ready only when its rows are whole"
        assert snapshot.completed_ms is not None, "a snapshot is ready only after COMPLETED"
        for entry in [entry for entry in self.open.values() if entry.expected is None and self._is_cut_off(entry)]:
            self._forget(entry)
        self._remove(snapshot, max(snapshot.completed_ms, snapshot.scan.last_ms) + 1)
        self.snapshot, self.is_repeated, self._counted = None, True, (None, 0, 0)
        if not snapshot.expected:
            return None
        changes = Changes(partial(snapshot.rows, self.tables), self._schemas)
        ended_ms = snapshot.until_ms - CLOCK_SKEW_MS
        transaction = Transaction(snapshot.id, self.prefix, self.done, ended_ms, changes, is_snapshot=True)
        transaction._point = self._backlog.point()
        return transaction

    def _is_cut_off(self, entry: Pending) -> bool:
        assert self.snapshot is not None
        return entry.first_ms < (self.snapshot.since_ms or 0)

    def _remove(self, snapshot: Snapshot, before_ms: int) -> None:
        for entry in (snapshot, *snapshot.kept):
            self._backlog.discard(entry)
        self._drop_scans(before_ms)
        self._backlog.mark(self._snapshot_key, before_ms)
        self._backlog.mark(self._commit_key, self.done)

    # --- what cannot be delivered -------------------------------------------------------------------------------------

    def replace(self, head: Pending | Snapshot) -> bool:
        """Discard an incomplete head of the queue, and what follows from it, if a later snapshot replaces them.

        A connector that restarts with a snapshot never sends the records that it lost in the crash.
        """
        newer = self.snapshot
        if newer is None or newer is head or newer.since_ms is None or newer.completed_ms is None:
            return False
        earlier = [entry for entry in self._queue if entry.ended_ms < newer.since_ms]
        if isinstance(head, Snapshot) and not newer.expected and not head.expected:
            earlier = []  # the connector takes snapshots without data
        elif not newer.expected or (isinstance(head, Pending) and not earlier):
            return False
        if any((entry.expected or {}).keys() - newer.expected.keys() for entry in earlier):
            return False
        for entry in earlier:
            self._pass(entry)
            self._backlog.discard(entry)
        for attempt in [e for e in self._backlog.held if isinstance(e, Snapshot) and e.prefix == self.prefix]:
            if attempt.is_abandoned:
                self._remove(attempt, newer.since_ms)
        self._backlog.mark(self._commit_key, self.done)
        return True

    def _blocker(self, head: Pending | Snapshot) -> Pending | Snapshot:
        return self._queue[0] if isinstance(head, Snapshot) and head.scan is not None and self._queue else head

    def _counts(self, entry: Pending | Snapshot) -> Mapping[str, int]:
        """Return the number of rows per table. Unless they were counted, it includes repeats."""
        if self._counted[0] is entry and self._found:
            return self._found
        if isinstance(entry, Snapshot):
            return {table: len(rows) for table, rows in self._scan_of(entry).tables.items()}
        return entry.copies()

    def check_missing(self, head: Pending | Snapshot) -> bool:
        """Check the tables in all of whose partitions one run of the connector has passed the head.

        Returns whether the head must be counted again. Raises IncompleteTransaction if it lacks rows.
        """
        if self.snapshot is not None and self.snapshot is not head:
            return False
        entry = self._blocker(head)
        for table, count in (entry.expected or {}).items():
            latest = self.latest[table].values()
            if isinstance(entry, Pending):
                is_later = all(previous >= entry.commit for previous, _, _ in latest)
            else:
                is_later = entry.completed_ms is not None and all(ms > entry.completed_ms for _, _, ms in latest)
            if is_later and len({run for _, run, _ in latest}) == 1 and (entry, table) not in self._verified:
                if len(latest) < self._partitions(topic_of(self.prefix, table)):
                    continue
                self._verified = [each for each in self._verified if each[0] is entry] + [(entry, table)]
                found = entry.count() if isinstance(entry, Pending) else self._scan_of(entry).count()
                if found.get(table, 0) >= count:
                    continue
                if isinstance(entry, Pending):
                    least, most = entry.bounds()
                    if least[table] == most[table] == count:  # the counts continued from before the last BEGIN
                        entry.arrived += (table,)
                        self._counted = (None, 0, 0)
                        return True
                    if most[table] >= count:
                        raise problems.interrupted(entry, found, adds_up=least == entry.expected)
                raise problems.missing_rows(entry.id, table, found.get(table, 0), count)
        return False

    def check_interrupted(self, head: Pending | Snapshot) -> None:
        """Raise IncompleteTransaction if the head may be whole already, so that waiting for it may never end."""
        entry = self._blocker(head)
        if isinstance(entry, Pending) and entry.expected is not None:
            found, (least, most) = entry.count(), entry.bounds()
            if found != entry.expected and all(most[table] >= count for table, count in entry.expected.items()):
                raise problems.interrupted(entry, found, adds_up=least == entry.expected)

    def describe(self, head: Pending | Snapshot | Scan) -> tuple[str, str] | None:
        """Return the id of what delivery is waiting for, and what has arrived of it."""
        if isinstance(head, Scan):
            return f"{self.prefix}:snapshot", f"{len(head)} rows have arrived, but not the notification COMPLETED"
        entry = self._blocker(head)
        if isinstance(entry, Snapshot) and (entry.is_abandoned or entry.completed_ms is None):
            rows = sum(map(len, self._scans.values()))
            return entry.id, f"{rows} rows have arrived, but not the notification COMPLETED"
        if isinstance(entry, Snapshot) and entry.scan is not None:
            return None if not self._begun else self.describe(next(iter(self._begun.values())))
        if entry.expected is None:
            assert isinstance(entry, Pending)
            is_repeat = not entry.begins and entry.previous is None
            return None if is_repeat else (entry.id, f"{len(entry)} rows have arrived, but no END record")
        return entry.id, problems.shortfall(self._counts(entry), entry.expected)


def _number(entry: Held) -> int:
    return 0 if entry.after is None else entry.after.sequence


def _width(row: Row) -> int:
    return sum(len(value) if isinstance(value, str | bytes) else 80 for value in (row[4] or {}).values())

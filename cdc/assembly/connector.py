"""The rules for the records of one Debezium connector (docs/adr/0052)."""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from totalorder.cdc.assembly import partitions, problems
from totalorder.cdc.assembly.backlog import Backlog
from totalorder.cdc.assembly.choice import Choice
from totalorder.cdc.assembly.pending import Held, Pending
from totalorder.cdc.assembly.progress import Progress
from totalorder.cdc.assembly.records import Boundary, Notification, Schema, topic_of
from totalorder.cdc.assembly.rows import KEY, SCHEMA, Changes, Row, Rows, unique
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
_MESSAGE = "io.debezium.connector.postgresql.LogicalDecodingMessage"
"""END counts a message of `pg_logical_emit_message` under a name that starts like this. It is no table."""
_REORDERED_MS = 1_000
"""Concurrent commits may have times that disagree with their order by this much."""


class Connector:
    """Collects a connector's transactions and snapshots in the backlog, and decides when each is whole.

    Attributes:
        open: The transactions that are not delivered, by xid.
        latest: The last streamed rows of each table that is collected.
        snapshot: The newest attempt at a snapshot, until it is delivered.
        notices: Warnings, for the caller to remove and report.
    """

    def __init__(
        self,
        prefix: str,
        choice: Choice,
        backlog: Backlog,
        *,
        schemas: Sequence[Schema | None],
        skip: Collection[str],
        partition_count: Callable[[str], int],
        merges_by_key: bool,
        is_resyncing: bool,
    ) -> None:
        self.prefix, self.choice, self._backlog, self._schemas = prefix, choice, backlog, schemas
        self._skip, self._partitions, self._merges_by_key = skip, partition_count, merges_by_key
        self.progress, self._is_resyncing = Progress(prefix, backlog), is_resyncing
        self.open: dict[str, Pending] = {}
        self.latest: dict[str, Latest] = {table: {} for table in choice.listed}
        self._ignored: set[str] = set()
        self._admitted: set[str] = set()
        self.snapshot: Snapshot | None = None
        self.notices: list[str] = []
        self.is_repeated = bool(self.progress["snapshot"])
        """Whether a snapshot is known to follow an earlier attempt."""
        self._queue: deque[Pending] = deque()
        self._begun: dict[str, Pending] = {}
        """The transactions with a BEGIN and no END."""
        self._recent: deque[str] = deque(maxlen=_RECENT)
        self._scans: dict[tuple[int | None, bytes | None], Scan] = {}
        self._delivered_scan: tuple[int | None, bytes | None] | None = None
        self._boundaries = 0
        self._is_behind = False
        """Whether the last END had an old LSN, and no commit time is known that would prove it a repeat."""
        self._counted: tuple[Held | None, int, int] = (None, 0, 0)
        """The entry that was counted last, its number of copies, and the number of events read by then."""
        self._found: Mapping[str, int] = {}
        self._verified: list[tuple[Held, str]] = []
        """The tables of the head of the queue that `check_missing` has found complete."""

    # --- records ------------------------------------------------------------------------------------------------------

    def collects(self, table: str) -> bool:
        """Return whether the rows of a table are needed. It may be the first that is heard of the table."""
        if table not in self.latest and table not in self._ignored and not table.startswith(_MESSAGE):
            if not self.choice.wants(table):
                self._ignored.add(table)
                return False
            topic = topic_of(self.prefix, table)
            for other in self.latest:
                if len(other) == len(table) and topic_of(self.prefix, other) == topic:
                    raise problems.shared_topic(topic, other, table)
            self.latest[table] = {}
        return table in self.latest

    def report_skipped(self, what: str) -> None:
        """Warn that `skip` has discarded something."""
        self.notices.append(f"Discarded {what}, as `skip` requests")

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
        elif (commit := int(lsn)) > self.progress.ended or self._has_gone_back(entry, commit, value.ts_ms):
            if value.event_count and not value.data_collections and f"{self.prefix}:{xid}" not in self._skip:
                raise problems.no_counts(f"{self.prefix}:{xid}")
            self._end(self.new(xid, event.timestamp_ms) if entry is None else entry, commit, event.timestamp_ms, value)
        elif entry is not None and entry.expected is None:  # a repeat of a delivered transaction
            self._forget(entry)

    def _end(self, entry: Pending, commit: int, sent_ms: int, value: Boundary) -> None:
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
            if count.event_count and (count.data_collection in chosen or self.collects(count.data_collection)):
                expected[count.data_collection] = count.event_count
        if entry.begins > 1 and f"{entry.id}:begin" in self._skip:
            entry.arrived = tuple(expected)
            self.report_skipped(f"the repeated BEGIN of transaction {entry.id}")
        entry.commit, entry.commit_ms, entry.ended_ms = commit, value.ts_ms, sent_ms
        progress, self._is_behind = self.progress, False
        progress.ended, progress.ended_ms, progress.newest_ms = commit, sent_ms, max(progress.newest_ms, value.ts_ms)
        self._recent.append(entry.xid)
        self._queue.append(entry)
        self._backlog.queue.append(entry)

    def _without_end(self, entry: Pending) -> None:
        """Handle a transaction whose END can no longer come."""
        if entry.id in self._skip:
            self.report_skipped(f"transaction {entry.id}")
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
        if (
            entry.expected is None
            and not entry.begins
            and entry.previous is not None
            and entry.previous < self.progress.ended
        ):
            self._without_end(entry)

    # --- starting again from a snapshot -------------------------------------------------------------------------------

    @property
    def is_discarding(self) -> bool:
        """Whether a snapshot is awaited, and none has started."""
        return self.snapshot is None and self.progress.awaited_ms > 0

    def discard_boundary(self, sent_ms: int) -> None:
        """Pass a record of the transaction topic while discarding. Its time shows whether it has overtaken STARTED."""
        self.progress.ended_ms = self.progress["sent"] = sent_ms
        self._drop_scans(sent_ms - _STARTED_WITHIN_MS)

    def follows_snapshot(self, sent_ms: int) -> bool:
        """Return whether a record was sent after a snapshot started that no END has followed. Its LSN may be any."""
        since_ms = self.progress.started_ms if self.snapshot is None else self.snapshot.since_ms or 0
        return self.progress.ended_ms < since_ms <= sent_ms

    def _has_gone_back(self, entry: Pending | None, commit: int, commit_ms: int) -> bool:
        """Return whether an END with an old LSN is new after all. Only a snapshot may lead to another cluster."""
        progress, snapshot = self.progress, self.snapshot
        if entry is None or not entry.begins or entry.expected is not None:
            return False
        has_data = snapshot is None or bool(snapshot.scanned)
        if has_data and commit_ms > progress.newest_ms and self.follows_snapshot(entry.first_ms):
            self._restart()
            return True
        if commit == progress.ended:
            progress.newest_ms = progress.newest_ms or commit_ms
        elif 0 < progress.newest_ms < commit_ms - _REORDERED_MS:
            raise problems.gone_back(entry, commit, progress.ended)
        self._is_behind = not progress.newest_ms
        return False

    def _check_scans(self) -> None:
        """Start again if the current snapshot was read at an LSN before the last commit."""
        progress = self.progress
        for (lsn, run), scan in self._scans.items() if self.snapshot is not None else ():
            is_old = lsn is not None and lsn < progress.ended and not progress.has_streamed(run, scan.first_ms)
            if is_old and self.follows_snapshot(scan.first_ms):
                self._restart()
                return

    def _restart(self) -> None:
        """Discard everything before the newest snapshot, and deliver nothing more unless a snapshot is complete."""
        progress = self.progress
        since_ms = max(progress.since_ms, progress.started_ms) if self.snapshot is None else self.snapshot.since_ms or 0
        if not progress.awaited_ms:
            self.notices.append(
                f"The LSNs of {self.prefix} went back, as after a restore. Its new snapshot replaces all"
            )
            progress.await_snapshot(0 if self.snapshot is None else since_ms)
        for entry in list(self.open.values()):
            if entry.first_ms < since_ms or entry.expected is not None or self.is_discarding:
                self._forget(entry)
        self._remove_abandoned(since_ms)
        self._queue.clear()
        self._recent.clear()
        for latest in self.latest.values():
            latest.clear()
        self._is_behind = False
        progress.restart(since_ms)

    # --- records of snapshots -----------------------------------------------------------------------------------------

    @property
    def _snapshot_ms(self) -> int:
        """Rows and notifications with an earlier timestamp belong to a snapshot that is delivered or replaced."""
        return self.progress["snapshot"]

    def scanned(self, table: str, lsn: int | None, run: bytes | None, sent_ms: int, size: int) -> Rows | None:
        """Return where a snapshot row of `size` bytes belongs, or None if it is not needed."""
        scan = self._scans.get((lsn, run))
        if scan is None:
            since_ms = 0 if self.snapshot is None else self.snapshot.since_ms or 0
            if sent_ms < max(since_ms, self._snapshot_ms) or f"{self.prefix}:snapshot" in self._skip:
                return None
            if self.snapshot is None and run is not None and (lsn, run) == self._delivered_scan:
                return None  # a late row of a table that was not needed
            scan = self._scans[lsn, run] = Scan(self.prefix, self._backlog.last, sent_ms, run)
            self._backlog.held[scan] = None
            self._check_scans()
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
        if value.type == "STARTED":
            self._start_snapshot(min(sent_ms, value.timestamp or sent_ms))
        elif snapshot is None or snapshot.since_ms is None or snapshot.completed_ms is not None:
            return
        elif value.type == "TABLE_SCAN_COMPLETED":
            table, count = data.get("scanned_collection", ""), data.get("total_rows_scanned", "")
            is_read = count.isdecimal() and data.get("status", "SUCCEEDED") in ("SUCCEEDED", "EMPTY")
            snapshot.scanned[table] = int(count) if is_read else 0
            if table and self.collects(table):
                snapshot.expected[table] = snapshot.scanned[table]
            if not table or (not is_read and table in self.latest):
                snapshot.failure = f"the scan of {table!r} has the status {data.get('status')!r} and {count!r} rows"
        elif value.type == "ABORTED":
            snapshot.failure = "the connector has aborted it"
        elif value.type in ("COMPLETED", "SKIPPED"):  # a worker that died just before COMPLETED restarts with SKIPPED
            snapshot.completed_ms = sent_ms
            snapshot.until_ms = (value.timestamp or sent_ms) + CLOCK_SKEW_MS
            self._place_snapshot(sent_ms)

    def _start_snapshot(self, since_ms: int) -> None:
        if f"{self.prefix}:snapshot" in self._skip:
            self.report_skipped(f"snapshot {self.prefix}:snapshot")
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
        if self.progress.awaited_ms:
            self._restart()
        self._check_scans()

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
            snapshot.is_placed, snapshot.placed_ms, snapshot.preceding_ms = True, sent_ms, self.progress.ended_ms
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
        if self.is_discarding:  # the rest of a snapshot whose start is gone
            self._drop_scans(max((scan.last_ms for scan in self._scans.values()), default=0) + 1)
        elif self.snapshot is None or self.snapshot.since_ms is None:
            raise self._not_started()
        else:
            self.snapshot.is_closed = True

    # --- delivery -----------------------------------------------------------------------------------------------------

    def is_whole(self, entry: Pending, read: int | None) -> bool:
        """Return whether a transaction can be delivered. `read` counts all events, and is None if no more are ready."""
        expected = entry.expected
        assert expected is not None, "only END gives a transaction a place"
        if not self._admitted.issuperset(expected) and entry.id not in self._skip:
            self._admit(expected, entry.id)
        if (self._counted[0] is not entry and entry.check_simple()) or entry.id in self._skip:
            return True
        copies = len(entry)
        if copies < sum(expected.values()) or not self._may_count(entry, copies, read):
            return False
        return self._matches(entry.id, entry.count(), expected)

    def _admit(self, tables: Iterable[str], id: str) -> None:  # noqa: A002
        self.choice.admit(sorted(set(tables) - self._admitted), id)
        self._admitted.update(tables)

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
        self.progress.save()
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
        self.progress.passed(entry)
        self._counted = (None, 0, 0)

    def _is_skipped(self, entry: Pending) -> bool:
        if not self._skip or entry.id not in self._skip:
            return False
        self.report_skipped(f"transaction {entry.id}")
        return True

    def is_ready(self, snapshot: Snapshot, read: int | None) -> bool:
        """Merge what overlaps a snapshot that is first in the queue, and return whether it can be delivered."""
        if snapshot.is_abandoned or snapshot.completed_ms is None:
            return False
        if snapshot.streamed is None:
            self._choose_tables(snapshot, set())
        if snapshot.scan is None and not self._find_scan(snapshot, read):
            return False
        while snapshot.expected and not snapshot.is_closed and self._queue:
            if (entry := self._queue[0]).commit_ms > snapshot.until_ms:
                snapshot.is_closed = True
            elif not self.is_whole(entry, read):
                break
            else:
                if entry.id not in self._skip:
                    self._choose_tables(snapshot, {*(snapshot.streamed or ()), *(entry.expected or ())})
                if snapshot.scan is None and not self._find_scan(snapshot, read):
                    return False
                self._merge(entry, snapshot)
        return snapshot.is_closed or not snapshot.expected

    def _choose_tables(self, snapshot: Snapshot, streamed: set[str]) -> None:
        """Decide which tables a snapshot replaces. For a partitioned one, that depends on how its changes arrive."""
        if snapshot.failure:
            raise problems.failed_snapshot(snapshot, snapshot.failure)
        if streamed == snapshot.streamed:
            return
        scanned = {table: count for table, count in snapshot.scanned.items() if table in self.latest}
        loaded = self.choice.loaded(scanned, streamed)
        if lost := sorted(streamed & snapshot.expected.keys() - loaded.keys()):
            raise problems.failed_snapshot(snapshot, f"{lost[0]} changed both by its own name and by its parent's")
        self._admit([table for table in loaded if self.collects(table)], snapshot.id)
        if loaded != snapshot.expected:
            snapshot.expected, snapshot.scan, self._counted = loaded, None, (None, 0, 0)
        snapshot.streamed = streamed

    def _scan_of(self, snapshot: Snapshot) -> Scan:
        """Return the attempt's rows. Those of the next attempt may have overtaken its STARTED."""
        until_ms = (snapshot.completed_ms or 0) + CLOCK_SKEW_MS
        scans = [scan for scan in self._scans.values() if snapshot.completed_ms is None or scan.first_ms <= until_ms]
        return min(scans, key=lambda scan: scan.first_ms, default=Scan(self.prefix, None, 0, None))

    def _find_scan(self, snapshot: Snapshot, read: int | None) -> bool:
        assert snapshot.since_ms is not None, "COMPLETED is ignored without STARTED"
        scan = self._scan_of(snapshot)
        if self.progress.has_streamed(scan.run, snapshot.since_ms):
            raise problems.blocking_snapshot(snapshot)
        if (
            snapshot.expected or (snapshot.scanned and self.progress.awaited_ms)
        ) and snapshot.preceding_ms >= snapshot.since_ms:
            raise problems.overtaken_snapshot(snapshot)
        copies = len(scan)
        if copies < sum(snapshot.expected.values()) or not self._may_count(snapshot, copies, read):
            return False
        unused = snapshot.scanned.keys() - snapshot.expected.keys()
        found = {table: count for table, count in scan.count().items() if table not in unused}
        if self._matches(snapshot.id, found, snapshot.expected):
            self._check_tables(snapshot, scan)
            snapshot.scan = scan
        for table, count in snapshot.expected.items():
            if found.get(table, 0) < count and (key := scan.shared_key(table)):
                raise problems.shared_key(snapshot, table, list(key))
        return snapshot.scan is not None

    def _check_tables(self, snapshot: Snapshot, scan: Scan) -> None:
        """Stop or warn if a whole snapshot lacks tables, or seems to have partitioned ones that are chosen wrongly."""
        if snapshot.scanned and (absent := self.choice.absent(snapshot.expected)):
            self._refuse(problems.partial_snapshot(snapshot, absent), stops=self._is_resyncing)
        if f"{self.prefix}:copies" in self._skip:
            return
        loaded = {table: rows for table, rows in scan.tables.items() if table in snapshot.expected}
        if copies := dict(partitions.copies(loaded)):
            self._refuse(problems.copies(snapshot, copies), stops=self.choice.refuses_copies)
        for table, parts in partitions.unchosen(snapshot.scanned, self.latest):
            self.notices.append(problems.unchosen_partitions(table, parts))

    def _refuse(self, problem: Error, *, stops: bool) -> None:
        if stops:
            raise problem
        self.notices.append(str(problem))

    def _merge(self, entry: Pending, snapshot: Snapshot) -> None:
        backlog = self._backlog
        self._pass(entry)
        for row in () if self._is_skipped(entry) else entry.ordered():
            size = _ROW_BYTES + _width(row)
            table, op = row[:KEY]
            key, before, after = row[KEY:SCHEMA] if op == "truncate" else self.choice.rekey(*row[:SCHEMA])
            if self._merges_by_key and op in ("update", "delete") and not (unique(key) or before):
                raise problems.unidentified(entry, table, op)
            snapshot.add((table, op, key, before, after, *row[SCHEMA:]), size, entry.commit, by_key=self._merges_by_key)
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
        progress = self.progress
        self._delivered_scan = next((key for key, scan in self._scans.items() if scan is snapshot.scan), None)
        self._remove(snapshot, max(snapshot.completed_ms, snapshot.scan.last_ms) + 1)
        self.snapshot, self.is_repeated, self._counted = None, True, (None, 0, 0)
        if snapshot.scanned:
            progress.loaded(snapshot.since_ms or 0, self._delivered_scan[0] if self._delivered_scan else None)
            self._is_resyncing = False
        elif progress.awaited_ms:
            self._restart()
        if not snapshot.expected:
            return None
        changes = Changes(partial(snapshot.rows, self.choice.ordered(snapshot.expected)), self._schemas)
        ended_ms = snapshot.until_ms - CLOCK_SKEW_MS
        transaction = Transaction(snapshot.id, self.prefix, self.progress.done, ended_ms, changes, is_snapshot=True)
        transaction._point = self._backlog.point()
        return transaction

    def _is_cut_off(self, entry: Pending) -> bool:
        assert self.snapshot is not None
        return entry.first_ms < (self.snapshot.since_ms or 0)

    def _remove(self, snapshot: Snapshot, before_ms: int) -> None:
        for entry in (snapshot, *snapshot.kept):
            self._backlog.discard(entry)
        self._drop_scans(before_ms)
        self.progress["snapshot"] = before_ms
        self.progress.save()

    def _remove_abandoned(self, before_ms: int) -> None:
        for attempt in [e for e in self._backlog.held if isinstance(e, Snapshot) and e.prefix == self.prefix]:
            if attempt.is_abandoned:
                self._remove(attempt, before_ms)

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
        self._remove_abandoned(newer.since_ms)
        self.progress.save()
        return True

    def _blocker(self, head: Pending | Snapshot) -> Pending | Snapshot:
        return self._queue[0] if isinstance(head, Snapshot) and head.scan is not None and self._queue else head

    def _counts(self, entry: Pending | Snapshot) -> Mapping[str, int]:
        """Return the number of rows per table. Unless they were counted, it includes repeats."""
        if self._counted[0] is entry and self._found:
            return self._found
        if isinstance(entry, Snapshot):
            return {table: len(rows) for table, rows in self._scan_of(entry).tables.items() if table in entry.expected}
        return entry.copies()

    def check_missing(self, head: Pending | Snapshot) -> bool:
        """Check the tables in all of whose partitions one run of the connector has passed the head.

        Returns whether the head must be counted again. Raises IncompleteTransaction if it lacks rows.
        """
        if self.snapshot is not None and self.snapshot is not head:
            return False
        entry = self._blocker(head)
        for table, count in (entry.expected or {}).items():
            latest = self.latest.get(table, {}).values()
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

    def describe_discarding(self) -> tuple[str, str] | None:
        """Like `describe`, if transactions are being dropped that are not known to be repeats."""
        if self.is_discarding:
            return f"{self.prefix}:snapshot", problems.awaited(self.progress.awaited_ms)
        return (f"{self.prefix}:commit", problems.behind(self.progress.ended)) if self._is_behind else None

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

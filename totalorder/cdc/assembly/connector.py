"""Collects the records of one Debezium connector (docs/adr/0052)."""

from collections import deque
from collections.abc import Collection

from totalorder.cdc.assembly import problems
from totalorder.cdc.assembly.backlog import Backlog
from totalorder.cdc.assembly.choice import Choice
from totalorder.cdc.assembly.pending import Pending
from totalorder.cdc.assembly.progress import ConnectorProgress
from totalorder.cdc.assembly.records import REWRITES, Boundary, Notification, topic_of
from totalorder.cdc.assembly.rows import Rows
from totalorder.cdc.assembly.snapshot import CLOCK_SKEW_MS, Scan, Snapshot
from totalorder.subscriber.event import Event

Latest = dict[int, tuple[int, bytes | None, int]]
"""For each partition of a table, the previous commit, the run id and the timestamp of its last streamed row."""
_RECENT = 1_000
_STARTED_WITHIN_MS = 60_000
"""STARTED is missing if a transaction that was sent this long after a snapshot's first row has overtaken it."""
_MESSAGE = "io.debezium.connector.postgresql.LogicalDecodingMessage"
"""END counts a message of `pg_logical_emit_message` under a name that starts like this. It is no table."""
_REORDERED_MS = 1_000
"""Concurrent commits may have times that disagree with their order by this much."""


class Connector:
    """Collects a connector's transactions and snapshots in the backlog. `Delivery` releases them.

    Attributes:
        open: The transactions that are not delivered, by xid.
        queue: Those of them that have an END, in commit order.
        scans: The rows of snapshots, by the LSN and the run id with which they were read.
        delivered_scan: The key in `scans` that the last delivered snapshot had.
        latest: The last streamed rows of each table that is collected.
        snapshot: The newest attempt at a snapshot, until it is delivered.
        notices: Warnings, for the caller to remove and report.
    """

    def __init__(self, prefix: str, choice: Choice, backlog: Backlog, *, skip: Collection[str]) -> None:
        self.prefix, self.choice, self._backlog, self.skip = prefix, choice, backlog, skip
        self.progress = ConnectorProgress(prefix, backlog)
        self.open: dict[str, Pending] = {}
        self.latest: dict[str, Latest] = {table: {} for table in choice.listed}
        self._ignored = {REWRITES}
        self.snapshot: Snapshot | None = None
        self.notices: list[str] = []
        self.is_repeated = bool(self.progress["snapshot"])
        """Whether a snapshot is known to follow an earlier attempt."""
        self.queue: deque[Pending] = deque()
        self.begun: dict[str, Pending] = {}
        """The transactions with a BEGIN and no END."""
        self._recent: deque[str] = deque(maxlen=_RECENT)
        self.scans: dict[tuple[int | None, bytes | None], Scan] = {}
        self.delivered_scan: tuple[int | None, bytes | None] | None = None
        self._boundaries = 0
        self._is_behind = False
        """Whether the last END had an old LSN, and no commit time is known that would prove it a repeat."""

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
        entry = self.open[xid] = Pending(self.prefix, xid, self._backlog.after(), sent_ms)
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
                self.begun[xid] = entry
        elif (commit := int(lsn)) > self.progress.ended or self._has_gone_back(entry, commit, value.ts_ms):
            if value.event_count and not value.data_collections and f"{self.prefix}:{xid}" not in self.skip:
                raise problems.no_counts(f"{self.prefix}:{xid}")
            self._end(self.new(xid, event.timestamp_ms) if entry is None else entry, commit, event.timestamp_ms, value)
        elif entry is not None and entry.expected is None:  # a repeat of a delivered transaction
            self.forget(entry)

    def _end(self, entry: Pending, commit: int, sent_ms: int, value: Boundary) -> None:
        if self.begun.pop(entry.xid, None) is None and entry.id not in self.skip:
            raise problems.no_begin(entry)
        if self.begun or not self._recent:
            # The connector sends one transaction at a time, so all that it started before this one have ended.
            for other in list(self.open.values()):
                is_earlier = other.begins or (other.previous is not None and other.previous < commit)
                if other is not entry and other.expected is None and is_earlier:
                    self._without_end(other)
        if self.scans or self.snapshot is not None:
            self._place_snapshot(sent_ms)
        chosen = self.latest
        expected = entry.expected = {}
        for count in value.data_collections or ():
            if count.event_count and (count.data_collection in chosen or self.collects(count.data_collection)):
                expected[count.data_collection] = count.event_count
            elif count.data_collection == REWRITES:
                entry.rewrites = {entry.id, f"{entry.id}:rewrite"}.isdisjoint(self.skip)
        if entry.begins > 1 and f"{entry.id}:begin" in self.skip:
            entry.arrived = tuple(expected)
            self.report_skipped(f"the repeated BEGIN of transaction {entry.id}")
        entry.commit, entry.commit_ms, entry.ended_ms = commit, value.ts_ms, sent_ms
        progress, self._is_behind = self.progress, False
        progress.ended, progress.ended_ms, progress.newest_ms = commit, sent_ms, max(progress.newest_ms, value.ts_ms)
        self._recent.append(entry.xid)
        self.queue.append(entry)
        self._backlog.queue.append(entry)

    def _without_end(self, entry: Pending) -> None:
        """Handle a transaction whose END can no longer come."""
        if entry.id in self.skip:
            self.report_skipped(f"transaction {entry.id}")
        elif not (entry.xid in self._recent or self._is_stale(entry)):
            raise problems.no_end(entry)
        self.forget(entry)

    def _is_stale(self, entry: Pending) -> bool:
        """Return whether a transaction without END is a repeat, or was cut off by a crash and a new snapshot."""
        since_ms = self._snapshot_ms if self.snapshot is None else self.snapshot.since_ms or 0
        return entry.first_ms < since_ms or (not entry.begins and entry.previous is None)

    def forget(self, entry: Pending) -> None:
        """Discard an open transaction."""
        del self.open[entry.xid]
        self.begun.pop(entry.xid, None)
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

    def describe_discarding(self) -> tuple[str, str] | None:
        """Like `Diagnosis.describe`, if transactions are being dropped that are not known to be repeats."""
        if self.is_discarding:
            return f"{self.prefix}:snapshot", problems.awaited(self.progress.awaited_ms)
        return (f"{self.prefix}:commit", problems.behind(self.progress.ended)) if self._is_behind else None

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
            self.restart()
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
        for (lsn, run), scan in self.scans.items() if self.snapshot is not None else ():
            is_old = lsn is not None and lsn < progress.ended and not progress.has_streamed(run, scan.first_ms)
            if is_old and self.follows_snapshot(scan.first_ms):
                self.restart()
                return

    def restart(self) -> None:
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
                self.forget(entry)
        self.remove_abandoned(since_ms)
        self.queue.clear()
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
        scan = self.scans.get((lsn, run))
        if scan is None:
            since_ms = 0 if self.snapshot is None else self.snapshot.since_ms or 0
            if sent_ms < max(since_ms, self._snapshot_ms) or f"{self.prefix}:snapshot" in self.skip:
                return None
            if self.snapshot is None and run is not None and (lsn, run) == self.delivered_scan:
                return None  # a late row of a table that was not needed
            scan = self.scans[lsn, run] = Scan(self.prefix, self._backlog.after(), sent_ms, run)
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
        if f"{self.prefix}:snapshot" in self.skip:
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
            self.restart()
        self._check_scans()

    def _current_snapshot(self, sent_ms: int) -> Snapshot:
        if self.snapshot is None:
            self.snapshot = Snapshot(self.prefix, self._backlog.after(), sent_ms)
            self._backlog.held[self.snapshot] = None
        return self.snapshot

    def _drop_scans(self, before_ms: int) -> None:
        for key, scan in list(self.scans.items()):
            if scan.last_ms < before_ms:
                self._backlog.release(self.scans.pop(key))

    def _place_snapshot(self, sent_ms: int) -> None:
        """A snapshot takes the place of COMPLETED, or of an END that overtook it."""
        snapshot = self._current_snapshot(sent_ms)
        if snapshot.since_ms is None and any(s.first_ms + _STARTED_WITHIN_MS < sent_ms for s in self.scans.values()):
            raise self._not_started()
        if not snapshot.is_placed and sent_ms >= (snapshot.since_ms or 0):
            snapshot.is_placed, snapshot.placed_ms, snapshot.preceding_ms = True, sent_ms, self.progress.ended_ms
            self._backlog.queue.append(snapshot)

    def _not_started(self) -> Exception:
        return problems.no_notifications(self.prefix, [table for scan in self.scans.values() for table in scan.tables])

    def activity(self) -> int | None:
        """Return a number that changes with each record, or None if `settle` would do nothing."""
        snapshot = self.snapshot
        if snapshot is None or snapshot.since_ms is None:
            return sum(map(len, self.scans.values())) or None
        is_idle = not self.queue and all(map(self._is_stale, self.open.values()))
        return self._boundaries if snapshot.scan is not None and is_idle and not snapshot.is_closed else None

    def settle(self) -> None:
        """Conclude from the connector's silence that nothing more will come for its snapshot."""
        if self.is_discarding:  # the rest of a snapshot whose start is gone
            self._drop_scans(max((scan.last_ms for scan in self.scans.values()), default=0) + 1)
        elif self.snapshot is None or self.snapshot.since_ms is None:
            raise self._not_started()
        else:
            self.snapshot.is_closed = True

    def remove(self, snapshot: Snapshot, before_ms: int) -> None:
        """Discard an attempt at a snapshot, and ignore snapshot records sent before `before_ms`."""
        for entry in (snapshot, *snapshot.kept):
            self._backlog.discard(entry)
        self._drop_scans(before_ms)
        self.progress["snapshot"] = before_ms
        self.progress.save()

    def remove_abandoned(self, before_ms: int) -> None:
        """Remove the attempts that a later one has replaced."""
        for attempt in [e for e in self._backlog.held if isinstance(e, Snapshot) and e.prefix == self.prefix]:
            if attempt.is_abandoned:
                self.remove(attempt, before_ms)

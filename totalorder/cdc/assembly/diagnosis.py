"""Finds out why a transaction or snapshot of one connector is not whole (docs/adr/0052)."""

from collections.abc import Callable

from totalorder.cdc.assembly import problems
from totalorder.cdc.assembly.connector import Connector
from totalorder.cdc.assembly.delivery import Delivery
from totalorder.cdc.assembly.pending import Held, Pending
from totalorder.cdc.assembly.records import topic_of
from totalorder.cdc.assembly.snapshot import Scan, Snapshot


class Diagnosis:
    """Describes what the head of the queue lacks, and raises an error if that can no longer arrive."""

    def __init__(self, connector: Connector, delivery: Delivery, partition_count: Callable[[str], int]) -> None:
        self._connector, self._delivery, self._partitions = connector, delivery, partition_count
        self._prefix = connector.prefix
        self._verified: list[tuple[Held, str]] = []
        """The tables of the head of the queue that `check_missing` has found complete."""

    def _blocker(self, head: Pending | Snapshot) -> Pending | Snapshot:
        return (
            self._connector.queue[0]
            if isinstance(head, Snapshot) and head.scan is not None and self._connector.queue
            else head
        )

    def check_missing(self, head: Pending | Snapshot) -> bool:
        """Check the tables in all of whose partitions one run of the connector has passed the head.

        Returns whether the head must be counted again. Raises IncompleteTransaction if it lacks rows.
        """
        if self._connector.snapshot is not None and self._connector.snapshot is not head:
            return False
        entry = self._blocker(head)
        for table, count in (entry.expected or {}).items():
            latest = self._connector.latest.get(table, {}).values()
            if isinstance(entry, Pending):
                is_later = all(previous >= entry.commit for previous, _, _ in latest)
            else:
                is_later = entry.completed_ms is not None and all(ms > entry.completed_ms for _, _, ms in latest)
            if is_later and len({run for _, run, _ in latest}) == 1 and (entry, table) not in self._verified:
                if len(latest) < self._partitions(topic_of(self._prefix, table)):
                    continue
                self._verified = [each for each in self._verified if each[0] is entry] + [(entry, table)]
                found = entry.count() if isinstance(entry, Pending) else self._delivery.scan_of(entry).count()
                if found.get(table, 0) >= count:
                    continue
                if isinstance(entry, Pending):
                    lower, upper = entry.bounds()
                    if lower[table] == upper[table] == count:  # the counts continued from before the last BEGIN
                        entry.arrived += (table,)
                        self._delivery.recount()
                        return True
                    if upper[table] >= count:
                        raise problems.interrupted(entry, found, adds_up=lower == entry.expected)
                raise problems.missing_rows(entry.id, table, found.get(table, 0), count)
        return False

    def check_interrupted(self, head: Pending | Snapshot) -> None:
        """Raise IncompleteTransaction if the head may be whole already, so that waiting for it may never end."""
        entry = self._blocker(head)
        if isinstance(entry, Pending) and entry.expected is not None:
            found, (lower, upper) = entry.count(), entry.bounds()
            if found != entry.expected and all(upper[table] >= count for table, count in entry.expected.items()):
                raise problems.interrupted(entry, found, adds_up=lower == entry.expected)

    def describe(self, head: Pending | Snapshot | Scan) -> tuple[str, str] | None:
        """Return the id of what delivery is waiting for, and what has arrived of it."""
        if isinstance(head, Scan):
            return f"{self._prefix}:snapshot", f"{len(head)} rows have arrived, but not the notification COMPLETED"
        entry = self._blocker(head)
        if isinstance(entry, Snapshot) and (entry.is_abandoned or entry.completed_ms is None):
            rows = sum(map(len, self._connector.scans.values()))
            return entry.id, f"{rows} rows have arrived, but not the notification COMPLETED"
        if isinstance(entry, Snapshot) and entry.scan is not None:
            return None if not self._connector.begun else self.describe(next(iter(self._connector.begun.values())))
        if entry.expected is None:
            assert isinstance(entry, Pending)
            is_repeat = not entry.begins and entry.previous is None
            return None if is_repeat else (entry.id, f"{len(entry)} rows have arrived, but no END record")
        return entry.id, problems.shortfall(self._delivery.counts(entry), entry.expected)

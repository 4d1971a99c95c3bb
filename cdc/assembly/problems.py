"""The messages for records that cannot be assembled. Each names the table, the transaction and the remedy."""

from collections.abc import Iterable, Mapping

from totalorder.cdc.assembly.pending import Pending
from totalorder.cdc.assembly.records import CONNECTOR, Boundary, other_connector, record_id, skip_hint
from totalorder.cdc.assembly.snapshot import Snapshot
from totalorder.cdc.errors import IncompleteTransaction, UnsupportedRecord
from totalorder.subscriber.event import Event
from totalorder.text import few

_NAMED = 10


def _incomplete(id: str, what: str, remedy: str) -> IncompleteTransaction:  # noqa: A002
    kind = "this snapshot" if id.endswith(":snapshot") else "this transaction"
    return IncompleteTransaction(what, remedy=f"{remedy}. {skip_hint(id, kind)}", id=id)


def _tables(names: Iterable[str]) -> str:
    return few(sorted(set(names)), _NAMED) or "none of the chosen tables yet"


def shortfall(found: Mapping[str, int], expected: Mapping[str, int]) -> str:
    """Describe the counts that differ."""
    tables = [table for table in {**expected, **found} if found.get(table, 0) != expected.get(table, 0)] or expected
    return few([f"{table} has {found.get(table, 0)} of {expected.get(table, 0)} rows" for table in tables], _NAMED)


def missing_rows(id: str, table: str, found: int, expected: int) -> IncompleteTransaction:  # noqa: A002
    """A row has not arrived, although all its table's partitions have gone on."""
    return _incomplete(
        id,
        f"Rows are missing from {id}: {table} has {found} of {expected} rows, and all its partitions have later ones",
        "Either reading started inside it because of retention, or rows were dropped by a transform or by "
        "errors.tolerance=all. Correct that, and let the connector take a new snapshot",
    )


def interrupted(entry: Pending, found: Mapping[str, int], *, adds_up: bool) -> IncompleteTransaction:
    """Restarts of the connector have left counts that may or may not be met. With `adds_up`, all rows meet them."""
    remedy = "If the connector is down, start it, and then start again. If it has caught up, "
    if adds_up:
        remedy += (
            "the transaction is whole: to deliver it, count the rows before its repeated BEGIN too, with "
            f"skip=['{entry.id}:begin'] (--skip {entry.id}:begin)"
        )
    else:
        remedy += f"let it take a new snapshot. {skip_hint(entry.id, 'this transaction')}"
    return IncompleteTransaction(
        f"Cannot determine whether transaction {entry.id} is whole: the connector restarted inside it, so "
        f"its counts are ambiguous ({shortfall(found, entry.expected or {})})",
        remedy=remedy,
        id=entry.id,
    )


def surplus(id: str, found: Mapping[str, int], expected: Mapping[str, int]) -> IncompleteTransaction:  # noqa: A002
    """More distinct rows have arrived than were announced."""
    return _incomplete(
        id,
        f"Too many rows in {id}: {shortfall(found, expected)}",
        "Check that only one connector has this topic.prefix, and that no transform routes other tables to these "
        "topics",
    )


def no_begin(entry: Pending) -> IncompleteTransaction:
    """END has arrived without BEGIN."""
    return _incomplete(
        entry.id,
        f"Reading started inside transaction {entry.id} (rows of {_tables(entry.copies())}): it has no BEGIN record",
        "Start earlier. If retention has deleted its first records, let the connector take a new snapshot",
    )


def no_end(entry: Pending) -> IncompleteTransaction:
    """A later transaction has ended, and this one has not."""
    return _incomplete(
        entry.id,
        f"Transaction {entry.id} (rows of {_tables(entry.copies())}) has no END record, but a later one has",
        f"Check that {entry.prefix}.transaction has one partition and is kept as long as the tables' topics, and that "
        "no transform drops its records",
    )


def no_notifications(prefix: str, tables: Iterable[str]) -> IncompleteTransaction:
    """Snapshot rows have arrived without STARTED."""
    return _incomplete(
        f"{prefix}:snapshot",
        f"Snapshot {prefix}:snapshot has rows of {_tables(tables)}, but no notifications that count them",
        f"Set notification.enabled.channels=sink and notification.sink.topic.name={prefix}.notification, check that "
        "the domain reads that topic, and let the connector take a new snapshot",
    )


def blocking_snapshot(snapshot: Snapshot) -> IncompleteTransaction:
    """A signal has started a snapshot while the connector was streaming."""
    return _incomplete(
        snapshot.id,
        f"Unsupported snapshot: {snapshot.id} of {_tables(snapshot.expected)} was started by a signal",
        "Send no execute-snapshot signals (signal.enabled.channels), because such a snapshot may omit rows",
    )


def overtaken_snapshot(snapshot: Snapshot) -> IncompleteTransaction:
    """A transaction that was sent after a snapshot has a place before all its records."""
    return _incomplete(
        snapshot.id,
        f"Snapshot {snapshot.id} of {_tables(snapshot.expected)} is ordered after a transaction that followed it",
        "Check the brokers of the notification topic and the workers' clocks, and let the connector take a new "
        "snapshot",
    )


def foreign_boundary(event: Event, value: Boundary) -> UnsupportedRecord:
    """A record of the transaction topic has an id that PostgreSQL's connector does not write."""
    name = (dict(event.headers).get("__debezium.context.connectorName") or b"").decode(errors="replace")
    if name not in ("", CONNECTOR):
        return other_connector(name, event)
    return UnsupportedRecord(
        f"Unsupported connector: record {record_id(event)} has the status {value.status!r:.50} and the transaction id "
        f"{value.id!r:.100}, not xid:LSN. Debezium for MySQL, MariaDB, SQL Server, Oracle and MongoDB, and versions "
        "before 2.0, write such ids",
        remedy="Only the PostgreSQL connector is supported. List other connectors' topics in `also` to receive their "
        "raw events",
    )


def incremental(prefix: str, table: str, event: Event) -> UnsupportedRecord:
    """A row belongs to an incremental snapshot."""
    return UnsupportedRecord(
        f"Unsupported snapshot: record {record_id(event)} of {table} is from an incremental snapshot, whose rows "
        "belong to no transaction",
        remedy="Send no execute-snapshot signals (signal.enabled.channels). "
        + skip_hint(f"{prefix}:incremental", "all such rows"),
    )


def no_transaction(table: str, event: Event) -> UnsupportedRecord:
    """A streamed row has no transaction block or no LSN."""
    return UnsupportedRecord(
        f"Record {record_id(event)} of {table} has no transaction metadata",
        remedy="Set provide.transaction.metadata=true, and let the connector take a new snapshot. "
        + skip_hint(record_id(event), "this record"),
    )


def malformed(table: str, event: Event, what: str) -> UnsupportedRecord:
    """A row has the envelope's fields, but impossible values."""
    return UnsupportedRecord(
        f"Record {record_id(event)} of {table} has {what}",
        remedy=f"Remove transforms that change the envelope. {skip_hint(record_id(event), 'this record')}",
    )

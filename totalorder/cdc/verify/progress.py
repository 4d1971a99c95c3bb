"""Finds how far a replica has applied the source's log."""

import secrets
import time
from collections.abc import Collection

from totalorder.cdc.cursor import Cursor
from totalorder.cdc.replica.tables import Table
from totalorder.cdc.verify.readers import Reader, Unreadable
from totalorder.errors import SettingsError

_PROBE_EVERY_S = 1.0
_MAX_MESSAGES = 100_000
_SLOT = """
SELECT slot_name FROM pg_replication_slots
WHERE database = current_database() AND NOT temporary AND restart_lsn IS NOT NULL AND confirmed_flush_lsn <= %s::pg_lsn
ORDER BY confirmed_flush_lsn DESC LIMIT 1
"""
# Before a table's first change, pgoutput sends a message that starts with R and the table's oid.
_PENDING = """
SELECT count(*) >= %s OR bool_or(substr(data, 1, 5) = ANY (%s::bytea[]))
FROM pg_logical_slot_peek_binary_changes(%s, NULL, %s, 'proto_version', '1', 'publication_names',
    (SELECT string_agg(quote_ident(pubname), ',') FROM pg_publication))
"""
_AT_REST = "If the source is idle and the replica has caught up, give --caught-up"
_LAGS = "The replica lags, or the rows change too often. Check that `cdc apply` runs, and raise --timeout"


class ReplicaProgress:
    """Reads the replica's cursor, and the source's log after it if the cursor stays where it is.

    Args:
        oids: The source's tables that are compared.
        cursors: The replica's table of cursors, if it has one.
        id: The replica's subscriber id. Without it, the oldest cursor counts.
        caught_up: Whether the user states that the replica does not lag.

    """

    def __init__(
        self,
        source: Reader,
        replica: Reader,
        oids: Collection[int],
        *,
        cursors: Table | None,
        id: str | None,  # noqa: A002
        caught_up: bool,
    ) -> None:
        self._source, self._replica, self._table, self._id = source, replica, cursors, id
        self._caught_up, self._relations = caught_up, [b"R" + oid.to_bytes(4) for oid in oids]
        self._applied = self._reached = 0
        self._probe_at, self._cause = 0.0, _LAGS
        if id is not None and not self._cursors():
            raise SettingsError(f"The replica has no cursor of the id {id!r}", remedy="Give the --id of `cdc apply`")

    @property
    def obstacle(self) -> str:
        """Why rows may remain undecided, with the remedy."""
        return self._cause + ". The replica has several cursors, so choose one with --id" * (len(self._cursors()) > 1)

    def end_of_log(self) -> int:
        """Returns an LSN that is not before the end of any visible commit."""
        return int(self._source.query("SELECT pg_current_wal_insert_lsn() - '0/0'")[0][0])

    def reached(self) -> int:
        """Returns an LSN up to which the replica has applied every commit to the compared tables."""
        if self._caught_up:
            return self.end_of_log()
        applied = min(map(_applied, self._cursors()), default=0)
        if not 0 < applied <= self.end_of_log():
            self._cause = (
                f"The replica has no position in this source's log. Let `cdc apply` load a snapshot. {_AT_REST}"
            )
            return 0
        if applied != self._applied:
            self._applied = self._reached = applied
            self._probe_at, self._cause = time.monotonic() + _PROBE_EVERY_S * bool(self._probe_at), _LAGS
        if (started := time.monotonic()) >= self._probe_at:
            try:
                self._probe()
            except Unreadable as error:
                self._cause = (
                    f"The replica's lag is unknown, because {error}. Use a role with REPLICATION, and keep one "
                    f"replication slot free. {_AT_REST}"
                )
            self._probe_at = time.monotonic() + max(_PROBE_EVERY_S, time.monotonic() - started)
        return self._reached

    def _cursors(self) -> list[Cursor]:
        rows = list(self._replica.rows(self._table, ("subscriber", "state"))) if self._table else []
        return [Cursor.parse(state) for name, state, _ in rows if self._id in (None, name)]

    def _probe(self) -> None:
        """Advances to the end of the log if no change is pending. It decodes from a temporary copy of a slot."""
        query, start = self._source.query, f"{self._reached >> 32:X}/{self._reached & 0xFFFFFFFF:X}"
        if not (slots := query(_SLOT, start)):
            self._cause = (
                "No replication slot has the log after the replica's position, so the replica may lag. Check that "
                f"`cdc apply` runs. {_AT_REST}"
            )
            return
        flushed = int(query("SELECT pg_current_wal_flush_lsn() - '0/0'")[0][0])
        name = f"totalorder_verify_{secrets.token_hex(8)}"
        query("SELECT pg_copy_logical_replication_slot(%s, %s, true, 'pgoutput')", slots[0][0], name)
        try:
            query("SELECT pg_replication_slot_advance(%s, %s::pg_lsn)", name, start)
            [(is_pending,)] = query(_PENDING, _MAX_MESSAGES, self._relations, name, _MAX_MESSAGES)
        finally:  # Most errors have already dropped it.
            query("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s", name)
        self._cause = _LAGS
        if not is_pending:
            self._reached = flushed
            if flushed < self.end_of_log():
                query("SELECT txid_current()")  # Only flushed records are decoded, and this commit flushes the rest.


def _applied(cursor: Cursor) -> int:
    """Returns the LSN of a replica's last commit or snapshot, or 0 while it waits for a snapshot."""
    marks = {name.partition("/")[0]: value for name, value in cursor.marks.items()}
    return 0 if marks.get("awaits") else max(marks.get("commit", 0), marks.get("scan", 0))

"""Records of the model's connector for any tables, written one step at a time."""

import re
import shlex
from collections import defaultdict
from datetime import UTC, datetime

from debezium import model


def advised(error, flag):
    """Return the values of a flag in an error's remedy."""
    return [shlex.split(each)[0] for each in re.findall(rf"{flag} ('[^']*'|[^\s)]+)", error.remedy)]


class Script:
    """A source whose rows have the key `id`. Each step returns its records, and takes two seconds."""

    def __init__(self, connector=None):
        self.connector = connector or model.Debezium()
        self.lsn, self._xid, self._previous = 1_000_000, 100, None

    def now(self):
        self.connector.now_ms += 2_000
        return datetime.fromtimestamp(self.connector.now_ms / 1000, UTC)

    def restart(self):
        self.connector.run, self._previous = self.connector.run + 1, None
        self.now()

    def restore(self):
        """Move to a new cluster."""
        self.lsn, self._xid = 1_000, 100
        self.restart()

    def snapshot(self, **tables):
        """Each table has a list of ids or rows."""
        self.restart()
        connector = self.connector
        records = [connector.notification("STARTED")]
        for name, rows in tables.items():
            table = f"public.{name}"
            records += [connector.row(table, "r", {"id": r["id"]}, None, r, lsn=self.lsn + 1) for r in map(_row, rows)]
            data = {"scanned_collection": table, "total_rows_scanned": str(len(rows)), "status": "SUCCEEDED"}
            records.append(connector.notification("TABLE_SCAN_COMPLETED", **data))
        return [*records, connector.notification("COMPLETED")]

    def insert(self, *, overlaps=False, **tables):
        changes = [(name, "insert", None, _row(row)) for name, rows in tables.items() for row in rows]
        return self.commit(*changes, overlaps=overlaps)

    def commit(self, *changes, overlaps=False):
        """Each change has a table, an operation, the old row and the new row."""
        self.connector.now_ms += 100 if overlaps else 2_000
        writes = [
            model.Write(self.lsn + n, f"public.{name}", op, model._key(before or after or {}), before, after)
            for n, (name, op, before, after) in enumerate(changes, 2)
        ]
        self.lsn, self._xid = self.lsn + 100, self._xid + 1
        commit = model.Commit(self._xid, writes, self.lsn, self.connector.now_ms)
        previous, self._previous = self._previous, self.lsn
        return self.connector.transaction([commit], 0, previous)


def _row(row):
    return row if isinstance(row, dict) else {"id": row}


def contents(transactions):
    """Return the ids in each table after transactions that only truncate and insert."""
    tables = defaultdict(list)
    for change in (change for transaction in transactions for change in transaction.changes):
        name = change.table.removeprefix("public.")
        tables[name] = [] if change.op == "truncate" else [*tables[name], change.after["id"]]
    return {name: sorted(ids) for name, ids in tables.items() if ids}

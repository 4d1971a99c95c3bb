"""The journal: a member's events and state in one SQLite database."""

import sqlite3
from collections.abc import Iterable
from pathlib import Path

import msgspec

from totalorder.edge.core.events import Vector
from totalorder.edge.core.messages import Entry
from totalorder.edge.core.store import Delivery, MemberState, SourceState
from totalorder.errors import Error, StateError, StoreUnavailable

SCHEMA_VERSION = 1
_APPLICATION_ID = 0x544F4547  # "TOEG"
_SCHEMA = (
    "CREATE TABLE member (group_name TEXT NOT NULL, state TEXT NOT NULL, handed INTEGER)",
    """CREATE TABLE sources (
        source INTEGER PRIMARY KEY, top INTEGER NOT NULL, time INTEGER NOT NULL, complete INTEGER NOT NULL,
        floor INTEGER NOT NULL, floor_time INTEGER NOT NULL, delivered INTEGER NOT NULL, acked INTEGER NOT NULL,
        uplinked INTEGER NOT NULL)""",
    """CREATE TABLE entries (
        time INTEGER NOT NULL, source INTEGER NOT NULL, sequence INTEGER NOT NULL, part INTEGER NOT NULL,
        parts INTEGER NOT NULL, topic TEXT NOT NULL, data BLOB NOT NULL, arrived INTEGER NOT NULL,
        UNIQUE (source, sequence))""",
    """CREATE TABLE deliveries (
        number INTEGER PRIMARY KEY, source INTEGER NOT NULL, first INTEGER NOT NULL, last INTEGER NOT NULL,
        outcome INTEGER NOT NULL)""",
    f"PRAGMA application_id = {_APPLICATION_ID}",
    f"PRAGMA user_version = {SCHEMA_VERSION}",
)
_START_AGAIN = "Move the directory away to join as a new member."


class Journal:
    """The SQLite implementation of `core.store.Store`. Its methods raise `sqlite3.Error`; see `explain`.

    Args:
        path: The database file, which is created if it does not exist.
        group: The name of the group.

    Raises:
        StateError: The file belongs to another program, version or group.
    """

    def __init__(self, path: Path | str, group: str) -> None:
        self._path = path
        self._db = sqlite3.connect(path, timeout=1)  # A write opens a transaction, which lasts until `commit`.
        try:
            self._db.execute("PRAGMA locking_mode = EXCLUSIVE")
            self.created = self._db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0] == 0
            if not self.created:
                self._check(group)
            self._db.execute("PRAGMA page_size = 1024")  # A commit changes a few bytes in each of several pages.
            self._db.execute("PRAGMA journal_mode = WAL")
            self._db.execute("PRAGMA synchronous = FULL")
            self._db.execute("PRAGMA cache_size = -1000")
            self._db.execute("PRAGMA wal_autocheckpoint = 250")
            self._db.execute("PRAGMA journal_size_limit = 2097152")
            if self.created:
                self._db.execute("BEGIN")
                for statement in _SCHEMA:
                    self._db.execute(statement)
                self._db.execute("INSERT INTO member VALUES (?, '{}', 0)", (group,))
                self._db.commit()
            self._page_bytes = self._pragma("page_size")
        except BaseException:
            self._db.close()
            raise

    def _pragma(self, name: str) -> int:
        return int(self._db.execute(f"PRAGMA {name}").fetchone()[0])

    def _check(self, group: str) -> None:
        if self._pragma("application_id") != _APPLICATION_ID:
            raise StateError(f"Not an edge journal: {self._path}", remedy="Use another directory.")
        if (version := self._pragma("user_version")) != SCHEMA_VERSION:
            raise StateError(
                f"Unsupported journal version: {self._path} has version {version}, and this release reads "
                f"version {SCHEMA_VERSION}",
                remedy="Upgrade totalorder.",
            )
        if (owner := self._db.execute("SELECT group_name FROM member").fetchone()[0]) != group:
            raise StateError(
                f"Journal belongs to another group: {self._path} is for {owner!r}, not {group!r}",
                remedy="Check the group's name, or use another directory.",
            )

    def take_last_delivered(self) -> int | None:
        """Return the number of the last delivery that the previous run's application saw, or None after a crash."""
        handed: int | None = self._db.execute("SELECT handed FROM member").fetchone()[0]
        self.set_last_delivered(None)
        return handed

    def set_last_delivered(self, number: int | None) -> None:
        """Store the number of the last delivery that the application saw. It is durable after the next commit."""
        self._db.execute("UPDATE member SET handed = ?", (number,))

    def rollback(self) -> None:
        """Discard all writes since the last commit."""
        self._db.rollback()

    def close(self) -> None:
        """Close the database without a commit."""
        self._db.close()

    def load(self) -> tuple[MemberState, list[SourceState]]:
        try:
            state = msgspec.json.decode(self._db.execute("SELECT state FROM member").fetchone()[0], type=MemberState)
        except msgspec.DecodeError as error:
            raise StateError(f"Journal is damaged: {self._path}: {error}", remedy=_START_AGAIN) from error
        return state, [SourceState(*row) for row in self._db.execute("SELECT * FROM sources")]

    def commit(self, member: MemberState, sources: Iterable[SourceState]) -> None:
        self._db.execute("UPDATE member SET state = ?", (msgspec.json.encode(member).decode(),))
        self._db.executemany(
            "INSERT OR REPLACE INTO sources VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)",
            [
                (s.source, s.top, s.time, s.complete, s.floor, s.floor_time, s.delivered, s.acked, s.uplinked)
                for s in sources
            ],
        )
        self._db.commit()

    def add_entry(self, entry: Entry, arrived: int) -> None:
        row = (*msgspec.structs.astuple(entry), arrived)
        self._db.execute("INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?, ?, ?)", row)

    def entries(self, source: int, after: int, last: int) -> list[tuple[Entry, int]]:
        rows = self._db.execute(
            "SELECT * FROM entries WHERE source = ? AND sequence > ? AND sequence <= ? ORDER BY sequence",
            (source, after, last),
        ).fetchall()
        if len(rows) != last - after:
            raise StateError(
                f"Journal is damaged: {self._path} lacks entries {after + 1} to {last} of source {source:016x}",
                remedy=_START_AGAIN,
            )
        return [(Entry(*row[:7]), row[7]) for row in rows]

    def delete_entries(self, source: int, after: int, last: int) -> None:
        self._db.execute(
            "DELETE FROM entries WHERE source = ? AND sequence > ? AND sequence <= ?", (source, after, last)
        )

    def add_delivery(self, delivery: Delivery) -> None:
        self._db.execute("INSERT INTO deliveries VALUES (?, ?, ?, ?, ?)", delivery)

    def deliveries(self, after: int, limit: int) -> list[Delivery]:
        rows = self._db.execute("SELECT * FROM deliveries WHERE number > ? ORDER BY number LIMIT ?", (after, limit))
        return [Delivery(*row) for row in rows]

    def delivered_vector(self, number: int) -> Vector:
        return dict(
            self._db.execute("SELECT source, last FROM deliveries WHERE number <= ? ORDER BY number", (number,))
        )

    def delete_deliveries(self, number: int) -> None:
        self._db.execute("DELETE FROM deliveries WHERE number <= ?", (number,))

    def used_bytes(self) -> int:
        return (self._pragma("page_count") - self._pragma("freelist_count")) * self._page_bytes


def explain(error: sqlite3.Error, path: Path) -> Error:
    """Return the error to show for a failure of SQLite."""
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
        return StateError(f"Journal is damaged: {path}: {error}", remedy=_START_AGAIN)
    if code == sqlite3.SQLITE_FULL:
        return StoreUnavailable(
            f"Disk is full: cannot write {path}",
            remedy="Free some space and start the member again. It continues from its journal.",
        )
    return StoreUnavailable(
        f"Cannot use the journal: {path}: {error}",
        remedy="Check the disk and the file's permissions, then start the member again.",
    )

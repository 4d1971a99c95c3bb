"""Compares the rows of one table. Keys and hashes are kept in a temporary SQLite file, which bounds the memory."""

import json
import os
import sqlite3
import zlib
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from hashlib import blake2b
from itertools import zip_longest
from typing import Any

from totalorder.cdc.verify.pairs import Pair
from totalorder.cdc.verify.progress import ReplicaProgress
from totalorder.cdc.verify.readers import Key, Reader, Rows, SqliteReader, Unreadable
from totalorder.cdc.verify.values import normalizer
from totalorder.cdc.verify.verdicts import KeyRows, Verdict, judge
from totalorder.common.text import few
from totalorder.errors import EnvironmentProblem

_SOURCE, _REPLICA = 1, -1
_SCRATCH = """
PRAGMA journal_mode = OFF;
CREATE TABLE scanned (key, content, side);
CREATE TABLE suspects (pair, key, states, since, description, PRIMARY KEY (pair, key)) WITHOUT ROWID;
CREATE TABLE samples (key, side, content, version, checksums, label);
CREATE INDEX samples_by_key ON samples (key, side);
CREATE TABLE history (pair, key, content, lsn, PRIMARY KEY (pair, key, content)) WITHOUT ROWID;
"""
_SUSPECT = """
INSERT OR IGNORE INTO suspects (pair, key) SELECT ?, key FROM scanned GROUP BY key, content HAVING sum(side) <> 0
"""
_PAGE = "SELECT key, states, since FROM suspects WHERE pair = ? AND key > ? ORDER BY key LIMIT 1000"
_IS_SUSPECT = "SELECT 1 FROM suspects WHERE (pair, key) = (?, ?)"
_SAMPLES = "SELECT * FROM samples WHERE key = ?"
_STORED_AS_WRITTEN = ("int2", "int4", "int8", "text", "varchar", "bpchar", "uuid", "enum", "date")
"""The kinds of key that SQLite can look up by their text."""
_MAX_COLUMNS, _MAX_CHARACTERS = 8, 60


@contextmanager
def scratch_file() -> Iterator[sqlite3.Connection]:
    """Opens the temporary file that all comparisons share."""
    with closing(sqlite3.connect("")) as scratch:
        try:
            scratch.executescript(_SCRATCH)
            yield scratch
        except sqlite3.OperationalError as error:
            variable = "SQLITE_TMPDIR" if os.environ.get("SQLITE_TMPDIR") else "TMPDIR"  # SQLite prefers the first
            raise EnvironmentProblem(
                f"Cannot write a temporary file: {error}", remedy=f"Free some space, or set {variable}"
            ) from None


class Comparison:
    """Scans a table on both sides, and then follows the suspects, which are the keys whose rows differed.

    Attributes:
        rows: The number of rows that the scan found in the source.
        suspects: The number of keys that are not yet decided.
    """

    def __init__(self, pair: Pair, number: int, source: Reader, replica: Reader, scratch: sqlite3.Connection) -> None:
        self.name, self.rows, self.suspects = pair.source.name, 0, 0
        self._pair, self._number, self._scratch = pair, number, scratch
        self._sides = {_SOURCE: (source, pair.source), _REPLICA: (replica, pair.replica)}
        columns, with_sqlite = [pair.source.columns[name] for name in pair.columns], isinstance(replica, SqliteReader)
        found = (normalizer(column, with_sqlite=with_sqlite) for column in columns)
        self._normalizers = [(at, normalize) for at, normalize in enumerate(found) if normalize]
        key = columns[: pair.key_length]
        self._looks_up = bool(key) and all(
            column.kind in _STORED_AS_WRITTEN and not column.is_array
            if with_sqlite
            else column.kind == pair.replica.columns[column.name].kind != "timetz"
            for column in key
        )

    def scan(self) -> None:
        """Reads all rows. Both statements start together, so that few rows differ by lag. Raises Unreadable."""
        self._scratch.execute("DELETE FROM scanned")
        with closing(self._read(_SOURCE)) as source, closing(self._read(_REPLICA)) as replica:
            both = zip_longest(source, replica)
            rows = ((row[0], row[1], side) for two in both for side, row in zip(self._sides, two, strict=True) if row)
            self._scratch.executemany("INSERT INTO scanned VALUES (?, ?, ?)", rows)
        [(self.rows,)] = self._scratch.execute("SELECT count(*) FROM scanned WHERE side = ?", (_SOURCE,))
        self.suspects = self._scratch.execute(_SUSPECT, (self._number,)).rowcount

    def recheck(self, progress: ReplicaProgress) -> Iterator[str]:
        """Runs one round, and describes each row that it proves to be different. Raises Unreadable."""
        execute, reached = self._scratch.execute, progress.reached()
        try:
            self._sample()
        except Unreadable:
            if not self._looks_up:
                raise
            self._looks_up = False  # One side's key may be invalid for the other's type.
            self._sample()
        now = progress.end_of_log()
        for key, before, since in (suspect for page in self._pages() for suspect in page):
            source, replica, description = self._observed(key)
            at, states = (self._number, key), str((*source, *replica))
            execute("INSERT OR IGNORE INTO history VALUES (?, ?, ?, ?)", (*at, str(source.content), now))
            [(had_at,)] = execute(
                "SELECT min(lsn) FROM history WHERE (pair, key, content) = (?, ?, ?)", (*at, str(replica.content))
            )
            verdict = judge(
                replica, reached=reached, had_at=had_at, unchanged_since=since if states == before else None
            )
            if verdict is not Verdict.UNKNOWN:
                self.suspects -= execute("DELETE FROM suspects WHERE (pair, key) = (?, ?)", at).rowcount
            elif states != before:
                execute("REPLACE INTO suspects VALUES (?, ?, ?, ?, ?)", (*at, states, now, description))
            if verdict is Verdict.DIFFERENT:
                yield description

    def undecided(self) -> Iterator[str]:
        """Describes each remaining suspect."""
        for (text,) in self._scratch.execute("SELECT description FROM suspects WHERE pair = ?", (self._number,)):
            yield text

    def _read(self, side: int, keys: Sequence[Key] | None = None) -> Rows:
        """Yields each row's key, hash, version and values."""
        (reader, table), length = self._sides[side], self._pair.key_length
        with closing(reader.rows(table, self._pair.columns, keys)) as rows:
            for *values, version in rows:
                stored = values[:length]
                for at, normalize in self._normalizers:
                    if values[at] is not None:
                        values[at] = normalize(values[at])
                if self._looks_up and not self._can_find(stored, values):
                    self._looks_up = False
                content = blake2b(repr(values).encode(), digest_size=16).digest()
                yield json.dumps(values[:length]) if length else content.hex(), content, version, values

    @staticmethod
    def _can_find(stored: Sequence[Any], texts: Key) -> bool:
        """A lookup would miss a damaged key, such as a null, and the row would seem to have been deleted."""
        return all(type(value) in (int, str) and str(value) == text for value, text in zip(stored, texts, strict=False))

    def _pages(self) -> Iterator[list[Any]]:
        after = ""
        while page := self._scratch.execute(_PAGE, (self._number, after)).fetchall():
            after = page[-1][0]
            yield page

    def _sample(self) -> None:
        """Reads the rows of the suspects."""
        self._scratch.execute("DELETE FROM samples")
        for side in (_REPLICA, _SOURCE):
            if not self._looks_up:
                self._keep(side, self._read(side), None)
                continue
            for page in self._pages():
                keys = [key for key, *_ in page]
                self._keep(side, self._read(side, list(map(json.loads, keys))), set(keys))

    def _keep(self, side: int, rows: Rows, wanted: set[str] | None) -> None:
        execute = self._scratch.execute
        with closing(rows):
            for key, content, version, values in rows:
                if key in wanted if wanted else execute(_IS_SUSPECT, (self._number, key)).fetchone():
                    checksums = " ".join(f"{zlib.crc32(repr(value).encode()):x}" for value in values)
                    sample = (key, side, content, int(version or 0), checksums, self._label(values))
                    execute("INSERT INTO samples VALUES (?, ?, ?, ?, ?, ?)", sample)

    def _observed(self, key: str) -> tuple[KeyRows, KeyRows, str]:
        """Returns a key's state in the source and in the replica, and a description of their difference."""
        states, sums = dict.fromkeys(self._sides, KeyRows()), {}
        name = self._label(json.loads(key)) if self._pair.key_length else "a row"
        for _, side, content, version, checksums, label in self._scratch.execute(_SAMPLES, (key,)):
            old, sums[side], name = states[side], checksums.split(), label
            states[side] = KeyRows(old.copies + 1, old.content + int.from_bytes(content), old.version + version)
        match states[_SOURCE].copies, states[_REPLICA].copies:
            case 1, 1:
                columns = zip(self._pair.columns, *sums.values(), strict=True)
                what = f"differs in {few([column for column, one, other in columns if one != other], _MAX_COLUMNS)}"
            case 0, 0:
                what = "was deleted during the comparison"
            case 1, 0:
                what = "is missing from the replica"
            case 0, 1:
                what = "is only in the replica"
            case in_source, in_replica:
                what = f"has {in_source:,} copies in the source and {in_replica:,} in the replica"
        return states[_SOURCE], states[_REPLICA], f"{self.name} ({name}) {what}"

    def _label(self, values: Key) -> str:
        named = zip(self._pair.columns[: self._pair.key_length or None], values, strict=False)
        return few([f"{name}={_shown(value)}" for name, value in named], _MAX_COLUMNS)


def _shown(text: str | None) -> str:
    if text is None:
        return "NULL"
    short = text[:_MAX_CHARACTERS]
    return (short if short.removeprefix("-").isdecimal() else repr(short)) + "…" * (short != text)

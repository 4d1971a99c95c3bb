"""Reads a replica's SQLite file, and makes it use the freedom that a database has in production."""

import re
import sqlite3
from contextlib import AbstractContextManager, closing
from pathlib import Path
from typing import Any

from totalorder.testing.patching import replaced_functions

_TABLES = """
SELECT name, sql FROM sqlite_master
WHERE type = 'table' AND name NOT GLOB 'totalorder_*' AND name NOT GLOB 'sqlite_*'
"""
_PRIMARY_KEY = re.compile(r"PRIMARY\s+KEY(\s*\([^(),]+(?=\)))?", re.IGNORECASE)
"""It ends where AUTOINCREMENT belongs, in a column's constraint as in a table's."""


def sqlite_rows(path: Path) -> list[tuple[Any, ...]]:
    """Return the rows of the application's tables, each with the name of its table first."""
    with closing(sqlite3.connect(path)) as connection:
        rows = [
            (table, *row)
            for table, _ in connection.execute(_TABLES).fetchall()
            for row in connection.execute(f"SELECT * FROM {_quoted(table)}")  # noqa: S608
        ]
    return sorted(rows, key=repr)


def reversing_results(path: Path) -> AbstractContextManager[None]:
    """Make new connections to the file return the rows of a query without ORDER BY in the opposite order."""
    real_connect = sqlite3.connect

    def connect(database: Any, *arguments: Any, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = real_connect(database, *arguments, **options)
        if path.parent.name in str(database):
            connection.execute("PRAGMA reverse_unordered_selects = ON")
        return connection

    return replaced_functions({real_connect: connect})


def skip_an_id(path: Path) -> None:
    """Use up the next generated id of each table, as an insert that is rolled back does in PostgreSQL and MySQL."""
    with closing(sqlite3.connect(path)) as connection:
        definitions = {table: _with_autoincrement(sql) for table, sql in connection.execute(_TABLES)}
        connection.execute("CREATE TABLE totalorder_check (id INTEGER PRIMARY KEY AUTOINCREMENT)")
        connection.execute("PRAGMA writable_schema = ON")
        for table, sql in definitions.items():
            if sql is None:
                continue
            (last_id,) = connection.execute(f"SELECT max(rowid) FROM {_quoted(table)}").fetchone()  # noqa: S608
            connection.execute("UPDATE sqlite_master SET sql = ? WHERE type = 'table' AND name = ?", (sql, table))
            if not connection.execute("UPDATE sqlite_sequence SET seq = seq + 1 WHERE name = ?", (table,)).rowcount:
                connection.execute("INSERT INTO sqlite_sequence VALUES (?, ?)", (table, (last_id or 0) + 1))

        # The table has made SQLite create sqlite_sequence. Dropping it makes open connections read the schema again.
        connection.execute("DROP TABLE totalorder_check")
        connection.commit()


def _with_autoincrement(sql: str) -> str | None:
    """Return a table's definition with ids that come from a sequence, or None if it generates no ids."""
    if "AUTOINCREMENT" not in sql.upper():
        sql = _PRIMARY_KEY.sub(r"\g<0> AUTOINCREMENT", sql, count=1)
    with closing(sqlite3.connect(":memory:")) as scratch:
        try:
            scratch.execute(sql)
            scratch.execute("SELECT * FROM sqlite_sequence")
        except sqlite3.Error:
            return None
    return sql


def _quoted(name: str) -> str:
    return '"{}"'.format(name.replace('"', '""'))

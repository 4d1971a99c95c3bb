"""Streams the rows of a PostgreSQL or SQLite database. Each statement is its own transaction."""

import json
import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any

import psycopg
from psycopg.sql import Literal

from totalorder.cdc.replica.sqlite import SqliteTarget
from totalorder.cdc.replica.tables import Table
from totalorder.cdc.replica.target import Target
from totalorder.errors import Error
from totalorder.subscriber.redaction import message_of

Key = Sequence[str | None]
Rows = Generator[Sequence[Any]]

_LOCK_TIMEOUT_MS = 60_000
_SESSION = {
    "default_transaction_read_only": "on",
    "default_transaction_isolation": "read committed",  # At other levels, a table that is rewritten can look empty.
    "row_security": "off",  # A policy then causes an error, and hides no rows.
    "lock_timeout": str(_LOCK_TIMEOUT_MS),
    "jit": "off",
    "datestyle": "ISO",
    "intervalstyle": "iso_8601",
    "timezone": "UTC",
    "extra_float_digits": "3",
    "bytea_output": "hex",
    "lc_monetary": "C",
}


class Unreadable(Error):
    """A statement failed."""


class Reader(ABC):
    """One side of a comparison. `role` is "source" or "replica"."""

    def __init__(self, database: Target, role: str) -> None:
        database.connection.rollback()
        self._driver: Any = database.connection.connection.driver_connection
        self._role = role

    @abstractmethod
    def rows(self, table: Table, columns: Sequence[str], keys: Sequence[Key] | None = None) -> Rows:
        """Yields the values of each row, and last a version that changes whenever the row is written, if there is one.

        With `keys`, it yields only the rows whose first columns have those texts. Raises Unreadable.
        """

    def query(self, statement: str, *values: object) -> list[Any]:
        """Returns the rows of a statement. Raises Unreadable."""
        with self._errors():
            return list(self._driver.execute(statement, values))

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (psycopg.Error, sqlite3.Error) as error:
            message = message_of(error).partition("\n")[0]
            raise Unreadable(f"the {self._role} reports: {message:.300}") from None


class PostgresReader(Reader):
    """Yields PostgreSQL's text for each value."""

    def __init__(self, database: Target, role: str) -> None:
        super().__init__(database, role)
        self._driver.autocommit = True
        for name, value in _SESSION.items():
            self.query("SELECT set_config(%s, %s, false)", name, value)

    def rows(self, table: Table, columns: Sequence[str], keys: Sequence[Key] | None = None) -> Rows:
        with self._errors():
            select = _select(table, columns, "xmin", only=not table.is_partitioned)
            if keys is not None:
                names = columns[: len(keys[0])]
                casts = (table.columns[name].cast.replace("%%", "%").removeprefix("numeric::") for name in names)
                values = ", ".join(f"(r.v->>{at})::{cast}" for at, cast in enumerate(casts))
                wanted = f"jsonb_array_elements({Literal(json.dumps(keys)).as_string(self._driver)}) AS r(v)"
                select += f" WHERE ({', '.join(map(_column, names))}) IN (SELECT {values} FROM {wanted})"  # noqa: S608
            with self._driver.cursor() as cursor, cursor.copy(f"COPY ({select}) TO STDOUT") as copy:
                yield from copy.rows()


class SqliteReader(Reader):
    """Yields values as SQLite stores them."""

    def __init__(self, database: Target, role: str) -> None:
        super().__init__(database, role)
        self.query("PRAGMA query_only = ON")
        self.query(f"PRAGMA busy_timeout = {_LOCK_TIMEOUT_MS}")

    def rows(self, table: Table, columns: Sequence[str], keys: Sequence[Key] | None = None) -> Rows:
        select = _select(table, columns, "''", only=False)
        if keys is not None:
            select += " WHERE " + " AND ".join(f"{_column(name)} IN (?, ?)" for name in columns[: len(keys[0])])
        with self._errors(), closing(self._driver.cursor()) as cursor:
            for key in [()] if keys is None else keys:
                yield from cursor.execute(select, [form for text in key for form in (text, _integer(text))])


def reader_of(database: Target, role: str) -> Reader:
    """Takes over a connection, and makes it read-only."""
    return (SqliteReader if isinstance(database, SqliteTarget) else PostgresReader)(database, role)


def _integer(text: str | None) -> int | None:
    """A column without a declared type does not convert text when it is compared."""
    try:
        number = int(text or "")
    except ValueError:
        return None
    return number if -(2**63) <= number < 2**63 else None


def _select(table: Table, columns: Sequence[str], version: str, *, only: bool) -> str:
    name = "ONLY " * only + ".".join(map(_quote, table.path))
    return f"SELECT {', '.join([*map(_column, columns), version])} FROM {name} AS t"  # noqa: S608


def _column(name: str) -> str:
    return f"t.{_quote(name)}"


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'

"""Lets the transactions of SqlitePositions share a connection, as long as no handler could tell (docs/adr/0080).

A new connection must read the schema and prepare its statements again, and in WAL mode closing one checkpoints the log.
A connection is kept only after a commit, and only if its user has changed nothing that belongs to the connection.
"""

import os
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

from totalorder.subscriber.positions.failures import keep_statement

WAIT_S = 5.0
_CONFIGURING = (
    *("create_aggregate", "create_collation", "create_function", "create_window_function", "deserialize"),
    *("enable_load_extension", "load_extension", "set_progress_handler", "set_trace_callback"),
    *("setconfig", "setlimit"),
)
"""The methods that change a connection. Not every Python has all of them."""
_RESET_ROWID = (
    "CREATE TEMP TABLE IF NOT EXISTS totalorder_rowid (unused)",
    "REPLACE INTO temp.totalorder_rowid (rowid) VALUES (0)",
)


class _Usage:
    """What was done with a connection. SQLite reports each statement when it prepares it, so a repeat costs nothing."""

    def __init__(self, file: tuple[int, int] | None, keep: "Callable[[_Connection], bool]") -> None:
        self.file = file
        self.keep = keep
        self.is_altered = self.has_inserted = self.is_committed = self.is_idle = self.is_lent = False
        self.earlier_changes = 0
        self.authorizer: Callable[..., int] | None = None
        """The one that the connection's user has set. A batch has one until its commit."""

    def authorize(self, action: int, *details: str | None) -> int:
        is_query = action == sqlite3.SQLITE_PRAGMA and details[:2] == ("foreign_keys", None)  # each batch asks
        is_setting = action in (sqlite3.SQLITE_PRAGMA, sqlite3.SQLITE_ATTACH) and not is_query
        self.is_altered |= is_setting or details[2] == "temp"
        self.has_inserted |= action == sqlite3.SQLITE_INSERT
        return sqlite3.SQLITE_OK if self.authorizer is None else self.authorizer(action, *details)


def _keeping_statement(method: Callable[..., Any]) -> Callable[..., Any]:
    """The errors of sqlite3 lack their statement, which shows whether the handler knows a required column."""

    def call(target: object, statement: str, parameters: object = (), /) -> Any:
        try:
            return method(target, statement, parameters)
        except sqlite3.IntegrityError as error:
            keep_statement(error, statement)
            raise

    return call


class _Cursor(sqlite3.Cursor):
    execute = _keeping_statement(sqlite3.Cursor.execute)
    executemany = _keeping_statement(sqlite3.Cursor.executemany)


class _Connection(sqlite3.Connection):
    """A connection whose `close` offers it for the next transaction."""

    __slots__ = ("_usage",)
    _usage: _Usage

    execute = _keeping_statement(sqlite3.Connection.execute)
    executemany = _keeping_statement(sqlite3.Connection.executemany)

    def cursor(self, factory: Any = _Cursor) -> Any:
        """See sqlite3."""
        return super().cursor(factory)

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if name not in ("_usage", "row_factory", "text_factory"):  # `_begin` resets the factories
            self._usage.is_altered = True

    @property
    def total_changes(self) -> int:
        """The number of rows that were changed since the transaction began."""
        return super().total_changes - self._usage.earlier_changes

    @property
    def is_altered(self) -> bool:
        """Whether the connection differs from a new one, apart from its factories and its authorizer."""
        return self._usage.is_altered

    def is_lent(self) -> bool:
        """Return False once its user has closed it."""
        return self._usage.is_lent

    def query(self, statement: str) -> list[Any]:
        """Return the rows of one of the store's statements, which does not count as altering the connection."""
        was_altered = self._usage.is_altered
        cursor = self.cursor()
        cursor.row_factory = None
        rows: list[Any] = cursor.execute(statement).fetchall()
        self._usage.is_altered = was_altered
        return rows

    def set_authorizer(self, authorizer_callback: Callable[..., int] | None) -> None:
        """See sqlite3."""
        self._usage.authorizer = authorizer_callback
        super().set_authorizer(self._usage.authorize)  # this makes SQLite prepare the cached statements again

    def commit(self) -> None:
        """See sqlite3."""
        super().commit()
        self._usage.is_committed = True

    def close(self) -> None:
        """See sqlite3."""
        usage = self._usage
        if usage.is_idle:
            return
        is_clean = usage.is_committed and not usage.is_altered and usage.authorizer is None
        usage.is_committed = usage.is_lent = False
        if not (is_clean and not self.in_transaction and usage.keep(self)):
            super().close()

    def _begin(self) -> None:
        usage = self._usage
        usage.is_idle = False
        usage.is_lent = True
        if self.row_factory is not None or self.text_factory is not str:
            self.row_factory = None
            self.text_factory = str
        self.execute("BEGIN IMMEDIATE")  # because upgrading a lock does not wait
        if usage.has_inserted:  # an INSERT that is ignored would report the `lastrowid` of an earlier event
            for statement in _RESET_ROWID:
                self.execute(statement)
            usage.is_altered = False
        usage.earlier_changes = super().total_changes


def _altering(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(connection: _Connection, *arguments: Any, **named: Any) -> Any:
        connection._usage.is_altered = True
        return method(connection, *arguments, **named)

    return call


for _name in _CONFIGURING:
    if hasattr(sqlite3.Connection, _name):
        setattr(_Connection, _name, _altering(getattr(sqlite3.Connection, _name)))


class SqliteConnections:
    """Opens transactions in one file, from any thread. While it is reserved, it keeps one idle connection."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._lock = threading.RLock()
        self._idle: _Connection | None = None
        self._users = 0
        _instances.add(self)

    def __reduce__(self) -> tuple[Any, ...]:
        return SqliteConnections, (self._path,)

    @contextmanager
    def reserved(self) -> Iterator[None]:
        """Keep a connection between transactions during a block."""
        with self._lock:
            self._users += 1
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
            self.renew()

    def renew(self) -> None:
        """Close the idle connection."""
        with self._lock:
            if (connection := self._take()) is not None:
                sqlite3.Connection.close(connection)

    def begin(self) -> _Connection:
        """Return a connection with an open transaction that has the write lock. The caller closes it."""
        file = self._file()
        connection = self._take()
        if connection is not None and (file is None or connection._usage.file != file):
            sqlite3.Connection.close(connection)  # its commits would go to a file that was deleted or replaced
            connection = None

        connection = connection or self._connect(file)
        try:
            connection._begin()
        except BaseException:
            sqlite3.Connection.close(connection)
            raise
        return connection

    def _file(self) -> tuple[int, int] | None:
        try:
            found = os.stat(self._path)
        except OSError:
            return None
        return found.st_dev, found.st_ino

    def _connect(self, file: tuple[int, int] | None) -> _Connection:
        # An asyncio handler may pass the connection to a thread. If SQLite rolls back under a handler, the isolation
        # level keeps that handler's next changes from committing by themselves.
        connection = sqlite3.connect(
            self._path, timeout=WAIT_S, isolation_level="IMMEDIATE", check_same_thread=False, factory=_Connection
        )
        connection._usage = _Usage(file, self._keep)
        connection.set_authorizer(None)
        return connection

    def _take(self) -> _Connection | None:
        with self._lock:
            connection = self._idle
            self._idle = None
            return connection

    def _keep(self, connection: _Connection) -> bool:
        with self._lock:
            if self._users and self._idle is None:
                self._idle = connection
                connection._usage.is_idle = True
            return self._idle is connection


_instances = WeakSet[SqliteConnections]()


def _before_fork() -> None:
    """Close the idle connections. SQLite in a child would take their locks for its own, and could corrupt the file."""
    for connections in list(_instances):
        connections.renew()


def _after_fork() -> None:
    for connections in _instances:
        connections._lock = threading.RLock()  # another thread may have held it


os.register_at_fork(before=_before_fork, after_in_child=_after_fork)

"""Classifies a database error by what it is, whichever driver raised it and wherever. Imports no driver."""

import sqlite3
from collections.abc import Iterator
from enum import Enum, auto
from traceback import walk_tb


class Cause(Enum):
    """Why a statement or commit failed. If an error has several causes, the first in this list counts."""

    CONFLICT = auto()
    """A serialization failure or deadlock."""
    LOCKED = auto()
    """A wait for a lock timed out."""
    UNAVAILABLE = auto()
    """The database is unreachable, overloaded, full or read-only."""
    DUPLICATE = auto()
    """A row with the same key exists."""
    REJECTED = auto()
    """The database has refused the statement for any other reason."""


_DRIVERS = frozenset(("psycopg", "psycopg2", "pg8000", "asyncpg"))
_MYSQL_DRIVERS = frozenset(("pymysql", "MySQLdb", "mysql", "mariadb", "asyncmy", "aiomysql"))
_KNOWN = {*_DRIVERS, *_MYSQL_DRIVERS, "sqlite3", "sqlalchemy"}
_SQLSTATES = {
    Cause.CONFLICT: ("40001", "40P01"),
    Cause.LOCKED: ("55P03",),
    Cause.UNAVAILABLE: (
        *("08", "28", "3D", "40003"),  # connecting and logging in
        *("53", "57", "58", "XX001", "XX002"),  # resources, shutdowns, statement timeouts and storage
        *("25006", "25P03", "25P04"),  # a read-only server, and transaction timeouts
        *("26000", "42P05"),  # prepared statements on another of a pooler's connections
    ),
    Cause.DUPLICATE: ("23505",),
}
"""Prefixes of PostgreSQL's error codes."""
_MYSQL_CODES = {
    Cause.CONFLICT: (1020, 1213),
    Cause.LOCKED: (1205,),
    Cause.UNAVAILABLE: (
        *(0, 1040, 1045, 1047, 1053, 1203, 1927, 2002, 2003, 2005, 2006, 2013, 2055, 4031),  # connections
        *(1021, 1030, 1037, 1041, 1114, 1180),  # storage and memory
        *(1290, 1792, 1836),  # a read-only server
        *(1317, 1969, 3024),  # interrupted statements
    ),
    Cause.DUPLICATE: (1062,),
}
_SQLITE_NAMES = {
    Cause.CONFLICT: ("BUSY_SNAPSHOT",),
    Cause.LOCKED: ("BUSY", "LOCKED"),
    Cause.UNAVAILABLE: ("NOMEM", "READONLY", "IOERR", "CORRUPT", "FULL", "CANTOPEN", "PROTOCOL", "NOTADB"),
    Cause.DUPLICATE: ("CONSTRAINT_PRIMARYKEY", "CONSTRAINT_UNIQUE"),
}


def cause_of(error: BaseException, unrelated: BaseException | None = None) -> Cause | None:
    """Return the cause of a database error, even if the application has wrapped it. Otherwise return None.

    `unrelated` is an error that was being handled when the work started, so that it is the context of any later one.
    """
    found = {_own_cause(each) for each in _chain(error, {id(unrelated)})}
    return next((cause for cause in Cause if cause in found), None)


def _chain(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        if isinstance(error, BaseExceptionGroup):
            for member in error.exceptions:
                yield from _chain(member, seen)
        error = error.__cause__ or error.__context__


def _own_cause(error: BaseException) -> Cause | None:
    package = _package(type(error).__module__)
    if isinstance(error, sqlite3.Error):
        name = getattr(error, "sqlite_errorname", None)
        return _by_prefix(_SQLITE_NAMES, name.removeprefix("SQLITE_")) if name else None
    if package in _DRIVERS:
        return _postgresql_cause(error)
    if package in _MYSQL_DRIVERS:
        code = getattr(error, "errno", None) or next(iter(error.args), None)
        return next((cause for cause, codes in _MYSQL_CODES.items() if code in codes), None)
    if package == "sqlalchemy":
        if type(error).__name__ == "IntegrityError" and _package(type(error.__cause__).__module__) not in _KNOWN:
            return Cause.DUPLICATE  # the closest cause, for a driver whose codes are unknown
        is_pool_timeout = type(error).__name__ == "TimeoutError"
        return Cause.UNAVAILABLE if is_pool_timeout or getattr(error, "connection_invalidated", False) else None
    if isinstance(error, OSError):  # some drivers let the errors of their sockets through
        packages = {_package(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__)}
        return Cause.UNAVAILABLE if packages & (_DRIVERS | _MYSQL_DRIVERS) else None
    return None


def _postgresql_cause(error: BaseException) -> Cause | None:
    code = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    if error.args and isinstance(error.args[0], dict):  # pg8000 passes on the fields of the server's response
        code = error.args[0].get("C")
    if code == "0A000" and "cached" in str(error):  # a migration has outdated this connection's prepared statement
        return Cause.UNAVAILABLE
    if code:
        return _by_prefix(_SQLSTATES, code)

    # The server has not responded. InterfaceError is also raised for an argument that cannot be sent.
    classes = {each.__name__ for each in type(error).__mro__}
    is_lost = "InterfaceError" in classes and any(word in str(error) for word in ("closed", "network error"))
    return Cause.UNAVAILABLE if is_lost or "OperationalError" in classes else None


def _by_prefix(table: dict[Cause, tuple[str, ...]], code: str) -> Cause:
    return next((cause for cause, prefixes in table.items() if code.startswith(prefixes)), Cause.REJECTED)


def _package(module: object) -> str:
    return str(module).partition(".")[0]

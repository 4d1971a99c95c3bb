"""Classifies a database error by what it is, whichever driver raised it and wherever. Imports no driver."""

import re
import sqlite3
from collections.abc import Iterator
from enum import Enum, auto
from traceback import walk_tb

from totalorder.kafka.producing.refusals import RecordsRefused
from totalorder.subscriber.redaction import MYSQL_DRIVERS, POSTGRESQL_DRIVERS, mysql_code, packages_of


class Cause(Enum):
    """Why a statement or commit failed. If an error has several causes, the first in this list counts."""

    CONFLICT = auto()
    """A serialization failure or deadlock."""
    LOCKED = auto()
    """A wait for a lock timed out."""
    UNAVAILABLE = auto()
    """The database is unreachable, overloaded, full or read-only."""
    MISSING = auto()
    """The schema lacks a table, column, function or privilege that the statement needs, as around a migration."""
    DUPLICATE = auto()
    """A row with the same key exists."""
    REJECTED = auto()
    """The database has refused the statement for any other reason, or Kafka has refused a record."""


_DRIVERS = POSTGRESQL_DRIVERS | {"psycopg_pool"}
_KNOWN = {*_DRIVERS, *MYSQL_DRIVERS, "sqlite3", "sqlalchemy"}
_SQLSTATES = {
    Cause.CONFLICT: ("40001", "40P01"),
    Cause.LOCKED: ("55P03",),
    Cause.UNAVAILABLE: (
        *("08", "28", "3D", "40003"),  # connecting and logging in
        *("53", "57", "58", "XX001", "XX002"),  # resources, shutdowns, statement timeouts and storage
        *("25006", "25P03", "25P04"),  # a read-only server, and transaction timeouts
        *("26000", "42P05"),  # prepared statements on another of a pooler's connections
    ),
    Cause.MISSING: (
        *("3F000", "42P01", "42703", "42704", "42883"),  # a schema, table, column, type or function
        *("42P10", "42501"),  # the constraint of an ON CONFLICT, and a privilege
    ),
    Cause.DUPLICATE: ("23505",),
}
"""Prefixes of PostgreSQL's error codes."""
_OF_VALUES = {"42883": "operator does not exist", "42501": "row-level security"}
"""The phrases with which these codes report an event's values instead: their type, or a row that a policy refuses."""
_AFTER_MIGRATION_OR_FAILOVER = ("cached", "hot standby", "during recovery")
"""Phrases of the code 0A000 (not supported) for an outdated prepared statement, or a server that is now a standby."""
_LOST = ("closed", "network error", "pool is closing", "initialized", "released back to the pool")
"""Phrases of an InterfaceError for a connection or pool that cannot be used. asyncpg's pool releases a lost one."""
_CLIENT_FAILURES = frozenset(("OperationalError", "PoolError", "InternalClientError"))
"""The last is asyncpg's class for a broken protocol, and for a failover during which no host is the primary."""
_MYSQL_CODES = {
    Cause.CONFLICT: (1020, 1213),
    Cause.LOCKED: (1205,),
    Cause.UNAVAILABLE: (
        *(0, 1040, 1045, 1047, 1053, 1203, 1927, 2002, 2003, 2005, 2006, 2013, 2055, 4031),  # connections
        *(1049, 1158, 1159, 1160, 1161, 1226),  # a missing database, the network and a user's limits
        *(1021, 1030, 1037, 1041, 1114, 1180),  # storage and memory
        *(1290, 1792, 1836),  # a read-only server
        *(1317, 1969, 3024),  # interrupted statements
    ),
    Cause.MISSING: (
        *(1054, 1146, 1305, 1356, 1412, 1932),  # a column, table, routine or view
        *(1142, 1143, 1370),  # a privilege
    ),
    Cause.DUPLICATE: (1062,),
}
_SQLITE_MISSING = ("no such table", "no such column", "no such function", "has no column named", "ON CONFLICT clause")
"""SQLite has one code for these and for syntax errors."""
_SQLITE_NAMES = {
    Cause.CONFLICT: ("BUSY_SNAPSHOT",),
    Cause.LOCKED: ("BUSY", "LOCKED"),
    Cause.UNAVAILABLE: ("NOMEM", "READONLY", "IOERR", "CORRUPT", "FULL", "CANTOPEN", "PROTOCOL", "NOTADB"),
    Cause.DUPLICATE: ("CONSTRAINT_PRIMARYKEY", "CONSTRAINT_UNIQUE"),
}
_SQLITE_TOO_FEW = re.compile(r"table .* has \d+ columns but \d+ values were supplied")
_MYSQL_OMITTED = (1136, 1364)
"""A row has too few values, or a column has no default. An explicit NULL has another code."""
_INSERT = re.compile(r"\bINTO\s+[^\s(]+(?:\s+AS\s+\w+)?\s*(?P<columns>\([^()]*\))?(?P<rest>.{0,10})", re.IGNORECASE)


def cause_of(error: BaseException, unrelated: BaseException | None = None) -> Cause | None:
    """Return the cause of a database error, even if the application has wrapped it. Otherwise return None.

    `unrelated` is an error that was being handled when the work started, so that it is the context of any later one.
    """
    found = {_own_cause(each) for each in _chain(error, {id(unrelated)})}
    return next((cause for cause in Cause if cause in found), None)


def omits_column(error: BaseException, unrelated: BaseException | None = None) -> bool:
    """Return whether a statement may have failed because it does not know a required column, as after a migration.

    A NULL counts as the event's own only if the statement is known to set that column.
    """
    chain = list(_chain(error, {id(unrelated)}))
    statements = [text for each in chain if isinstance(text := getattr(each, "statement", None), str)]
    for each in chain:
        packages = packages_of(each)
        is_sqlite = isinstance(each, sqlite3.Error)
        if packages & MYSQL_DRIVERS and mysql_code(each) in _MYSQL_OMITTED:
            return True
        if is_sqlite and _SQLITE_TOO_FEW.match(str(each)):
            return True
        if (is_sqlite or packages & _DRIVERS) and (column := _null_column(each)) is not None:
            return not any(_sets_column(statement, column, is_sqlite=is_sqlite) for statement in statements)
    return False


def _null_column(error: BaseException) -> str | None:
    """Return the column of a NOT NULL violation in SQLite or PostgreSQL."""
    if getattr(error, "sqlite_errorname", None) == "SQLITE_CONSTRAINT_NOTNULL":
        return str(error).rpartition(".")[2]
    if _sqlstate(error) != "23502":
        return None
    if error.args and isinstance(error.args[0], dict):  # pg8000
        return error.args[0].get("c")
    return getattr(getattr(error, "diag", error), "column_name", None)


def _sets_column(statement: str, column: str, *, is_sqlite: bool) -> bool:
    if (insert := _INSERT.search(statement)) is not None:
        if insert["columns"] is None:  # PostgreSQL accepts fewer values than columns, but SQLite does not
            return is_sqlite and not insert["rest"].upper().startswith("DEFAULT")
        statement = insert["columns"]
    return re.search(rf"(?<!\w){re.escape(column)}(?!\w)", statement, re.IGNORECASE) is not None


def keep_statement(error: BaseException, statement: object) -> None:
    """Attach the failed statement to a driver's error, under the name that SQLAlchemy's errors use."""
    vars(error)["statement"] = statement


def is_transaction_active(error: BaseException | None) -> bool:
    """Return whether a PostgreSQL driver's error says that a statement came too late in its transaction."""
    return error is not None and _sqlstate(error) == "25001"


def follows_caught_error(error: BaseException) -> bool:
    """Return whether PostgreSQL or Django has refused a statement only because an earlier one had failed."""
    if type(error).__name__ == "TransactionManagementError":
        return "error occurred in the current transaction" in str(error)
    return any(each is not None and _sqlstate(each) == "25P02" for each in (error, error.__cause__))


def _chain(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        if isinstance(error, BaseExceptionGroup):
            for member in error.exceptions:
                yield from _chain(member, seen)
        error = error.__cause__ or error.__context__


def _own_cause(error: BaseException) -> Cause | None:
    packages = packages_of(error)
    if isinstance(error, RecordsRefused):
        return Cause.REJECTED

    if isinstance(error, sqlite3.Error):
        name = getattr(error, "sqlite_errorname", None)
        if name == "SQLITE_ERROR" and any(phrase in str(error) for phrase in _SQLITE_MISSING):
            return Cause.MISSING
        return _by_prefix(_SQLITE_NAMES, name.removeprefix("SQLITE_")) if name else None

    if packages & _DRIVERS:
        return _postgresql_cause(error)

    if packages & MYSQL_DRIVERS:
        if type(error).__name__ == "PoolError":
            return Cause.UNAVAILABLE
        code = mysql_code(error)
        if code == 1305 and "SAVEPOINT" in str(error):
            return None
        return next((cause for cause, codes in _MYSQL_CODES.items() if code in codes), None)

    if "sqlalchemy" in packages:
        if type(error).__name__ == "IntegrityError" and _package(type(error.__cause__).__module__) not in _KNOWN:
            return Cause.DUPLICATE  # the closest cause, for a driver whose codes are unknown
        if type(error).__name__ == "NoSuchTableError":
            return Cause.MISSING
        is_pool_timeout = type(error).__name__ == "TimeoutError"
        return Cause.UNAVAILABLE if is_pool_timeout or getattr(error, "connection_invalidated", False) else None

    if isinstance(error, OSError):  # some drivers let the errors of their sockets through
        return Cause.UNAVAILABLE if _is_from_driver(error) or _is_timeout_of_driver(error) else None
    return None


def _is_from_driver(error: BaseException) -> bool:
    packages = {_package(frame.f_globals.get("__name__")) for frame, _ in walk_tb(error.__traceback__)}
    return bool(packages & (_DRIVERS | MYSQL_DRIVERS))


def _is_timeout_of_driver(error: OSError) -> bool:
    """Return whether `asyncio.timeout` or `wait_for` has cancelled a wait for a driver or its pool."""
    cancellation = error.__cause__
    return isinstance(error, TimeoutError) and cancellation is not None and _is_from_driver(cancellation)


def _sqlstate(error: BaseException) -> str | None:
    if error.args and isinstance(error.args[0], dict):  # pg8000 passes on the fields of the server's response
        return error.args[0].get("C")
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)


def _postgresql_cause(error: BaseException) -> Cause | None:
    code = _sqlstate(error)
    message = str(error)
    if code == "0A000" and any(phrase in message for phrase in _AFTER_MIGRATION_OR_FAILOVER):
        return Cause.UNAVAILABLE
    if code in _OF_VALUES and _OF_VALUES[code] in message:
        return Cause.REJECTED
    if code:
        return _by_prefix(_SQLSTATES, code)

    # The server has not responded. Drivers use the same classes for a statement that they cannot send.
    classes = {each.__name__ for each in type(error).__mro__}
    has_too_many_parameters = message.startswith("sending") and "65535" in message
    if has_too_many_parameters or classes & {"ValueError", "PipelineAborted"}:
        return None
    is_lost = "InterfaceError" in classes and any(phrase in message for phrase in _LOST)
    return Cause.UNAVAILABLE if is_lost or classes & _CLIENT_FAILURES else None


def _by_prefix(table: dict[Cause, tuple[str, ...]], code: str) -> Cause:
    return next((cause for cause, prefixes in table.items() if code.startswith(prefixes)), Cause.REJECTED)


def _package(module: object) -> str:
    return str(module).partition(".")[0]

"""Recognises the changes that a constraint or a trigger has refused."""

from collections.abc import Sequence
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError, IntegrityError

from totalorder.errors import EventRejected

_RAISED_BY_TRIGGER = "P0001"
_MYSQL_VIOLATIONS = (1644, 3819, 4025)
"""A trigger's SIGNAL, and a CHECK in MySQL and in MariaDB. Drivers do not report these as an IntegrityError."""
_MISSING_VALUES = ("23502", 1048, 1364, "SQLITE_CONSTRAINT_NOTNULL")


def refused() -> EventRejected:
    """Return the rejection for a violation. It omits the database's message, which differs between replicas."""
    return EventRejected("A constraint or a trigger has refused the event's changes", kind="ConstraintViolated")


def could_commit(connection: Connection) -> bool:
    """Return whether the deferred constraints hold now. PostgreSQL raises the violation instead."""
    if connection.dialect.name == "sqlite":
        return connection.exec_driver_sql("PRAGMA foreign_key_check").first() is None

    savepoint = connection.begin_nested()
    try:
        connection.exec_driver_sql("SET CONSTRAINTS ALL IMMEDIATE")
    finally:
        savepoint.rollback()  # it defers them again
    return True


def is_violation(error: BaseException) -> bool:
    """Return whether a constraint or a trigger has refused a change.

    A missing value does not count. The model allows it, so this replica's schema is ahead of its code.
    """
    if not isinstance(error, DBAPIError):
        return False
    codes = _codes_of(error.orig)
    if any(code in _MISSING_VALUES for code in codes):
        return False
    state, number, _ = codes
    is_refusal = state == _RAISED_BY_TRIGGER or str(state).startswith("23") or number in _MYSQL_VIOLATIONS
    return is_refusal or isinstance(error, IntegrityError)


def _codes_of(error: Any) -> Sequence[object]:
    """Return PostgreSQL's code, MariaDB's and SQLite's. Each is None for another database."""
    first = next(iter(error.args), None)
    state = first.get("C") if isinstance(first, dict) else getattr(error, "sqlstate", getattr(error, "pgcode", None))
    number = first if isinstance(first, int) else None
    return None if number else state, number, getattr(error, "sqlite_errorname", None)

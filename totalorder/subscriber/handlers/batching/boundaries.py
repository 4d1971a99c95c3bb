"""Keeps an event from seeing that it shares its transaction with earlier ones.

A commit does more than make changes durable: it checks deferred constraints, and it discards the transaction's
settings. Between two events, a Boundary either has the same effect, or ends the batch so that the commit has it.

It also keeps a handler from committing, which would apply the batch's earlier events without their position.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from totalorder.subscriber.monitoring.reporter import LOG

SQLITE_DEFERS = (
    "SELECT name FROM sqlite_master WHERE type = 'table' AND sql LIKE '%INITIALLY%DEFERRED%' "
    "AND (SELECT foreign_keys FROM pragma_foreign_keys) LIMIT 1"
)
"""Finds a table with a deferred foreign key that is enforced. SQLite can check those only by committing."""


class NotShared(Exception):
    """A handler has tried to end a transaction that it shares. Its event is then attempted alone."""


class Boundary:
    """Watches the handlers of one transaction."""

    has_state = True
    """Whether the transaction may have anything besides its changes. Otherwise `cross` need not be called."""
    has_refused = False
    """Whether a handler has tried to commit."""

    async def cross(self) -> bool:
        """Prepare for the next event, or return False to end the batch. The driver's errors fail the previous event."""
        return True

    def refuse_commit(self, *_: object) -> None:
        """Stand in for a handler's commit."""
        self.has_refused = True
        raise NotShared


def log_early_end(reason: str) -> None:
    """Log a reason for ending batches early, because the application may expect more throughput."""
    LOG.info("a batch ends early, so that the result is the same as without batch_size: %s", reason)


@contextmanager
def kafka_boundary(transaction: Any) -> Iterator[Boundary]:
    """Watch a KafkaTransaction."""
    boundary = Boundary()
    boundary.has_state = False
    transaction._speculate()  # noqa: SLF001
    transaction.commit = boundary.refuse_commit
    try:
        yield boundary
    finally:
        del transaction.commit


class _SqliteBoundary(Boundary):
    def __init__(self, connection: Any, report: Callable[[str], None]) -> None:
        self._connection = connection
        self._report = report
        self._factories = connection.row_factory, connection.text_factory
        self._reason: str | None = None
        if connection.execute(SQLITE_DEFERS).fetchall():
            self._reason = "SQLite checks deferred foreign keys only at a commit"

    def authorize(self, action: int, first: str | None, *_: str | None) -> int:
        """SQLite calls this while it compiles a statement, so a repeated statement costs nothing."""
        if action == sqlite3.SQLITE_TRANSACTION and first == "COMMIT":
            self.has_refused = True
            return sqlite3.SQLITE_DENY
        return sqlite3.SQLITE_OK

    async def cross(self) -> bool:
        if self._connection.is_altered:
            self._reason = "a handler has used PRAGMA or a temporary table, or has changed its connection"
        if self._reason is not None:
            self._report(self._reason)
            return False
        self._connection.row_factory, self._connection.text_factory = self._factories
        return True


@contextmanager
def sqlite_boundary(report: Callable[[str], None], connection: sqlite3.Connection) -> Iterator[Boundary]:
    """Watch a connection of SqlitePositions. Setting an authorizer makes SQLite compile cached statements again."""
    boundary = _SqliteBoundary(connection, report)
    connection.set_authorizer(boundary.authorize)
    try:
        yield boundary
    finally:
        with suppress(sqlite3.ProgrammingError):  # the handler has closed it
            connection.set_authorizer(None)

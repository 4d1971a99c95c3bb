"""Presents Django's `atomic` block as the connection that `run` commits, and runs the store's statements on it."""

import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import cache, lru_cache, partial
from typing import Any

from django import db
from django.db import transaction

from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.positions.continuity import Continuity, Fate, PostgresqlContinuity, SqliteContinuity
from totalorder.subscriber.positions.failures import keep_statement
from totalorder.subscriber.positions.store import LOCK_SQLITE, Execute
from totalorder.subscriber.redaction import redacted

_PARAMETER = re.compile(r"(?<![:\w]):(\w+)")
_IN_TRANSACTION, _IN_ERROR = 2, 3
"""Two values of libpq's transaction status."""
UNKNOWN_STATEMENT = "unknown"


@lru_cache(maxsize=256)
def _in_pyformat(statement: str) -> str:
    return _PARAMETER.sub(r"%(\1)s", statement.replace("%", "%%"))


def executing(connection: Any) -> Execute:
    """Return an executor for a connection of Django."""

    def execute(statement: str, values: Mapping[str, object]) -> tuple[int, Sequence[Sequence[Any]]]:
        with connection.cursor() as cursor:
            cursor.execute(_in_pyformat(statement), dict(values))
            rows = cursor.fetchall() if cursor.description else []
            return cursor.rowcount, rows

    return execute


class _Current(threading.local):
    transaction: "DjangoTransaction | None" = None


_current = _Current()


class _ReadsFollowWrites:
    """A router that keeps a handler from reading a replica, which lacks its transaction and may lack earlier ones."""

    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        if (current := _current.transaction) is None:
            return None
        alias: str = current.wrapped.alias
        return alias if db.router.db_for_write(model, **hints) == alias else None


_ROUTER = _ReadsFollowWrites()


def _pin_reads() -> None:
    """Put that router first. It stays there, and has no effect outside of handlers."""
    routers = db.router.routers
    if routers and routers[0] is not _ROUTER:
        db.router.routers = [_ROUTER, *routers]


def _noted_method(name: str, statement: str = UNKNOWN_STATEMENT) -> property:
    """Return a cursor's method that bypasses Django's `execute`, and counts as this statement."""

    def get(cursor: Any) -> Any:
        method = getattr(super(_WatchedCursor, cursor), name, None) or cursor.__getattr__(name)
        return partial(cursor._watched, statement, method)

    return property(get)


class _WatchedCursor:
    """A mixin for Django's cursors. It sees a statement after all execute wrappers, which may have changed it."""

    db: Any

    def _watched(self, statement: object, method: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        current = _current.transaction
        if current is None or current.wrapped is not self.db or not current.is_open:
            return method(*arguments, **named)

        current.note_statement(statement if isinstance(statement, str) else UNKNOWN_STATEMENT)
        try:
            return method(*arguments, **named)
        except (db.Error, self.db.Database.Error) as error:
            keep_statement(error, statement)
            current.continuity.note_error(error)
            raise
        finally:
            current.continuity.note_response()

    def _execute(self, sql: object, *arguments: Any) -> Any:
        return self._watched(sql, super()._execute, sql, *arguments)  # type: ignore[misc]

    def _executemany(self, sql: object, *arguments: Any) -> Any:
        return self._watched(sql, super()._executemany, sql, *arguments)  # type: ignore[misc]

    callproc = _noted_method("callproc")
    copy = _noted_method("copy")
    copy_expert = _noted_method("copy_expert")
    copy_from = _noted_method("copy_from")
    copy_to = _noted_method("copy_to")
    stream = _noted_method("stream")
    executescript = _noted_method("executescript", "COMMIT")


@cache
def _watched_class(plain: type) -> type:
    return type(plain.__name__, (_WatchedCursor, plain), {})


def _prepare_watched_cursor(connection: Any, driver_cursor: Any) -> Any:
    cursor = type(connection)._prepare_cursor(connection, driver_cursor)
    cursor.__class__ = _watched_class(cursor.__class__)
    return cursor


def _query(connection: Any, statement: str) -> Sequence[Sequence[Any]]:
    """Run a statement that no wrapper sees."""
    with connection.wrap_database_errors, closing(connection.connection.cursor()) as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else []


class _Marked(Continuity):
    """A mixin that adds Django's own mark for a rollback, which an error outside of a savepoint sets."""

    connection: Any

    def is_open(self) -> bool:
        return super().is_open() and not self.connection.needs_rollback

    def note_response(self) -> None:
        """Note that a statement has returned or failed."""

    def fate(self) -> Fate:
        fate = super().fate()
        if fate is Fate.INTACT and self.connection.needs_rollback:
            return Fate.ABORTED if self.errors else Fate.CLOSED
        return fate


class _OnSqlite(_Marked, SqliteContinuity):
    pass


class _OnPostgresql(_Marked, PostgresqlContinuity):
    """Django does not show when a handler takes the driver's connection. So this checks the server's last status."""

    def is_open(self) -> bool:
        return super().is_open() and self._driver.info.transaction_status != _IN_ERROR

    def note_response(self) -> None:
        self._has_begun = self._has_begun or self._driver.info.transaction_status in (_IN_TRANSACTION, _IN_ERROR)


class DjangoTransaction:
    """An open `atomic` block in the current thread. All other attributes are those of Django's connection.

    Attributes:
        may_commit: Whether the store has written in it. A handler's commit would lack the position.
        watcher: A function that sees each statement first, and may raise to prevent it.
    """

    def __init__(self, connection: Any) -> None:
        self.wrapped = connection
        self.is_open = self.may_commit = self._is_committed = False
        self.watcher: Callable[[str], None] | None = None
        _pin_reads()
        with ExitStack() as block:
            block.enter_context(self._being_current())  # it includes the callbacks, which may read the event's rows
            block.enter_context(transaction.atomic(connection.alias))
            connection.on_commit(self._note_commit)
            self.continuity = self._follow()
            self.is_open = True
            self._block = block.pop_all()

    def _follow(self) -> _Marked:
        connection = self.wrapped
        query = partial(_query, connection)
        continuity: _Marked
        if connection.vendor == "sqlite":
            executing(connection)(LOCK_SQLITE, {})
            continuity = _OnSqlite(self._is_held, query, connection.connection)
        else:
            continuity = _OnPostgresql(self._is_held, query, connection.connection)
        continuity.connection = connection
        return continuity

    def _is_held(self) -> bool:
        return self.is_open and not self.is_lost

    @contextmanager
    def _being_current(self) -> Iterator[None]:
        """Route this thread's reads and watch its cursors, during a block."""
        outer = _current.transaction
        _current.transaction = self
        self.wrapped._prepare_cursor = partial(_prepare_watched_cursor, self.wrapped)
        try:
            yield
        finally:
            del self.wrapped._prepare_cursor
            _current.transaction = outer

    def note_statement(self, statement: str) -> None:
        """Prepare for a statement of one of Django's cursors."""
        if self.watcher is not None:
            self.watcher(statement)
        self.continuity.note_statement(statement)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wrapped, name)

    @property
    def is_lost(self) -> bool:
        """Whether the connection is known to be broken or closed."""
        driver = self.wrapped.connection
        return driver is None or bool(self.wrapped.closed_in_transaction or getattr(driver, "closed", False))

    @property
    def has_callbacks(self) -> bool:
        """Whether a handler has called `on_commit`."""
        return len(self.wrapped.run_on_commit) > 1

    def _note_commit(self) -> None:
        self._is_committed = True

    def commit(self) -> None:
        """Leave the block, which commits and runs the callbacks."""
        if not self.may_commit:
            raise transaction.TransactionManagementError("A handler must not commit: run() does that")
        self.is_open = False
        try:
            self._block.close()
        except Exception as error:
            if not self._is_committed:
                raise
            message = "a callback of on_commit has failed; its event is committed, and is not repeated"
            LOG.error(message, exc_info=redacted(error))
        if not self._is_committed:
            raise db.OperationalError("Django has rolled the transaction back")

    def rollback(self) -> None:
        """Make the block refuse further statements, and roll back at `close`."""
        if self.is_open:
            self.is_open = False
            self.wrapped.set_rollback(True)

    def close(self) -> None:
        """Leave the block without a commit, unless it has been left."""
        self.rollback()
        self._block.close()

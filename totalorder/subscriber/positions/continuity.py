"""Proves that a handler's transaction is still the one that `run` began (docs/adr/0079). Imports no driver.

A database may roll back by itself, and a handler may catch the error or use the driver's connection. Most drivers then
start another transaction unnoticed, in which the position would commit without the effects.

So a transaction gets a mark that ends with it, and the database is asked for that mark before the commit. Where that
takes a round trip, it is asked only for a batch, or after something that can end a transaction.
"""

import re
import sys
from collections.abc import Callable, Sequence
from enum import Enum, auto
from itertools import count
from typing import Any

from totalorder.subscriber.positions.failures import Cause, cause_of, follows_caught_error

Query = Callable[[str], Sequence[Sequence[Any]]]
"""Runs a statement on the driver's connection, and returns its rows."""
_MAX_ERRORS = 100
_BATCH_NUMBERS = count()
_MAX_NUMBER = 1 << 30
_STATEMENT_START = r"(?:\A|[;\n]|\*/)[ \t\r]*+"
_MAY_END_MYSQL = re.compile(rf"{_STATEMENT_START}(?:commit|rollback|begin|start|call|execute)\b", re.IGNORECASE)
_MAY_END_POSTGRESQL = re.compile(rf"{_STATEMENT_START}(?:commit|rollback|end|abort|prepare|savepoint)\b", re.IGNORECASE)
"""A handler's own savepoint is among them, because a mark that is made within it would end with it."""


class Fate(Enum):
    """What has become of a transaction."""

    INTACT = auto()
    ABORTED = auto()
    """A statement has failed, so it can only roll back."""
    CLOSED = auto()
    """The handler has ended it through the connection that it was given."""
    ENDED = auto()
    """The database no longer has it."""
    COMMITTED = auto()
    """Likewise, and it is known to have committed. This is found out only for a batch."""


def _call(function: Callable[[], Any]) -> Any:
    return function()


class Continuity:
    """Follows one transaction, in the thread or task of its handlers. This class cannot ask the database.

    Args:
        is_held: Returns False once the handler has ended the transaction through its connection.
    """

    needs_proof = False
    """Whether `fate` must be called before the commit even if `is_open`."""
    is_shared = False
    """Whether the transaction has the effects of an earlier event."""
    errors: tuple[Exception, ...] = ()
    """The latest errors of the handlers' statements, without those that only follow from an earlier one."""
    bridge: Callable[[Callable[[], Any]], Any] = staticmethod(_call)
    """Calls a function that uses the driver. For an asyncio driver, it returns an awaitable."""

    def __init__(self, is_held: Callable[[], bool]) -> None:
        self._is_held = is_held

    def is_open(self) -> bool:
        """Return False if the client already knows that the transaction cannot commit. It sends nothing."""
        return self._is_held()

    def note_statement(self, statement: str) -> None:
        """Prepare for a handler's statement. It may be empty, if a library has generated it."""

    def note_driver_use(self, *, in_savepoint: bool) -> None:  # noqa: ARG002
        """Prepare for statements that will not be noted."""
        self.needs_proof = True

    def note_error(self, error: Exception) -> None:
        """Note the error of a statement, which the handler may catch."""
        self.needs_proof = True
        if not follows_caught_error(error):
            self.errors = (*self.errors[-_MAX_ERRORS:], error)

    def share(self) -> None:
        """Prepare for a second event."""
        self.is_shared = self.needs_proof = True

    def fate(self) -> Fate:
        """Ask the database. Call it once, after the last handler. It raises the driver's error in an outage."""
        return self._ask() if self._is_held() else Fate.CLOSED

    def _ask(self) -> Fate:
        return Fate.ENDED if self.is_shared and self.errors else Fate.INTACT


class SavepointContinuity(Continuity):
    """The mark is a savepoint. It comes first, because MySQL rolls the whole transaction back at a deadlock."""

    def __init__(self, is_held: Callable[[], bool], query: Query) -> None:
        super().__init__(is_held)
        self._query = query
        query("SAVEPOINT totalorder_began")

    def note_statement(self, statement: str) -> None:
        """See Continuity."""
        if _MAY_END_MYSQL.search(statement):
            self.needs_proof = True

    def _ask(self) -> Fate:
        unrelated = sys.exception()
        try:
            self._query("RELEASE SAVEPOINT totalorder_began")
        except Exception as error:
            if cause_of(error, unrelated) in (Cause.LOCKED, Cause.UNAVAILABLE):
                raise
            return Fate.ENDED
        return Fate.INTACT


class SqliteContinuity(SavepointContinuity):
    """SQLite has no round trips, so it is always asked. `driver` has the interface of sqlite3.

    A savepoint copies each changed page, which would slow a batch down. So a batch replaces it with a number in the
    temporary database. That outlasts a commit but not a rollback, so it also shows how the transaction has ended.
    """

    needs_proof = True
    _has_ended = False
    _number = 0

    def __init__(self, is_held: Callable[[], bool], query: Query, driver: Any) -> None:
        super().__init__(is_held, query)
        self._driver = driver

    def is_open(self) -> bool:
        """See Continuity."""
        return self._is_held() and self._driver.in_transaction and not self._has_ended

    def note_statement(self, statement: str) -> None:
        """After a rollback, keep the statement from committing by itself."""
        if self._is_held() and not self._driver.in_transaction:
            self._has_ended = True
            if not statement.lstrip().upper().startswith("BEGIN"):
                self._query("BEGIN")

    def share(self) -> None:
        """See Continuity."""
        super().share()
        self._has_ended |= super()._ask() is Fate.ENDED
        self._number = next(_BATCH_NUMBERS) % _MAX_NUMBER + 1
        self._query(f"PRAGMA temp.user_version = {self._number}")

    def _ask(self) -> Fate:
        if not self.is_shared:
            return super()._ask()
        if self._driver.in_transaction and not self._has_ended:
            return Fate.INTACT if self._has_number() else Fate.ENDED

        if self._driver.in_transaction:
            self._query("ROLLBACK")  # the number may have been written in this later transaction
        return Fate.COMMITTED if self._has_number() else Fate.ENDED

    def _has_number(self) -> bool:
        return bool(self._query("PRAGMA temp.user_version")[0][0] == self._number)


class PostgresqlContinuity(Continuity):
    """PostgreSQL never ends a transaction by itself, so the mark can wait until the handler could do that.

    The mark is a local setting, because that takes no snapshot: SET TRANSACTION may still follow. A savepoint would
    undo it, so within one it is the transaction's id. A batch uses the id too, which also shows how it has ended.
    """

    _has_setting = _has_ended = False
    _id: int | None = None
    _has_begun = False
    """Whether the server is known to have begun the transaction. From then on, an idle connection shows its end."""

    def __init__(self, is_held: Callable[[], bool], query: Query, driver: Any) -> None:
        super().__init__(is_held)
        self._query = query
        self._driver = driver

    def is_open(self) -> bool:
        """See Continuity."""
        return self._is_held() and not self._has_ended and not (self._has_begun and _is_idle(self._driver))

    def note_statement(self, statement: str) -> None:
        """See Continuity. After a ROLLBACK that they have not sent, psycopg2 and asyncpg would commit it at once."""
        if self._has_begun and self._is_held() and _is_idle(self._driver):
            self._has_ended = True
            self._query("BEGIN")
        if statement and _MAY_END_POSTGRESQL.search(statement):
            self.note_driver_use(in_savepoint=True)

    def note_driver_use(self, *, in_savepoint: bool) -> None:
        """Make the mark. That also makes the driver send its BEGIN."""
        self.needs_proof = True
        if self._has_setting or self._id is not None:
            return
        if in_savepoint:
            self._read_id()
        else:
            self._has_setting = True  # if the transaction is aborted, only a new one could continue, and would lack it
            self._rows_unless_aborted("SET LOCAL totalorder.began = 'on'")
        self._has_begun = True

    def share(self) -> None:
        """See Continuity."""
        super().share()
        if self._id is None:
            self._read_id()

    def _read_id(self) -> None:
        if rows := self._rows_unless_aborted("SELECT txid_current()"):
            self._id = int(rows[0][0])
            self._has_begun = True

    def _ask(self) -> Fate:
        self.note_statement("")
        of_id = "NULL, NULL" if self._id is None else f"txid_current(), txid_status({self._id})"
        rows = self._rows_unless_aborted(f"SELECT current_setting('totalorder.began', true), {of_id}")
        if rows is None:
            return Fate.ENDED if self._has_ended else Fate.ABORTED

        setting, current_id, status = rows[0]
        if current_id != self._id:
            return Fate.COMMITTED if self.is_shared and status == "committed" else Fate.ENDED
        lacks_setting = self._has_setting and setting != "on"
        return Fate.ENDED if lacks_setting or self._has_ended else Fate.INTACT

    def _rows_unless_aborted(self, statement: str) -> Sequence[Sequence[Any]] | None:
        try:
            return self._query(statement)
        except Exception as error:
            if not follows_caught_error(error):
                raise
            return None


def _is_idle(driver: Any) -> bool:
    """Return whether the server's last response to asyncpg, psycopg or psycopg2 has shown no transaction."""
    if hasattr(driver, "is_in_transaction"):
        return not driver.is_in_transaction()
    return getattr(getattr(driver, "info", None), "transaction_status", None) == 0

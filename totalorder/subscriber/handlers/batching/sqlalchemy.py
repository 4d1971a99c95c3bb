"""The boundary between two events on a SQLAlchemy connection."""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from sqlalchemy import text

from totalorder.subscriber.handlers.batching.boundaries import Boundary
from totalorder.subscriber.handlers.batching.sql import Database, SqlBoundary
from totalorder.subscriber.handlers.batching.statements import Effect, effect_of
from totalorder.subscriber.positions.sqlalchemy_transactions import MYSQL_DIALECTS, HandlerConnection

_LOCKS_TABLES = re.compile(r"\block\s+tables?\b", re.IGNORECASE)


@contextmanager
def sqlalchemy_boundary(database: Database, connection: Any) -> Iterator[Boundary]:
    """Watch a Connection or AsyncConnection."""
    boundary = _SqlAlchemyBoundary(database, connection)
    with boundary.connection.watched_by(boundary):
        yield boundary


class _SqlAlchemyBoundary(SqlBoundary):
    def __init__(self, database: Database, connection: Any) -> None:
        self._given = connection
        self.connection: HandlerConnection = getattr(connection, "sync_connection", connection)
        assert self.connection.continuity is not None, "the transaction has not been opened"
        self._continuity = self.connection.continuity
        self._is_driver_used = False
        self._options = self.connection.get_execution_options()
        super().__init__(database, self.connection.dialect.name)

    def note_statement(self, statement: str) -> None:
        """See SqlBoundary. MySQL commits before DDL and many other statements."""
        if self._dialect in MYSQL_DIALECTS:
            if _LOCKS_TABLES.search(statement):
                self.refuse_commit()
            if effect_of(statement, frozenset()) is Effect.STATE:
                self._require_own_transaction()
        super().note_statement(statement)

    def note_driver_use(self) -> None:
        """Note that a handler has asked for the driver's connection, through which it could commit."""
        self._require_own_transaction()
        self._is_driver_used = self.has_state = True

    def _require_own_transaction(self) -> None:
        if self._continuity.is_shared:
            self.refuse_commit()

    def _connection_state(self) -> str | None:
        connection = self.connection
        if self._is_driver_used:
            return "a handler has used the driver's own connection, whose statements are not visible"
        if connection.in_nested_transaction() or connection.get_execution_options() != self._options:
            return "a handler has left a savepoint open or changed the execution options"
        return None

    async def _run(self, work: Callable[[], Any]) -> Any:
        return work() if self._given is self.connection else await self._given.run_sync(lambda _: work())

    def _execute(self, statement: str) -> Sequence[Sequence[Any]]:
        result = self.connection.execute(text(statement.replace(":", r"\:")))
        return result.all() if result.returns_rows else ()

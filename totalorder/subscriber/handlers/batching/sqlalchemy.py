"""The boundary between two events on a SQLAlchemy connection."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from sqlalchemy import text

from totalorder.subscriber.handlers.batching.boundaries import Boundary
from totalorder.subscriber.handlers.batching.sql import Database, SqlBoundary
from totalorder.subscriber.positions.sqlalchemy_transactions import HandlerConnection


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
        self.connection.is_driver_used = False
        self._options = self.connection.get_execution_options()
        super().__init__(database, self.connection.dialect.name)

    def _connection_state(self) -> str | None:
        connection = self.connection
        if connection.is_driver_used:
            return "a handler has used the driver's own connection, whose statements are not visible"
        if connection.in_nested_transaction() or connection.get_execution_options() != self._options:
            return "a handler has left a savepoint open or changed the execution options"
        return None

    async def _run(self, work: Callable[[], Any]) -> Any:
        return work() if self._given is self.connection else await self._given.run_sync(lambda _: work())

    def _execute(self, statement: str) -> Sequence[Sequence[Any]]:
        result = self.connection.execute(text(statement.replace(":", r"\:")))
        return result.all() if result.returns_rows else ()

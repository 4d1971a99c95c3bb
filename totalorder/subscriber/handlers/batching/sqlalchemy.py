"""The boundary between two events on a SQLAlchemy connection.

It reads the text of each statement, and the catalog once a second. So it needs a round trip between events only if the
database has deferred constraints.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from sqlalchemy import text

from totalorder.subscriber.handlers.batching.boundaries import Boundary
from totalorder.subscriber.handlers.batching.catalog import Catalog, read_catalog
from totalorder.subscriber.handlers.batching.statements import Effect, effect_of
from totalorder.subscriber.positions.sqlalchemy_transactions import HandlerConnection

_CATALOG_S = 1.0
_MAX_HARMLESS = 100
_MAX_SUBTRANSACTIONS = 48
"""PostgreSQL slows down once a transaction has 64. The event that reaches this number may start a few more."""


class Database:
    """What the batches of one call of `run` know about the database. Any thread may replace the catalog."""

    def __init__(self, clock: Callable[[], float], report: Callable[[str], None]) -> None:
        self.clock, self.report = clock, report
        self.catalog, self.expires_at = Catalog(), -math.inf

    @contextmanager
    def watching(self, connection: Any) -> Iterator[Boundary]:
        """Watch a Connection or AsyncConnection."""
        boundary = _SqlBoundary(self, connection)
        with boundary.connection.watched_by(boundary):
            yield boundary


class _SqlBoundary(Boundary):
    def __init__(self, database: Database, connection: Any) -> None:
        self._database, self._given = database, connection
        self.connection: HandlerConnection = getattr(connection, "sync_connection", connection)
        self.connection.is_driver_used = False
        self._options = self.connection.get_execution_options()
        self._catalog: Catalog | None = None
        self._statements: list[str] = []
        """Those of the current event, apart from the harmless ones."""
        self.harmless: set[str] = set()
        """The statements that need no check. An event that has only these needs no call of `cross`."""
        self._is_own, self._subtransactions = False, 0
        self._max_subtransactions = _MAX_SUBTRANSACTIONS if self.connection.dialect.name == "postgresql" else math.inf

    def note_statement(self, statement: str) -> None:
        if self._is_own:
            return
        effect = effect_of(statement, frozenset())
        if effect is Effect.COMMIT:
            self.refuse_commit()
        if effect is Effect.STATE:
            self._database.expires_at = -math.inf  # it may change the schema
        self._statements.append(statement)
        self.has_state = True

    async def cross(self) -> bool:
        statements, self._statements = self._statements, []
        if self._catalog is None:
            if (reason := self._state_left_by(statements, frozenset())) is not None:
                return self._end(reason)  # the catalog is not needed
            self._subtransactions = 0
            self._catalog = await self._current_catalog()

        catalog = self._catalog
        if (reason := catalog.obstacle or self._state_left_by(statements, catalog.stateful)) is not None:
            return self._end(reason)
        if self._subtransactions >= self._max_subtransactions:
            return False

        if (check := catalog.check) is not None and statements:
            await self._run(lambda: self._query(check))
        elif len(self.harmless) < _MAX_HARMLESS:
            self.harmless.update(one for one in statements if effect_of(one, catalog.stateful) is Effect.NONE)
        self.has_state = False
        return True

    def _end(self, reason: str) -> bool:
        self._database.report(reason)
        return False

    def _state_left_by(self, statements: list[str], stateful: frozenset[str]) -> str | None:
        """Count the event's subtransactions, and describe anything that the next event could see."""
        for statement in statements:
            effect = effect_of(statement, stateful)
            if effect is Effect.STATE:
                return "a handler's statement may have changed settings, a temporary table or the schema"
            self._subtransactions += effect is Effect.SUBTRANSACTION

        connection = self.connection
        if connection.is_driver_used:
            return "a handler has used the driver's own connection, whose statements are not visible"
        if connection.in_nested_transaction() or connection.get_execution_options() != self._options:
            return "a handler has left a savepoint open or changed the execution options"
        return None

    async def _current_catalog(self) -> Catalog:
        database = self._database
        if (now := database.clock()) >= database.expires_at:
            database.catalog = await self._run(lambda: read_catalog(self.connection.dialect.name, self._query))
            database.expires_at = now + _CATALOG_S
        return database.catalog

    async def _run(self, work: Callable[[], Any]) -> Any:
        return work() if self._given is self.connection else await self._given.run_sync(lambda _: work())

    def _query(self, statement: str) -> Sequence[Sequence[Any]]:
        """Run a statement that is not the handler's."""
        self._is_own = True
        try:
            result = self.connection.execute(text(statement.replace(":", r"\:")))
        finally:
            self._is_own = False
        return result.all() if result.returns_rows else ()

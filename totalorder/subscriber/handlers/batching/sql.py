"""The boundary between two events on a connection whose statements are visible.

It reads the text of each statement, and the catalog once a second. So it needs a round trip between events only if the
database has deferred constraints.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

from totalorder.subscriber.handlers.batching.boundaries import Boundary, log_early_end
from totalorder.subscriber.handlers.batching.catalog import Catalog, read_catalog
from totalorder.subscriber.handlers.batching.statements import Effect, effect_of

_CATALOG_S = 1.0
_MAX_HARMLESS = 100
_MAX_SUBTRANSACTIONS = 48
"""PostgreSQL slows down once a transaction has 64. The event that reaches this number may start a few more."""


class Database:
    """What the batches of one call of `run` know about the database. Any thread may replace the catalog."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.report = cache(log_early_end)  # each reason is logged once
        self.catalog = Catalog()
        self.expires_at = -math.inf


class SqlBoundary(Boundary, ABC):
    """A subclass calls `note_statement` before each statement. `dialect` is a name such as "postgresql"."""

    _misses_statements = False
    """Whether a handler can use the driver's connection unnoticed."""

    def __init__(self, database: Database, dialect: str) -> None:
        self._database = database
        self._dialect = dialect
        self._catalog: Catalog | None = None
        self._statements: list[str] = []
        """Those of the current event, apart from the harmless ones."""
        self.harmless: set[str] = set()
        """The statements that need no check. An event that has only these needs no call of `cross`."""
        self._is_own = False
        self._subtransactions = 0
        self._max_subtransactions = _MAX_SUBTRANSACTIONS if dialect == "postgresql" else math.inf

    def note_statement(self, statement: str) -> None:
        """Note what a handler is about to execute. Raises NotShared if that would commit."""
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
        """See Boundary."""
        statements = self._statements
        self._statements = []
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

        if (check := catalog.check) is not None and (statements or self._misses_statements):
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
        return self._connection_state()

    async def _current_catalog(self) -> Catalog:
        database = self._database
        if (now := database.clock()) >= database.expires_at:
            database.catalog = await self._run(lambda: read_catalog(self._dialect, self._query))
            database.expires_at = now + _CATALOG_S
        return database.catalog

    async def _run(self, work: Callable[[], Any]) -> Any:
        """Call a function that uses the connection."""
        return work()

    def _query(self, statement: str) -> Sequence[Sequence[Any]]:
        """Run a statement that is not the handler's."""
        self._is_own = True
        try:
            return self._execute(statement)
        finally:
            self._is_own = False

    @abstractmethod
    def _execute(self, statement: str) -> Sequence[Sequence[Any]]:
        """Return the rows of a statement without parameters."""

    @abstractmethod
    def _connection_state(self) -> str | None:
        """Describe anything that a handler has left in the connection, apart from its statements' effects."""

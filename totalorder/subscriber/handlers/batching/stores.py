"""Selects the boundary for a store's connections."""

import sqlite3
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cached_property
from typing import TYPE_CHECKING, Any

from totalorder.subscriber.handlers.batching.boundaries import Boundary, Reasons, kafka_boundary, sqlite_boundary

if TYPE_CHECKING:
    from totalorder.subscriber.handlers.batching.sqlalchemy import Database


class Boundaries:
    """Creates the boundaries of one call of `run`."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock, self._report = clock, Reasons().report

    def watching(self, connection: Any) -> AbstractContextManager[Boundary]:
        """Watch a handler's connection during a block, which must end before the commit."""
        if isinstance(connection, sqlite3.Connection):
            return sqlite_boundary(self._report, connection)
        if hasattr(connection, "dialect"):
            return self._database.watching(connection)
        return kafka_boundary(connection)

    @cached_property
    def _database(self) -> "Database":
        from totalorder.subscriber.handlers.batching.sqlalchemy import Database  # SQLAlchemy is optional

        return Database(self._clock, self._report)

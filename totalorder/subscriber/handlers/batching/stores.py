"""Selects the boundary for a store's connections."""

import sqlite3
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from totalorder.subscriber.handlers.batching.boundaries import Boundary, Reasons, kafka_boundary, sqlite_boundary
from totalorder.subscriber.handlers.batching.django import django_boundary
from totalorder.subscriber.handlers.batching.sql import Database


class Boundaries:
    """Creates the boundaries of one call of `run`."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._report = Reasons().report
        self._database = Database(clock, self._report)

    def watching(self, connection: Any) -> AbstractContextManager[Boundary]:
        """Watch a handler's connection during a block, which must end before the commit."""
        if isinstance(connection, sqlite3.Connection):
            return sqlite_boundary(self._report, connection)
        if hasattr(connection, "dialect"):
            from totalorder.subscriber.handlers.batching.sqlalchemy import sqlalchemy_boundary  # it is optional

            return sqlalchemy_boundary(self._database, connection)
        if hasattr(connection, "execute_wrapper"):
            return django_boundary(self._database, connection)
        return kafka_boundary(connection)

"""Selects the boundary for a store's connections."""

import sqlite3
from contextlib import AbstractContextManager
from typing import Any

from totalorder.subscriber.handlers.batching.boundaries import Boundary, kafka_boundary, sqlite_boundary
from totalorder.subscriber.handlers.batching.django import django_boundary
from totalorder.subscriber.handlers.batching.sql import Database


def watching(database: Database, connection: Any) -> AbstractContextManager[Boundary]:
    """Watch a handler's connection during a block, which must end before the commit."""
    if isinstance(connection, sqlite3.Connection):
        return sqlite_boundary(database.report, connection)
    if hasattr(connection, "dialect"):
        from totalorder.subscriber.handlers.batching.sqlalchemy import sqlalchemy_boundary  # it is optional

        return sqlalchemy_boundary(database, connection)
    if hasattr(connection, "execute_wrapper"):
        return django_boundary(database, connection)
    return kafka_boundary(connection)

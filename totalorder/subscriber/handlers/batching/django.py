"""The boundary between two events on Django's connection."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from totalorder.subscriber.handlers.batching.boundaries import Boundary
from totalorder.subscriber.handlers.batching.sql import Database, SqlBoundary
from totalorder.subscriber.handlers.batching.statements import OWN_SAVEPOINT

_SAVEPOINT_NAME = re.compile(r'(?<=SAVEPOINT )"s\d+_x\d+"\Z')


@contextmanager
def django_boundary(database: Database, transaction: Any) -> Iterator[Boundary]:
    """Watch a DjangoTransaction."""
    boundary = _DjangoBoundary(database, transaction)
    transaction.watcher = boundary.watch
    try:
        yield boundary
    finally:
        transaction.watcher = None


class _DjangoBoundary(SqlBoundary):
    _misses_statements = True

    def __init__(self, database: Database, transaction: Any) -> None:
        super().__init__(database, transaction.vendor)
        self._transaction = transaction

    def watch(self, statement: str) -> None:
        if statement not in self.harmless:
            self.note_statement(_SAVEPOINT_NAME.sub(OWN_SAVEPOINT, statement))

    async def cross(self) -> bool:
        continues = await super().cross()
        self.has_state = True  # `on_commit` sends no statement
        return continues

    def _connection_state(self) -> str | None:
        if self._transaction.has_callbacks:
            return "a handler has called on_commit, whose callback must run before the next event"
        return None

    def _execute(self, statement: str) -> Sequence[Sequence[Any]]:
        with self._transaction.cursor() as cursor:
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

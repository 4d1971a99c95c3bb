"""Presents Django's `atomic` block as the connection that `run` commits, and runs the store's statements on it."""

import re
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import lru_cache
from typing import Any

from django import db
from django.db import transaction

from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.positions.store import Execute

_PARAMETER = re.compile(r"(?<![:\w]):(\w+)")
_LOCK_SQLITE = "UPDATE totalorder_positions SET nonce = nonce WHERE 0"
"""Waits for the write lock. A transaction that has read first would fail at once if another one has that lock."""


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


class DjangoTransaction:
    """An open `atomic` block in the current thread. All other attributes are those of Django's connection.

    Attributes:
        may_commit: Whether the store has written in it. A handler's commit would lack the position.
    """

    def __init__(self, connection: Any) -> None:
        self.wrapped = connection
        self.is_open, self.may_commit, self._is_committed = True, False, False
        with ExitStack() as block:
            block.enter_context(transaction.atomic(connection.alias))
            connection.on_commit(self._note_commit)
            if connection.vendor == "sqlite":
                executing(connection)(_LOCK_SQLITE, {})
            self._block = block.pop_all()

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
        except Exception:
            if not self._is_committed:
                raise
            LOG.exception("a callback of on_commit has failed; its event is committed, and is not repeated")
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

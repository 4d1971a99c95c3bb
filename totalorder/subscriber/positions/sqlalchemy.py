"""A position store for any database that SQLAlchemy supports (the extra `sqlalchemy`)."""

import sqlite3
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from totalorder.errors import EnvironmentProblem, SettingsError
from totalorder.subscriber.positions.sql_version import check_version
from totalorder.subscriber.positions.store import Execute, PositionStore, Transaction

try:
    from sqlalchemy import BigInteger, Column, Connection, Engine, MetaData, String, Table, inspect, text
    from sqlalchemy.exc import SQLAlchemyError
    from sqlalchemy.pool import QueuePool, SingletonThreadPool, StaticPool
except ImportError as error:
    raise EnvironmentProblem(
        "SqlAlchemyPositions needs the package sqlalchemy",
        remedy="Install the extra from the checkout or URL that totalorder came from: pip install '.[sqlalchemy]'",
    ) from error

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

_WAIT_S = 5.0
_parsed = lru_cache(maxsize=256)(text)
METADATA = MetaData()
_TABLE = Table(
    "totalorder_positions",
    METADATA,
    Column("domain", String(200), primary_key=True),
    Column("subscriber", String(255), primary_key=True),
    Column("place", String(300), nullable=False),
    Column("generation", BigInteger, nullable=False, autoincrement=False),
    Column("nonce", String(64), nullable=False),
)


class SqlAlchemyPositions(PositionStore):
    """Keeps positions in the table `totalorder_positions` of a SQLAlchemy engine's database.

        store = SqlAlchemyPositions(engine)
        with Subscriber(["orders"], id="shop", domain="shop", positions=store) as subscriber:
            for event in subscriber:
                with engine.begin() as connection:  # one transaction
                    connection.execute(…)
                    subscriber.ack(event, within=connection)

    `within` must be a Connection to the same database. For an ORM session, use `session.connection()`. An
    AsyncSubscriber also accepts an AsyncConnection. If another process has locked the row, the store waits for the
    database's lock timeout, or five seconds on PostgreSQL.

    Args:
        engine: The engine of the application's database.
        adopt: Set this once to move an id that had no store to this one. It resumes from the position saved in Kafka.
        async_engine: An AsyncEngine of the same database. `AsyncSubscriber.run` then gives its handler an
            AsyncConnection. The store still uses `engine` for its own statements, in the subscriber's thread.

    Raises:
        SettingsError: `engine` is not an Engine, uses an in-memory database, or shares a single connection.
    """

    _failures = (SQLAlchemyError,)

    def __init__(self, engine: Engine, *, adopt: bool = False, async_engine: "AsyncEngine | None" = None) -> None:
        if not isinstance(engine, Engine):
            raise SettingsError(
                f"engine = {engine!r} is not a sqlalchemy.Engine",
                remedy="Pass the result of create_engine(…). An AsyncEngine goes in async_engine=, in addition",
            )
        if async_engine is not None and not hasattr(async_engine, "sync_engine"):
            raise SettingsError(
                f"async_engine = {async_engine!r} is not an AsyncEngine",
                remedy="Pass the result of create_async_engine(…)",
            )
        if engine.url.get_backend_name() == "sqlite" and engine.url.database in (None, "", ":memory:"):
            raise SettingsError(
                "engine uses an in-memory database", remedy="Use a database file, so that positions survive a restart"
            )
        if isinstance(engine.pool, StaticPool | SingletonThreadPool):
            raise SettingsError(
                "engine shares a single connection: the store's queries would commit the application's transactions",
                remedy="Create the engine without poolclass",
            )
        self._engine, self._async_engine, self.adopt = engine, async_engine, adopt
        self._has_writable_with = engine.dialect.name == "postgresql"

    def __str__(self) -> str:
        return f"the position store {self._engine.url.render_as_string(hide_password=True)}"

    def _prepare(self) -> None:
        try:
            METADATA.create_all(self._engine)
        except SQLAlchemyError:
            # Another process may have created it after the existence check.
            if not self._has_table(_TABLE.name):
                raise
        check_version(self)

    def _has_table(self, name: str, connection: Any = None) -> bool:
        return bool(inspect(connection or self._engine).has_table(name))

    def _max_transactions(self, *, is_async: bool) -> tuple[int | None, str]:
        if self._engine.dialect.name == "sqlite":
            return 1, "SQLite has one writer"
        if is_async and self._async_engine is None:
            return 1, "a blocking connection would stall the other handlers. Pass async_engine= to the store"
        pool = self._async_engine.pool if is_async and self._async_engine is not None else self._engine.pool
        if not isinstance(pool, QueuePool) or not pool.size() or pool._max_overflow < 0:
            return None, ""
        size, own = pool.size() + pool._max_overflow, int(not is_async)
        why = f"the engine's pool has {size} connections{', and the position needs one' * own}. Increase its pool_size"
        return max(1, size - own), why

    @contextmanager
    def _own(self, *, waits: bool) -> Iterator[Execute]:
        with self._engine.begin() as connection:
            # Its default is to wait forever; others use the engine's timeout.
            if connection.dialect.name == "postgresql":
                connection.execute(text(f"SET LOCAL lock_timeout = {round(_WAIT_S * 1000) if waits else 1}"))
            yield _executing(connection)

    def _transaction(self, *, is_async: bool) -> Transaction | Awaitable[Transaction]:
        if is_async and self._async_engine is not None:
            return self._async_transaction(self._async_engine)
        connection = self._engine.connect()
        return Transaction(connection, self._begin(connection))

    async def _async_transaction(self, engine: "AsyncEngine") -> Transaction:
        connection = await engine.connect()
        return Transaction(connection, await connection.run_sync(self._begin))

    def _begin(self, connection: Connection) -> Callable[[], bool]:
        """Start a transaction, and return a check that it is still open. Closes the connection if that fails."""
        try:
            self._within(connection)  # in autocommit mode, the handler's effects would commit without the position
            transaction = connection.begin()
        except BaseException:
            connection.close()
            raise
        return lambda: transaction.is_active

    def _within(self, connection: Any) -> Execute:
        if not isinstance(connection, Connection):
            raise SettingsError(
                f"within = {connection!r} is not a sqlalchemy.Connection",
                remedy="Pass the connection of your transaction. For an ORM session, use session.connection()",
            )
        if _commits_at_once(connection):
            raise SettingsError(
                "within is a connection in autocommit mode",
                remedy="Pass a connection in a transaction, as from engine.begin(), so that effects and position "
                "commit together",
            )
        return _executing(connection)


def _commits_at_once(connection: Connection) -> bool:
    """Return whether autocommit is on, through execution options, the engine or the driver."""
    if connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT":
        return True
    driver: Any = connection.connection.dbapi_connection
    if isinstance(driver, sqlite3.Connection):
        return driver.isolation_level is None and not driver.in_transaction
    getter = getattr(driver, "get_autocommit", None)
    return (getter() if callable(getter) else getattr(driver, "autocommit", False)) is True


def _executing(connection: Connection) -> Execute:
    def execute(statement: str, values: Mapping[str, object]) -> tuple[int, Sequence[Sequence[Any]]]:
        done = connection.execute(_parsed(statement), dict(values))
        return done.rowcount, [tuple(row) for row in done] if done.returns_rows else []

    return execute

"""A replica's database: its engine, its tables, and what its errors mean."""

import sqlite3
from collections.abc import Sequence
from typing import Any, TypeVar

from sqlalchemy import URL, Connection, Engine, create_engine, event, inspect, make_url, text
from sqlalchemy.exc import ArgumentError, DBAPIError, IntegrityError, SQLAlchemyError
from sqlalchemy.orm import Session

from totalorder.errors import EnvironmentProblem, SettingsError, StoreUnavailable
from totalorder.service.requests import OwnTables
from totalorder.service.rows import catalog
from totalorder.service.rows.catalog import Rules
from totalorder.service.rows.tables import Table, models_of
from totalorder.subscriber.event import describe_error

Row = TypeVar("Row")
_RAISED_BY_TRIGGER = "P0001"
_MYSQL_VIOLATIONS = (1644, 3819, 4025)
"""A trigger's SIGNAL, and a CHECK in MySQL and in MariaDB. Drivers do not report these as an IntegrityError."""
_MISSING_VALUES = ("23502", 1048, 1364, "SQLITE_CONSTRAINT_NOTNULL")


class Database:
    """It connects only in its methods.

    Raises:
        SettingsError: The database or a model is unsuitable.
    """

    def __init__(self, given: str | URL | Engine, service: str, models: object, *, create_tables: bool) -> None:
        self.owns_engine = not isinstance(given, Engine)
        self.engine = given if isinstance(given, Engine) else _engine_for(given)
        dialect = self.engine.dialect
        if dialect.name not in catalog.DIALECTS:
            raise SettingsError(f"A service cannot use {dialect.name}", remedy="Use PostgreSQL, SQLite or MariaDB")
        if dialect.is_async:
            raise SettingsError(
                f"A service needs a blocking driver, not {dialect.driver}",
                remedy="It works in its own threads. Use a URL such as postgresql+psycopg://… or sqlite:///…",
            )

        self._service = service
        self._creates_tables = create_tables
        self.tables = [Table(model, dialect.name) for model in models_of(models)]
        self.own = OwnTables(service, dialect.name)

    def replicas(self, connection: Connection) -> list[tuple[str, str]]:
        """Return the domain and the id of each position of this service that the database has."""
        if not inspect(connection).has_table("totalorder_positions"):
            return []
        found = connection.execute(text("SELECT domain, subscriber FROM totalorder_positions"))
        return [(domain, name) for domain, name in found if name.partition(".")[0] == self._service]

    def create_tables(self, connection: Connection, *, is_new: bool) -> None:
        """Create the tables of a replica that has not started yet. Later, an empty table would make it differ."""
        if is_new and self._creates_tables:
            catalog.create_tables(connection, self.tables)
        if not inspect(connection).has_table(self.own.counters.name):
            for table in self.own.all:
                catalog.create_tables(connection, [table])

    def get(self, model: type[Row], key: object) -> Row | None:
        """Return a committed row. Raises StoreUnavailable."""
        table = next((table for table in (*self.tables, *self.own.all) if table.model is model), None)
        if table is None:
            raise SettingsError(f"{model!r:.100} is not among the service's models", remedy="Add it to `models`")
        if (key := table.key_from(key)) is None:
            return None

        try:
            with Session(self.engine) as session:
                return session.get(model, key)
        except (SQLAlchemyError, OSError) as error:
            what = f"The table {table.name} cannot be read: {describe_error(getattr(error, 'orig', error))}"
            raise StoreUnavailable(what, remedy="Try again when the database is available") from error

    def read_rules(self, connection: Connection) -> dict[Table, Rules]:
        """See `catalog.read_rules`."""
        return catalog.read_rules(connection, self.tables) | dict.fromkeys(self.own.all, Rules())


def is_violation(error: BaseException) -> bool:
    """Return whether a constraint or a trigger has refused a change.

    A missing value does not count. The model allows it, so this replica's schema is ahead of its code.
    """
    if not isinstance(error, DBAPIError):
        return False
    codes = _codes_of(error.orig)
    if any(code in _MISSING_VALUES for code in codes):
        return False
    state, number, _ = codes
    is_refusal = state == _RAISED_BY_TRIGGER or str(state).startswith("23") or number in _MYSQL_VIOLATIONS
    return is_refusal or isinstance(error, IntegrityError)


def _codes_of(error: Any) -> Sequence[object]:
    """Return PostgreSQL's code, MariaDB's and SQLite's. Each is None for another database."""
    first = next(iter(error.args), None)
    state = first.get("C") if isinstance(first, dict) else getattr(error, "sqlstate", getattr(error, "pgcode", None))
    number = first if isinstance(first, int) else None
    return None if number else state, number, getattr(error, "sqlite_errorname", None)


def _engine_for(given: str | URL) -> Engine:
    try:
        url = make_url(given)
        if url.drivername == "sqlite+aiosqlite":
            url = url.set(drivername="sqlite")
        engine = create_engine(url)
    except (ArgumentError, ValueError):
        remedy = "Pass an Engine, or a URL such as postgresql+psycopg://user@host/name or sqlite:///name.db"
        raise SettingsError("Invalid database: it is not a SQLAlchemy URL", remedy=remedy) from None
    except ImportError as error:
        raise EnvironmentProblem(f"The database's driver is missing: {error}", remedy="Install it with pip") from None

    if engine.dialect.name == "sqlite":
        event.listen(engine, "connect", _enforce_foreign_keys)
    return engine


def _enforce_foreign_keys(connection: sqlite3.Connection, _record: object) -> None:
    connection.execute("PRAGMA foreign_keys = ON")

"""A replica's database: its engine and its tables."""

import sqlite3
from typing import Any

from sqlalchemy import URL, Connection, Engine, create_engine, event, inspect, make_url, select, text
from sqlalchemy.exc import ArgumentError, SQLAlchemyError
from sqlalchemy.orm import Session

from totalorder.errors import EnvironmentProblem, SettingsError, StoreUnavailable
from totalorder.service.bookkeeping.own_tables import OwnTables
from totalorder.service.bookkeeping.wholeness import check_whole
from totalorder.service.rows import catalog
from totalorder.service.rows.catalog import Constraints, SchemaBehind
from totalorder.service.rows.columns import WrongType
from totalorder.service.rows.models import Models
from totalorder.service.rows.tables import Table
from totalorder.service.settings import Settings
from totalorder.subscriber.event import describe_error


class Database:
    """It connects only in its methods.

    Attributes:
        lack: The migration that was missing when the schema was last read, if one was. Any thread may read it.

    Raises:
        SettingsError: The database or a model is unsuitable.
    """

    def __init__(
        self, given: str | URL | Engine, settings: Settings, models: object, *, create_tables: bool, **options: Any
    ) -> None:
        """`options` are those of Models."""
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
        if self.engine.get_execution_options().get("schema_translate_map"):
            remedy = "Name the schema in the models, or set the connection's search_path"
            raise SettingsError("A service cannot use an Engine with a schema_translate_map", remedy=remedy)

        self.lack = ""
        self._service = settings.name
        self._creates_tables = create_tables
        self.models = Models(models, dialect.name, **options)
        self.tables = list(self.models.tables.values())
        self.own = OwnTables(settings.name, dialect.name, has_outbox=bool(settings.outputs), models=self.tables)

    def replicas(self, connection: Connection) -> list[tuple[str, str]]:
        """Return the domain and the id of each position of this service that the database has."""
        if not inspect(connection).has_table("totalorder_positions"):
            return []
        found = connection.execute(text("SELECT domain, subscriber FROM totalorder_positions"))
        return [(domain, name) for domain, name in found if name.partition(".")[0] == self._service]

    def create_tables(self, connection: Connection, *, is_new: bool) -> None:
        """Create the missing tables. Raises StateError if an empty one would make the replica differ."""
        if is_new and self._creates_tables:
            catalog.create_tables(connection, self.tables)
        if not is_new and any(inspect(connection).has_table(table.name) for table in self.own.all):
            check_whole(connection, self.own)
        catalog.create_tables(connection, self.own.all)
        self.own.upgrade(connection)

    def counter(self, connection: Connection, name: str) -> int:
        """Return a counter's value."""
        columns = self.own.counters.sql.c
        return connection.scalar(select(columns.value).where(columns.name == name)) or 0

    def check_outbox(self, connection: Connection) -> None:
        """Refuse settings that would leave outputs unpublished."""
        table = self.own.outbox
        is_unused = table not in self.own.all and inspect(connection).has_table(table.name)
        if is_unused and connection.execute(select(*table.sql.primary_key).limit(1)).first():
            raise SettingsError(
                f"Missing argument: outputs. The table {table.name} still has rows",
                remedy="Pass outputs until that table is empty",
            )

    def allow_readers(self) -> None:
        """Make SQLite commit while another connection reads, as the outbox's and a comparison's do."""
        if self.engine.dialect.name == "sqlite":
            pooled = self.engine.raw_connection()  # an Engine's listener may start a transaction, which would forbid it
            try:
                pooled.cursor().execute("PRAGMA journal_mode = WAL")
            except sqlite3.OperationalError as error:
                raise StoreUnavailable(f"SQLite cannot change to WAL mode: {error}") from error
            finally:
                pooled.close()

    def get[Row](self, model: type[Row], key: object) -> Row | None:
        """Return a committed row. Raises StoreUnavailable."""
        table = next((table for table in (*self.tables, *self.own.all) if table.model is model), None)
        if table is None and model not in self.models.by_class:
            raise SettingsError(f"{model!r:.100} is not among the service's models", remedy="Add it to `models`")
        try:
            if table is not None and table.is_exact and (key := table.key_from(key)) is None:
                return None
        except WrongType as error:
            raise SettingsError(error.what, remedy="Pass a key of the column's type") from None

        try:
            with Session(self.engine) as session:
                return session.get(model, key)
        except (SQLAlchemyError, OSError) as error:
            what = f"{model.__name__} cannot be read: {describe_error(getattr(error, 'orig', error))}"
            raise StoreUnavailable(what, remedy="Try again when the database is available") from error

    def read_constraints(self, connection: Connection) -> dict[Table, Constraints]:
        """See `catalog.read_constraints`."""
        try:
            found = catalog.read_constraints(connection, self.tables)
        except SchemaBehind as behind:
            self.lack = behind.what
            raise
        self.lack = ""
        return found


def _engine_for(given: str | URL) -> Engine:
    try:
        url = make_url(given)
        if url.drivername == "sqlite+aiosqlite":
            url = url.set(drivername="sqlite")
        engine = create_engine(url, hide_parameters=True)
    except ArgumentError, ValueError:
        remedy = "Pass an Engine, or a URL such as postgresql+psycopg://user@host/name or sqlite:///name.db"
        raise SettingsError("Invalid database: it is not a SQLAlchemy URL", remedy=remedy) from None
    except ImportError as error:
        raise EnvironmentProblem(f"The database's driver is missing: {error}", remedy="Install it with pip") from None

    if engine.dialect.name == "sqlite":
        event.listen(engine, "connect", _enforce_foreign_keys)
    return engine


def _enforce_foreign_keys(connection: sqlite3.Connection, _record: object) -> None:
    connection.execute("PRAGMA foreign_keys = ON")

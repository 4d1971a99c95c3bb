"""Reads a replica's rows from a snapshot, in a form that is the same for PostgreSQL, SQLite and MariaDB."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from sqlalchemy import ColumnElement, Connection, Dialect, Engine, select, type_coerce
from sqlalchemy.types import UserDefinedType

from totalorder.errors import StateError
from totalorder.service.rows.catalog import EXACT_VALUES
from totalorder.service.rows.tables import Field, Table
from totalorder.subscriber.positions.sqlalchemy_pools import Connections

_CHUNK_ROWS = 200
"""A chunk takes about a millisecond. The thread that applies events waits that long for the GIL, many times over."""
_BOOLEANS = {0: False, 1: True}
"""SQLAlchemy would take any other value for true."""


@contextmanager
def snapshot_of(engine: Engine) -> Iterator[Connection]:
    """Yield a connection that sees exactly the commits so far, and blocks no writer. It is not from a shared pool."""
    connections = Connections(engine)
    connections.reserve()
    try:
        connection = connections.connect()
        try:
            _begin(connection)
            yield connection
        finally:
            connection.invalidate()  # a rollback on MariaDB would first read all remaining rows
            connection.close()
    finally:
        connections.release()


def _begin(connection: Connection) -> None:
    if connection.dialect.name != "sqlite":
        connection.execution_options(isolation_level="REPEATABLE READ")
        is_postgresql = connection.dialect.name == "postgresql"
        connection.exec_driver_sql(EXACT_VALUES if is_postgresql else "START TRANSACTION WITH CONSISTENT SNAPSHOT")
        return

    if connection.exec_driver_sql("PRAGMA journal_mode").scalar() != "wal":
        raise StateError("SQLite is not in WAL mode, so a scan would block the service")
    driver: Any = connection.connection.driver_connection
    driver.rollback()  # a listener of the application may have taken the write lock
    if not driver.in_transaction:
        driver.execute("BEGIN")
    driver.execute("SELECT count(*) FROM sqlite_master").fetchall()


def chunks_of(
    connection: Connection, table: Table, *conditions: ColumnElement[bool], without: Sequence[str] = ()
) -> Iterator[Sequence[Sequence[str | None]]]:
    """Stream a table's rows as cells: those of the key and then the others, each in the order of the columns' names."""
    fields = [field for field in table.fields if field.name not in without]
    fields.sort(key=lambda field: (field not in table.key_fields, field.column.name))
    query = select(*(type_coerce(field.column, _Cell(field)) for field in fields)).where(*conditions)
    return connection.execute(query, execution_options={"yield_per": _CHUNK_ROWS}).partitions(_CHUNK_ROWS)


class _Cell(UserDefinedType[str]):
    """Reads a value as "column=stored form". The column's own type would fail the query at a wrong value."""

    cache_ok = False

    def __init__(self, field: Field) -> None:
        self.field = field  # SQLAlchemy copies a type by the names of its arguments

    def result_processor(self, dialect: Dialect, coltype: object) -> Callable[[Any], str | None]:
        codec = self.field.codec
        name = self.field.column.name
        store = codec.store
        read: Callable[[Any], Any] | None = self.field.type.dialect_impl(dialect).result_processor(dialect, coltype)
        if codec.kind == "boolean":
            read = _BOOLEANS.__getitem__

        def cell(raw: Any) -> str | None:
            try:
                value = raw if read is None or raw is None else read(raw)
                if value is None:
                    return None
                stored = store(value)
            except Exception:  # no handler can have written it
                return f"{name}!{raw!a}"
            return f"{name}={stored.hex() if type(stored) is bytes else stored}"

        return cell

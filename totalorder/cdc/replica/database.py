"""Connects to a target, and chooses and checks its tables."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from sqlalchemy import URL, Engine, create_engine, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError

from totalorder.cdc.replica.postgres import PostgresTarget
from totalorder.cdc.replica.sqlite import SqliteTarget
from totalorder.cdc.replica.tables import Dependencies, Table, qualified
from totalorder.cdc.replica.target import Target, message_of
from totalorder.common.text import few
from totalorder.common.user_input import user_path
from totalorder.errors import SettingsError, StoreUnavailable

_URL = "Write postgresql://USER@HOST:PORT/DATABASE"
_OWN_TABLES = "totalorder_"
_MAX_NAMED = 10
_POSTGRES_DEFAULTS = {"connect_timeout": "60", "application_name": "totalorder", "client_encoding": "utf8"}
_POSTGRES_DEFAULTS |= {"keepalives_idle": "30", "keepalives_interval": "10", "keepalives_count": "3"}


def _engine_of(text: str, role: str) -> Engine:
    flag, urls = ("--source", _URL) if role == "source" else ("--to", f"{_URL} or sqlite:///FILE")
    try:
        url = make_url(text)
    except ArgumentError, ValueError:
        raise SettingsError(f"Invalid {role}: {flag} is not a database URL", remedy=urls) from None
    if url.drivername in ("postgres", "postgresql", "postgresql+psycopg"):
        return create_engine(url.set(drivername="postgresql+psycopg", query={**_POSTGRES_DEFAULTS, **url.query}))
    if role == "source" or url.drivername not in ("sqlite", "sqlite+pysqlite"):
        raise SettingsError(f"Unsupported {role}: {url.drivername}", remedy=urls)
    path = user_path(url.database) if url.database else Path()
    if url.host or url.query or not path.is_file():
        raise SettingsError(
            f"No such database file: {url.render_as_string()}",
            remedy="Create it with the tables to replicate. An absolute path starts with sqlite:////",
        )
    return create_engine(URL.create("sqlite", database=str(path)))


@contextmanager
def connected(url: str, *, foreign_keys: bool = True, role: str = "target") -> Iterator[Target]:
    """Connects to a target or source. Raises SettingsError for a wrong URL, and StoreUnavailable if it fails."""
    engine = _engine_of(url, role)
    try:
        with engine.connect() as connection:
            kind = SqliteTarget if engine.name == "sqlite" else PostgresTarget
            yield kind(connection, foreign_keys=foreign_keys)
    except DBAPIError as error:
        raise StoreUnavailable(
            f"The {role} {engine.url.set(query={}).render_as_string()} failed: {message_of(error)}",
            remedy="Correct the cause, and start again. Nothing is lost",
        ) from None
    finally:
        engine.dispose()


def choose_tables(target: Target, names: Iterable[str] = ()) -> tuple[dict[str, Table], list[str]]:
    """Returns the tables to replicate, parents first, and the problems that prevent it, each with its remedy.

    Without `names`, these are all tables. A partitioned table counts as its partitions, as it does for the connector.
    """
    found = {table.name: table for table in target.read_tables() if not table.path[-1].startswith(_OWN_TABLES)}
    wanted = list(map(qualified, names))
    problems = [
        f"The target has no table {name}. Create it, or correct --table" for name in wanted if name not in found
    ]
    if not found:
        problems.append("The target has no tables. Create the ones to replicate, as with pg_dump --schema-only")
    chosen = {name: table for name, table in found.items() if (name in wanted if wanted else not table.is_partitioned)}
    for name, table in chosen.items():
        if not table.is_writable:
            problems.append(f"This user may not change {name}. Grant it SELECT, INSERT, UPDATE and DELETE")
        if table.triggers:
            problems.append(
                f"{name} has triggers that would repeat the source's work: {few(table.triggers, _MAX_NAMED)}. Run "
                "ALTER TABLE … DISABLE TRIGGER USER, or ENABLE ALWAYS TRIGGER for one that is meant for the replica"
                + (". For a rule, use DISABLE RULE" if table.triggers[-1].startswith("the rule ") else "")
            )
    return {name: chosen[name] for name in Dependencies(chosen).order}, problems

"""What `totalorder service check-backup` does. It finds the mistakes that a replica's start does not refuse."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.exc import SQLAlchemyError

from totalorder.errors import SettingsError, StateError, StoreUnavailable
from totalorder.service.bookkeeping.wholeness import COPY_WHOLE, check_whole
from totalorder.service.commands.channel import open_channel
from totalorder.service.settings import Settings
from totalorder.service.worker.database import Database
from totalorder.subscriber.event import describe_error


def check_backup(name: str, topic: str | None, url: str, replica: str, **where: Any) -> str:
    """Return the subscriber id whose position a restored database has. Raises Error unless `replica` can start on it.

    `where` has arguments of `open_channel`. Nothing is changed or published.
    """
    settings = _settings(name, replica)
    with open_channel(name, topic, **where) as channel:
        in_use = channel.replicas

    with reading(name, url) as (database, connection):
        source = _only(sorted({each for _, each in database.replicas(connection)}), name)
        check_whole(connection, database.own)
    if settings.id in (*in_use, source):
        what = f"Name is in use: a worker of {settings.id!r} would be a standby of that replica, on another database"
        raise StateError(what, remedy=f"Choose a new name. The service has {', '.join(in_use)}")
    return source


def _settings(name: str, replica: str | None) -> Settings:
    unused: dict[str, Any] = {"batch_size": 1, "keep_requests_s": 1, "max_waiting": 1, "collector": None}
    return Settings(name=name, replica=replica, options={"domain": "unused"}, **unused)


@contextmanager
def reading(name: str, url: str) -> Iterator[tuple[Database, Connection]]:
    """Connect to a replica's database without its models. Raises SettingsError or StoreUnavailable."""
    database = Database(url, _settings(name, None), [], create_tables=False)
    engine = database.engine
    if engine.dialect.name == "sqlite" and not Path(engine.url.database or "").is_file():
        raise SettingsError("--database names no existing file", remedy="Check the path, or restore the backup first")
    try:
        with engine.connect() as connection:
            yield database, connection
    except (SQLAlchemyError, OSError) as error:
        what = f"The database cannot be read: {describe_error(getattr(error, 'orig', error))}"
        raise StoreUnavailable(what, remedy="Check --database") from None
    finally:
        engine.dispose()


def _only(ids: list[str], name: str) -> str:
    if not ids:
        raise StateError(f"Not a backup of {name!r}: the database has no position of that service", remedy=COPY_WHOLE)
    if len(ids) > 1:
        what = f"Ambiguous backup: the database has the positions of {' and '.join(ids)}"
        raise StateError(what, remedy="In the copy, delete the row of totalorder_positions that is not in use")
    return ids[0]

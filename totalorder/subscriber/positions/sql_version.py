"""Records and checks the schema version of the table `totalorder_positions`.

The version is a row in the table `totalorder_schema`, because applications may query the positions table themselves. A
database without that row has version 1. An application that may not create tables therefore works without it.

Version 2 adds the table `totalorder_marks`. A database gets it only at the first `run` with `concurrency`, because
releases that would ignore the marks refuse it.
"""

from contextlib import suppress

from totalorder.errors import StateError
from totalorder.subscriber.positions.store import PositionStore

VERSION = 2
_ROW = {"name": "totalorder_positions", "version": 1}
_READ = "SELECT version FROM totalorder_schema WHERE name = :name"
_CREATE = "CREATE TABLE totalorder_schema (name VARCHAR(64) NOT NULL PRIMARY KEY, version INTEGER NOT NULL)"
_UPDATE = "UPDATE totalorder_schema SET version = :version WHERE name = :name AND version < :version"
_INSERT = "INSERT INTO totalorder_schema (name, version) VALUES (:name, :version)"


def check_version(store: PositionStore) -> None:
    """Raise StateError if the table has an unknown version. If it has none, try to record version 1."""
    version = None
    with suppress(*store._failures), store._own(waits=True) as execute:
        version = next((row[0] for row in execute(_READ, {"name": _ROW["name"]})[1]), None)
    if version is None:
        for statement, values in ((_CREATE, {}), (_INSERT, _ROW)):
            with suppress(*store._failures), store._own(waits=False) as execute:
                execute(statement, values)
    elif version not in (1, VERSION):
        raise StateError(
            f"Unsupported position table: {store} has schema version {version!r}, but this release reads 1 "
            f"and {VERSION}",
            remedy="Use the release that last changed the table, or a later one",
        )


def require_marks_version(store: PositionStore) -> None:
    """Record the version that allows marks, unless the database has it. The driver's errors propagate."""
    with store._own(waits=True) as execute:
        found = execute(_READ, {"name": _ROW["name"]})[1]
        if not found or found[0][0] < VERSION:
            execute(_UPDATE if found else _INSERT, _ROW | {"version": VERSION})

"""Finds where a database comes from, and checks one that has applied no event yet."""

from typing import NamedTuple

from sqlalchemy import Connection, func, inspect, select

from totalorder.errors import StateError
from totalorder.service.batches.program import Program
from totalorder.service.bookkeeping.wholeness import COPY_WHOLE
from totalorder.service.comparison.hashes import Selection, Summary
from totalorder.service.comparison.snapshot import chunks_of
from totalorder.service.history.event_keys import hash_of
from totalorder.service.history.records import Origin, Status, Topics
from totalorder.service.rows.catalog import SchemaBehind
from totalorder.service.worker.database import Database

FROM_BACKUP = "Start it from a backup of another replica (docs/operations/replicas.md#add-a-replica)"
_FIRST = "the first event"
_NO_ROWS = 0


class Start(NamedTuple):
    """Where a database comes from, and which topics it has in force."""

    origin: Origin
    topics: Topics


def start_of(connection: Connection, program: Program, database: Database, known: list[Status], now_ms: int) -> Start:
    """Return a database's start. `known` has the history's statuses. Raises StateError if a new one would differ."""
    origin = database.own.load(connection, Origin)
    topics = database.own.load(connection, Topics)
    if origin is not None and topics is not None:
        return Start(origin, topics)

    settings = program.settings
    has_position = bool(database.replicas(connection))
    has_counters = connection.execute(select(database.own.counters.sql.c.name).limit(1)).first() is not None
    is_upgraded = has_counters or (has_position and not settings.digests)
    origin = Origin(
        at_ms=now_ms,
        by=settings.id,
        start=_FIRST if settings.is_from_start else str(settings.options["initial"]),
        rows=None if is_upgraded else _hash_of_rows(connection, database),
        is_upgraded=is_upgraded,
        first_id=0 if is_upgraded else _highest_key(connection, database),
        topics=Topics(handled=tuple(sorted(program.handlers)), own=settings.own_topic),
    )
    first = min((status.origin for status in known), key=lambda each: (each.at_ms, each.by), default=None)
    if is_upgraded or first is None:
        return Start(origin, origin.topics)

    what = f"Unknown state: {settings.id!r} has applied no event, and"
    if has_position and origin.rows not in (None, _NO_ROWS, first.rows):
        raise StateError(f"{what} has rows and a position, so it has lost its own tables", remedy=COPY_WHOLE)
    if len({origin.rows, first.rows} - {None}) > 1:
        has = "no rows" if origin.rows == _NO_ROWS else "other rows"
        raise StateError(f"{what} has {has}, unlike {first.by!r} when the service started", remedy=FROM_BACKUP)
    is_same_start = origin.start == (_FIRST if first.is_upgraded else first.start) != "now"
    if not is_same_start and (first.is_upgraded or any(status.has_applied for status in known)):
        raise StateError(
            f"{what} would start at {origin.start}, at another event than {first.by!r}", remedy=FROM_BACKUP
        )
    return Start(origin.model_copy(update={"first_id": first.first_id}), first.topics)


def _highest_key(connection: Connection, database: Database) -> int:
    """Return the highest integer key of the tables that `next_id` may number."""
    tables = [
        table
        for table in database.tables
        if table.key_type is int and inspect(connection).has_table(table.sql.name, table.sql.schema)
    ]
    keys = [table.key_fields[0] for table in tables if table.key_fields[0] not in table.numbered]
    return max([0, *(connection.scalar(select(func.max(key.column))) or 0 for key in keys)])


def _hash_of_rows(connection: Connection, database: Database) -> int | None:
    """Return a hash that is the same on each kind of database, or None while a migration is missing."""
    try:
        database.read_constraints(connection)
    except SchemaBehind:
        return None if any(inspect(connection).has_table(table.name) for table in database.tables) else _NO_ROWS

    summary = Summary(Selection())
    for table in database.tables:
        for chunk in chunks_of(connection, table):
            summary.add(table.name, len(table.key_fields), chunk)
    tables = summary.sums()["tables"]
    return hash_of(sorted(tables.items())) if tables else _NO_ROWS

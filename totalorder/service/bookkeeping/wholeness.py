"""Detects a database that has lost some of the service's own tables, as a partial backup has."""

from sqlalchemy import Connection, inspect, select

from totalorder.errors import StateError
from totalorder.service.bookkeeping.own_tables import LAST_OUTPUT, LAST_TIMER, OwnTables

COPY_WHOLE = "Copy a replica's whole database, with the tables totalorder_*"


def check_whole(connection: Connection, own: OwnTables) -> None:
    """Raise StateError if a database that the service has run on lacks its tables or their counters.

    The counters show which tables the service has used, so it does not matter which of them `own.all` has.
    """
    inspector = inspect(connection)
    if missing := [table.name for table in (own.requests, own.counters) if not inspector.has_table(table.name)]:
        raise _incomplete(f"it lacks {' and '.join(missing)}")

    columns = own.counters.sql.c
    counters = {row.name: row.value for row in connection.execute(select(columns.name, columns.value))}
    if not counters and connection.execute(select(own.requests.sql.c.id).limit(1)).first():
        raise _incomplete(f"{own.counters.name} is empty, although {own.requests.name} has rows")

    uses = (own.timers, LAST_TIMER, "set timers"), (own.outbox, LAST_OUTPUT, "published outputs")
    for table, counter, use in uses:
        if counters.get(counter) and not inspector.has_table(table.name):
            raise _incomplete(f"it lacks {table.name}, although the service has {use}")


def _incomplete(why: str) -> StateError:
    return StateError(f"Database is incomplete: {why}", remedy=COPY_WHOLE)

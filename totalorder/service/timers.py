"""A service's timers. A timer is a row, and fires at the first tick in the order whose time has reached it.

Handlers cannot read timers, so a batch writes them without loading any.
"""

import re

from sqlalchemy import Connection, func, select

from totalorder.errors import EventRejected, SettingsError
from totalorder.service.own_tables import LAST_TIMER, Counters
from totalorder.service.rows import statements
from totalorder.service.rows.tables import Stored, Table
from totalorder.service.rows.workspace import Workspace

MAX_PER_TICK = 1_000
"""The others fire at the next tick. Replicas must agree on it, so it is part of the tick's format."""
MAX_KEY_BYTES = 400
_NAME = re.compile(r"[\w.-]{1,64}", re.ASCII)


def check_timer_name(name: object) -> None:
    """Raise SettingsError unless this can be the name of a timer."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        remedy = 'Use 1 to 64 characters from A-Z a-z 0-9 . _ -, as in @service.on_timer("expiry")'
        raise SettingsError(f"Invalid timer name: {name!r:.100}", remedy=remedy)


def timer_id(name: str, key: bytes) -> str:
    """Return the primary key of a timer whose own key is this JSON. Raises EventRejected."""
    if len(key) > MAX_KEY_BYTES:
        raise EventRejected(f"A timer's key has more than {MAX_KEY_BYTES} bytes", kind="ConstraintViolated")
    return f"{name}:{key.decode()}"


def name_and_key(timer: str) -> tuple[str, bytes]:
    """Return the arguments of `timer_id`."""
    name, _, key = timer.partition(":")
    return name, key.encode()


def next_due_ms(connection: Connection, table: Table) -> int | None:
    """Return the time of the first timer, if there is one."""
    due_ms: int | None = connection.scalar(select(func.min(table.sql.c.due_ms)))
    return due_ms


class TimerLog:
    """The timers of one transaction.

    Attributes:
        changed: The new row of each timer that was set and is not written yet, or None if it was cancelled or fired.
        is_used: Whether the first timer may now be another one.
    """

    def __init__(self, workspace: Workspace, table: Table, counters: Counters) -> None:
        self._workspace = workspace
        self._table = table
        self._counters = counters.values
        self.changed: dict[str, Stored | None] = {}
        self.is_used = False

    def put(self, timer: str, due_ms: int | None) -> None:
        """Set a timer, or remove it if the time is None."""
        self.is_used = True
        if due_ms is None:
            self.changed[timer] = None
        else:
            self._counters[LAST_TIMER] += 1
            self.changed[timer] = {"id": timer, "due_ms": due_ms, "number": self._counters[LAST_TIMER]}

    def due(self, time_ms: int) -> list[str]:
        """Return the timers of a tick, by their time, and then in the order in which they were set."""
        self.write()
        columns = self._table.sql.c
        query = select(columns.id).where(columns.due_ms <= time_ms).order_by(columns.due_ms, columns.number)
        return list(self._workspace.connection.scalars(query.limit(MAX_PER_TICK)))

    def write(self) -> None:
        """Write the changes."""
        old = [{"id": timer} for timer in self.changed]
        new = [row for row in self.changed.values() if row is not None]
        self.changed.clear()
        for action, rows in (("delete", old), ("insert", new)):
            if rows:
                statements.write(self._workspace.connection, self._table, action, (), rows, in_order=False)

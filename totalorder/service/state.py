"""`State`: the tables as one event's handler sees them."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, NoReturn, TypeVar

from sqlalchemy import NestedTransaction, Select

from totalorder.errors import Error, EventRejected
from totalorder.service.handlers import Handler
from totalorder.service.outbox import encode_output
from totalorder.service.rows import queries
from totalorder.service.rows.plain import Plain, unavailable
from totalorder.service.rows.tables import Stored, Table
from totalorder.service.rows.workspace import Change, Rows, Workspace
from totalorder.service.timers import TimerId, timer_id
from totalorder.service.values import check_own_reading, checked_json
from totalorder.subscriber.event import Event

Row = TypeVar("Row")
T = TypeVar("T")
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MAX_TIME_MS = 253_370_764_799_999
"""The end of the year 9998. A producer can give a record any timestamp."""
_UNKNOWN: Any = object()
_new = object.__new__
Effect = bytes | tuple[TimerId, int | None]
"""An encoded output, or a timer's id and its time, which is None if the timer is cancelled."""


class Interrupt(BaseException):
    """Ends a handler's call early. `except Exception` does not catch it, and catching it anyway changes nothing."""


class State:
    """The service's tables after all earlier events. A handler gets it as its second argument.

    Rows are instances of your models. Change one by assigning to its attributes. The changes take effect when the
    handler returns, and are dropped if it raises. A row is valid only until then, and has no relationships. If the
    changes violate a constraint, such as a foreign key, the event is rejected after the handler has returned.

    For a test of a handler, `totalorder.testing.make_state` creates one without a database.
    """

    __slots__ = ("_by_class", "_effects", "_open", "_run", "_savepoint", "_workspace", "_written")

    def __init__(self, workspace: Workspace, run: "Run") -> None:
        self._workspace = workspace
        self._by_class = workspace.by_class
        self._run = run
        self._open: dict[tuple[Rows, Any], list[Any]] = {}
        """For each key that the handler has a row of: that row, or None after `delete`, and the workspace's version."""
        self._savepoint: NestedTransaction | None = None
        """Set if a query has needed this event's own changes to be written."""
        self._written: dict[tuple[Rows, Any], Stored | None] = {}
        """For each of those changes, the row before the event."""
        self._effects: list[Effect] = []

    @property
    def event(self) -> Event:
        """The event. Its offset, position and tag differ between replicas, so do not store them."""
        return self._run.event()

    @property
    def time(self) -> datetime:
        """The timestamp of the event's record, in UTC. Use it instead of the clock. A later event's can be earlier."""
        return EPOCH + timedelta(milliseconds=self._time_ms())

    def _time_ms(self) -> int:
        time_ms = self._run.time_ms()
        return 0 if time_ms < 0 else time_ms if time_ms < _MAX_TIME_MS else _MAX_TIME_MS

    @property
    def rules(self) -> int:
        """The version of the rules for this event. It is 1 until `totalorder service switch` raises it."""
        return self._run.rules()

    def next_id(self) -> int:
        """Return the service's next number, from 1. It is the same on every replica.

        It replaces a sequence, so declare an integer primary key with `autoincrement=False`.
        """
        return self._run.next_id(self)

    def get(self, model: type[Row], key: object) -> Row | None:
        """Return the row with a primary key, or None.

        Args:
            model: The model.
            key: The primary key, or a tuple if it has several columns.

        Raises:
            Error: The key has the wrong type.
        """
        rows = self._by_class.get(model) or self._workspace.rows_of(model)
        table = rows.table
        if type(key) is not table.key_type and (key := table.key_from(key)) is None:
            return None
        if (opened := self._open.get((rows, key))) is not None:
            return opened[0]  # type: ignore[no-any-return]

        if (stored := rows.known.get(key, _UNKNOWN)) is _UNKNOWN:
            stored = self._load(rows, key)
        if stored is None:
            return None

        row: Row = _new(table.row_class)
        row.__dict__ = stored.copy()
        if table.shows:
            _show(table, stored, row)
        self._open[rows, key] = [row, stored]
        return row

    def add(self, row: Row) -> Row:
        """Add a new row, and return it.

        Raises:
            EventRejected: A row with its primary key exists, or the key is invalid.
        """
        rows = self._by_class.get(type(row)) or self._workspace.rows_of(type(row))
        table, values = rows.table, row.__dict__
        for name, default in table.defaults:
            if values.get(name) is None:
                values[name] = default()
        if type(key := values.get(table.key_name)) is not table.key_type:
            key = table.new_key(row)

        if (opened := self._open.get((rows, key))) is not None:
            if opened[0] is None or opened[0] is row:
                opened[0] = row
                return row
        elif (stored := rows.known.get(key, _UNKNOWN)) is None or (
            stored is _UNKNOWN and self._load(rows, key, is_new=True) is None
        ):
            self._open[rows, key] = [row, None]
            return row
        raise EventRejected(f"The table {table.name} already has a row with this key", kind="ConstraintViolated")

    def delete(self, row: object) -> None:
        """Delete a row that `get`, `add` or `query` has returned."""
        rows = self._by_class.get(type(row)) or self._workspace.rows_of(type(row))
        opened = self._open.get((rows, rows.table.new_key(row)))
        if opened is None or (opened[0] is not row and opened[0] is not None):
            raise Error("state.delete() needs a row of this event", remedy="Get it with state.get() or state.query()")
        opened[0] = None

    def query(self, statement: Select[Any]) -> list[Any]:
        """Run a SELECT, which sees this event's changes so far. It costs a round trip, so prefer `get`.

        The primary key, or else the selected columns, are added to its ORDER BY. So the order is always the same.

        Args:
            statement: It selects one model or any columns, and may have joins, subqueries and a limit. It reads only
                the service's models, and calls only abs, coalesce, count, length, max, min, nullif and sum.

        Returns:
            The model's rows, or a tuple for each record if it selects columns.
        """
        if self._run.is_dry:
            self._run.interrupt()
        query = self._workspace.prepare(statement)
        changes = self._changes()
        found = self._guarded(lambda: self._query(query, changes))
        if query.table is None:
            return [tuple(map(queries.in_utc, record)) for record in found]
        return [self.get(query.table.model, key) for key in found]

    # --- timers and outputs -------------------------------------------------------------------------------------------

    def set_timer(self, name: str, key: object, at: datetime | timedelta) -> None:
        """Make the handler of `Service.on_timer` run once, at a later place in the order.

        Args:
            name: The name of that handler.
            key: Its payload, of up to 400 bytes as JSON. A timer replaces an earlier one with its name and an equal
                key.
            at: The time, or how long after `time`. A naive time counts as UTC.

        Raises:
            EventRejected: The key is too long, or does not have the type that the handler takes.
            Error: JSON would change the key, which has a secret or a field with a one-way alias.
        """
        if isinstance(at, timedelta):
            due_ms = self._time_ms() + _rounded_up_ms(at)
        elif isinstance(at, datetime):
            due_ms = _rounded_up_ms((at if at.utcoffset() is not None else at.replace(tzinfo=UTC)) - EPOCH)
        else:
            raise Error(f"Invalid time of a timer: {at!r:.100}", remedy="Pass a datetime or a timedelta")
        self._effects.append((self._timer_id(name, key), due_ms))

    def cancel_timer(self, name: str, key: object) -> None:
        """Remove the timer with this name and key, if there is one. It has the errors of `set_timer`."""
        self._effects.append((self._timer_id(name, key), None))

    def _timer_id(self, name: str, key: object) -> TimerId:
        encoded = checked_json(key, "The timer's key", is_public=False)
        self._run.check_timer(name, encoded)
        if type(key) is not str:
            check_own_reading(key, "The timer's key")
        return timer_id(name, key, encoded)

    def publish(
        self,
        topic: str,
        payload: object,
        *,
        key: str | bytes | None = None,
        headers: Mapping[str, str | bytes | None] | Iterable[tuple[str, str | bytes | None]] = (),
    ) -> None:
        """Publish an event if this one is applied. It appears in Kafka once, however many replicas run.

        Args:
            topic: One of the service's `outputs`.
            payload: It is published as JSON, or unchanged if it is `bytes` or None.
            key: The record's key. Events with the same topic and key keep their order.
            headers: The record's headers.

        Raises:
            EventRejected: The event has more than 1,000,000 bytes.
            Error: JSON would change the payload, which has a secret or a number that is not finite.
        """
        reader = self._run.check_output(topic)
        if payload is None or isinstance(payload, bytes):
            value = payload
        else:
            value = checked_json(payload, "The output", is_public=True)
            if reader is not None:
                reader.check_arrival(payload, value, "The output")
        self._effects.append(encode_output(topic, _as_bytes(key), value, _as_pairs(headers) if headers else ()))

    # --- the workspace ------------------------------------------------------------------------------------------------

    def _load(self, rows: Rows, key: Any, *, is_new: bool = False) -> Stored | None:
        """Return a row that is not known yet. A dry run ends instead, unless it has added that row."""
        self._run.note_miss(rows, key)
        if not self._run.is_dry:
            self._guarded(lambda: self._workspace.load(rows, [key]))
            return rows.known[key]
        if not is_new:
            self._run.interrupt()
        return None

    def _guarded(self, work: Callable[[], T]) -> T:
        """Keep the database's errors from the handler. If it caught one, its result would depend on an outage."""
        try:
            return work()
        except Exception as error:
            self._run.interrupt(error)

    def _query(self, query: queries.Query, changes: list[Change]) -> Any:
        workspace = self._workspace
        if changes:
            self._savepoint = self._savepoint or workspace.savepoint()
            workspace.apply(changes)
            for rows, key, before, after in changes:
                workspace.is_stale |= rows.rules.has_effects
                self._written.setdefault((rows, key), before)
                opened = self._open[rows, key]
                opened[1] = after
                if after is not None:
                    _refresh(rows.table, after, opened[0])
        workspace.flush()
        return workspace.query(query)

    def _changes(self) -> list[Change]:
        """Return what the handler has changed since the workspace's versions. Raises EventRejected."""
        changes: list[Change] = []
        for (rows, key), (row, before) in self._open.items():
            table = rows.table
            if row is None:
                after = None
            elif before is not None:
                after = table.changed(before, row.__dict__)
            elif (after := table.stored(row.__dict__)).get(table.key_name) != key and table.key_of(after) != key:
                table.refuse_key()

            if after is not before:
                if table.relationships and row is not None:
                    _check_relationships(table, row)
                changes.append((rows, key, before, after))
        return changes

    def _net(self, changes: list[Change]) -> list[Change]:
        """Return what the whole event has changed, including what its queries have written."""
        net = {place: (before, self._open[place][1]) for place, before in self._written.items()}
        for rows, key, before, after in changes:
            net[rows, key] = self._written.get((rows, key), before), after
        return [(*place, *versions) for place, versions in net.items()]

    def _end(self, changes: list[Change] | None) -> None:
        """Keep the event's changes, or drop them all if there are none to keep. Then the next event may start."""
        savepoint = self._savepoint
        if savepoint is not None:
            self._savepoint = None
            self._written.clear()
            if changes is None:
                self._workspace.undo(savepoint)
            else:
                savepoint.commit()
        if changes:
            self._workspace.apply(changes)
        if savepoint is not None:
            self._workspace.is_stale = False

        for row, _ in self._open.values():
            if isinstance(row, Plain):
                row.__dict__.clear()
        self._open.clear()
        self._effects.clear()


class Run(ABC):
    """What a State needs of the loop that calls the handlers."""

    is_dry = False
    """Whether the call only serves to find the rows that the handler needs."""

    @abstractmethod
    def event(self) -> Event:
        """Return the current event."""

    @abstractmethod
    def time_ms(self) -> int:
        """Return its timestamp."""

    @abstractmethod
    def rules(self) -> int:
        """See State."""

    @abstractmethod
    def check_timer(self, name: str, key: bytes) -> None:
        """Raise an error unless a timer with this key could fire."""

    @abstractmethod
    def check_output(self, topic: str) -> Handler | None:
        """Raise an error unless the service may publish to this topic. Returns its own handler of that topic."""

    @abstractmethod
    def next_id(self, state: State) -> int:
        """See State."""

    @abstractmethod
    def note_miss(self, rows: Rows, key: Any) -> None:
        """Note that the handler needs a row that is not loaded."""

    @abstractmethod
    def interrupt(self, error: Exception | None = None) -> NoReturn:
        """End the call, because it is dry or because the database has failed."""


def _rounded_up_ms(duration: timedelta) -> int:
    return (duration.days * 86_400 + duration.seconds) * 1_000 + (duration.microseconds + 999) // 1_000


def _as_bytes(text: object) -> bytes | None:
    if isinstance(text, str):
        try:
            return text.encode()
        except UnicodeEncodeError:
            raise EventRejected("An output has a text that is not valid Unicode", kind="ConstraintViolated") from None
    if text is None or isinstance(text, bytes):
        return text
    raise Error(f"An output's key or header has the type {type(text).__name__}", remedy="Pass a text or bytes")


def _as_pairs(headers: Any) -> tuple[tuple[str, bytes | None], ...]:
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    return tuple((name, _as_bytes(value)) for name, value in pairs)


def _show(table: Table, stored: Stored, row: object) -> None:
    for name, show in table.shows:
        if stored[name] is not None:
            row.__dict__[name] = show(stored[name])


def _refresh(table: Table, stored: Stored, row: object) -> None:
    """Give a row its stored values. A JSON value stays, because the handler may still change it through an alias."""
    shown = {name for name, _ in table.shows}
    row.__dict__.update({name: value for name, value in stored.items() if name not in shown})


def _check_relationships(table: Table, row: object) -> None:
    for name in table.relationships:
        if row.__dict__.get(name):
            what, remedy = unavailable(table.model, name)
            raise Error(what, remedy=remedy)

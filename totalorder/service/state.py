"""`State`: the tables as one event's handler sees them."""

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from typing import Any, NoReturn, TypeVar
from uuid import UUID

from sqlalchemy import Select, func, select
from sqlalchemy.orm import Session

from totalorder.errors import Error, EventRejected
from totalorder.service.outbox import encode_output
from totalorder.service.own_tables import LAST_ID, UUID_POOL
from totalorder.service.requests import RANDOM_HEADER
from totalorder.service.rows.loaded import Change, Rows
from totalorder.service.rows.proofs import Violation
from totalorder.service.rows.tables import Field, Stored, Table
from totalorder.service.rows.workspace import in_write_order
from totalorder.service.rows.writer import Need
from totalorder.service.run import Run
from totalorder.service.timers import TimerId, timer_id
from totalorder.service.values import check_own_reading, checked_json
from totalorder.subscriber.event import Event

Row = TypeVar("Row")
STATE = "totalorder.state"
"""The key of the State in the `info` of a Session."""
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MAX_TIME_MS = 253_370_764_799_999
"""The end of the year 9998. A producer can give a record any timestamp."""
_UNKNOWN: Any = object()
_MIXED_BYTES = 1_024
_new = object.__new__
Effect = bytes | tuple[TimerId, int | None]
"""An encoded output, or a timer's id and its time, which is None if the timer is cancelled."""


class State:
    """The service's tables after all earlier events. A handler gets it as its second argument.

    Rows are instances of your models. Change one by assigning to its attributes. The changes take effect when the
    handler returns, and are dropped if it raises. A row is valid only until then. If the changes violate a constraint,
    such as a foreign key, the event is rejected.

    For a test of a handler, `totalorder.testing.make_state` creates one without a server.
    """

    __slots__ = ("_by_class", "_effects", "_open", "_replaced", "_run", "_workspace", "_written")

    def __init__(self, run: Run) -> None:
        self._run = run
        self._workspace = run.workspace
        self._by_class = run.workspace.by_class
        self._open: dict[tuple[Rows, Any], list[Any]] = {}
        """For each key that the handler has a plain row of: that row, or None after `delete`, and the stored one."""
        self._written: dict[tuple[Rows, Any], Change] = {}
        """The changes that a query has had to see, each from the row before the event."""
        self._replaced: set[tuple[Table, Any]] = set()
        """The keys whose new row replaces a deleted one. That is written as an UPDATE, but without `onupdate`."""
        self._effects: list[Effect] = []

    @staticmethod
    def of(session: Session) -> "State":
        """Return the state of a handler that takes a Session, for its time, timers and outputs.

        Raises:
            Error: It is not the Session of an event.
        """
        if not isinstance(state := session.info.get(STATE), State):
            raise Error("This Session belongs to no event", remedy="Pass the one that the handler has got")
        return state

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
        """Return the service's next number. It is the same on every replica.

        The first is 1, or is above the integer keys of the rows with which the service has started.
        """
        return self._advance(LAST_ID, lambda: self._run.first_id)

    def new_uuid(self) -> UUID:
        """Return a UUID that looks random, and is the same on every replica. Whoever can read the topics knows it."""
        pool = self._counter(UUID_POOL, int)
        event = self._run.event()
        random = next((value for name, value in event.headers if name == RANDOM_HEADER), None)
        parts = b"%d %d %b %b" % (pool.value, self._run.time_ms(), random or b"", (event.value or b"")[:_MIXED_BYTES])

        digest = blake2b(parts, digest_size=24).digest()
        pool.value = int.from_bytes(digest[16:], signed=True)
        return UUID(bytes=digest[:16], version=4)

    def get(self, model: type[Row], key: object) -> Row | None:
        """Return the row with a primary key, or None.

        Args:
            model: The model.
            key: The primary key, or a tuple if it has several columns.

        Raises:
            Error: The key has the wrong type.
        """
        rows = self._by_class.get(model) or self._leave(model)
        table = rows.table
        if type(key) is not table.key_type and (key := table.key_from(key)) is None:
            return None
        if (opened := self._open.get((rows, key))) is not None:
            return opened[0]  # type: ignore[no-any-return]

        if (stored := rows.known.get(key, _UNKNOWN)) is _UNKNOWN:
            stored = self._run.stored(table, key)
        if stored is None:
            return None

        row: Row = _new(table.row_class)
        row.__dict__ = table.shown(stored) if table.shows else stored.copy()
        self._open[rows, key] = [row, stored]
        return row

    def add(self, row: Row) -> Row:
        """Add a new row, give it its key and its defaults, and return it.

        Raises:
            EventRejected: A row with its primary key exists, or the key is invalid.
        """
        rows = self._by_class.get(type(row)) or self._leave(type(row))
        table = rows.table
        if type(row) is not table.row_class:
            self._make_plain(table, row)

        values = row.__dict__
        if table.numbered or table.defaults:
            self._complete(table, values)
        if type(key := values.get(table.key_name)) is not table.key_type:
            key = table.new_key(row)

        if (opened := self._open.get((rows, key))) is not None:
            if opened[0] is None:
                self._replaced.add((table, key))
            if opened[0] is None or opened[0] is row:
                opened[0] = row
                return row
        elif (stored := rows.known.get(key, _UNKNOWN)) is None or (stored is _UNKNOWN and self._is_free(rows, key)):
            self._open[rows, key] = [row, None]
            return row
        raise duplicate(table)

    def delete(self, row: object) -> None:
        """Delete a row that `get`, `add` or `query` has returned."""
        rows = self._by_class.get(type(row)) or self._leave(type(row))
        if self._run.models.of(rows.table.model).deletes_related and not self._run.is_old():
            self._run.need_session(f"it deletes a row of {rows.table.name}, which has relationships")
        opened = self._open.get((rows, rows.table.new_key(row)))
        if opened is None or (opened[0] is not row and opened[0] is not None):
            raise not_of_this_event()
        opened[0] = None

    def query(self, statement: Select[Any]) -> list[Any]:
        """Run a SELECT, which sees this event's changes so far.

        The primary key, or else the selected columns, are added to its ORDER BY. So the order is always the same.

        Args:
            statement: It reads only the service's models. docs/reference/services.md lists what it may contain.

        Returns:
            The rows if it selects one model, and otherwise a tuple for each record.
        """
        check_select(statement)
        run = self._run
        if not run.is_dry:
            self._stage_for_query()
        if (planned := run.plan_of(statement)) is None or (found := run.answer(*planned, {})) is None:
            return self._send(statement)

        table = planned[0].table
        return found if planned[0].model is None else [self.get(table.model, table.key_of(row)) for row in found]

    def _send(self, statement: Select[Any]) -> list[Any]:
        if self._run.is_dry:
            self._run.interrupt()
        described = statement.column_descriptions
        models = [each["expr"] for each in described if each["expr"] is each.get("entity")]
        if models and (len(described) > 1 or not isinstance(models[0], type) or statement._with_options):
            self._run.need_session("it selects an alias or a model beside something else, or has options")
        rows = (self._by_class.get(models[0]) or self._leave(models[0])) if models else None

        if rows is None:
            return list(map(tuple, self._run.connection().execute(statement)))
        whole_rows = statement.with_only_columns(*rows.table.sql.columns, maintain_column_froms=True)
        records = self._run.connection().execute(whole_rows.order_by(*(it.column for it in rows.table.key_fields)))
        return [self.get(rows.table.model, key) for key in self._workspace.remember(rows, records.all())]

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

    # --- counters -----------------------------------------------------------------------------------------------------

    def _counter(self, name: str, find_first: Callable[[], int]) -> Any:
        """Return a counter as a row, so that a rejection undoes its change."""
        rows = self._workspace.by_table[self._run.counter_table]
        if (counter := State.get(self, rows.table.model, name)) is None:
            counter = _new(rows.table.row_class)
            counter.__dict__ = {"name": name, "value": find_first()}
            self._open[rows, name] = [counter, None]
        return counter

    def _advance(self, name: str, find_first: Callable[[], int]) -> int:
        """Dry runs count on, so that they find the keys of the rows that the real run will add."""
        counter = self._counter(name, find_first)
        if self._run.is_dry:
            self._run.dry_counts[name] += 1
            return int(counter.value + self._run.dry_counts[name])
        counter.value += 1
        return int(counter.value)

    def _number(self, table: Table, field: Field, given: Any) -> Any:
        """Return the value of a column that a sequence would number. Later numbers are above a given one."""

        def find_first() -> int:
            if self._run.is_dry:
                self._run.interrupt()
            self._run.guarded(self._workspace.flush_models)
            highest = self._run.guarded(lambda: self._workspace.connection.scalar(select(func.max(field.column))))
            start = getattr(field.column.identity or field.column.default, "start", None) or 1
            earlier = (row[field.name] for rows, _, row, _ in self._journal() if row and rows.table is table)
            deleted = filter(None, earlier)  # a rollback may restore those rows
            return int(max(highest or 0, start - 1, *deleted))

        if given is None:
            return self._advance(table.counter_of(field), find_first)
        counter = self._counter(table.counter_of(field), find_first)
        counter.value = max(counter.value, table.stores[field.name](given))
        return given

    def _journal(self) -> Iterable[Change]:
        """Return the changes that this event has written."""
        return self._written.values()

    # --- plain rows ---------------------------------------------------------------------------------------------------

    def _leave(self, model: Any) -> NoReturn:
        self._run.need_session(f"{getattr(model, '__name__', '')} {self._run.models.of(model).why_not_plain}")

    def _make_plain(self, table: Table, row: Any) -> None:
        values = row.__dict__
        if values["_sa_instance_state"].key is not None:
            self._run.need_session(f"it adds a row of {table.name} from another Session")
        del values["_sa_instance_state"]
        row.__class__ = table.row_class

        if values.keys() != table.names:
            if not self._run.models.of(table.model).links.isdisjoint(values):
                self._run.need_session(f"it adds a row of {table.name} with a relationship")
            values.update(dict.fromkeys(table.names.difference(values)))

    def _complete(self, table: Table, values: dict[str, Any]) -> None:
        for field in table.fields:
            if field in table.numbered:
                values[field.name] = self._number(table, field, values[field.name])
            elif values[field.name] is None and (make := table.defaults.get(field.name)) is not None:
                values[field.name] = make(self)

    def _is_free(self, rows: Rows, key: Any) -> bool:
        """Judge the key of a new row that is not known. A dry run goes on, and notes it if it will be loaded."""
        if not self._run.is_dry:
            return self._workspace.prover.assume_new(rows, key) or self._run.stored(rows.table, key) is None
        if not self._workspace.prover.may_assume_new(rows):
            self._workspace.misses.append((rows, key))
        return True

    def _stage(self, changes: list[Change]) -> None:
        try:
            self._workspace.stage(in_write_order(changes))
        except Violation as violation:
            self._run.refuse(violation)
        except Exception as error:
            self._run.interrupt(error)

    def _stage_for_query(self) -> None:
        """The changes so far are checked now, as a flush would have them checked."""
        changes = [change for change in self._changes() if change[0].table is not self._run.counter_table]
        if changes:
            self._workspace.must_stage = True
            self._stage(changes)
        if self._workspace.need > Need.PARENTS_FIRST:
            if any(rows.constraints.reaches_others(after) for rows, _, _, after in self._workspace.staged):
                self._run.need_session("it queries after a change that a trigger or a cascade may follow")
            self._run.guarded(self._workspace.send_staged)

        self._replaced.clear()
        for rows, key, before, after in changes:
            self._note_written(rows, key, before, after)
            opened = self._open[rows, key]
            opened[1] = after
            if after is not None:
                opened[0].__dict__.update(rows.table.unshown(after))

    # --- the end of an event ------------------------------------------------------------------------------------------

    def _changes(self) -> list[Change]:
        """Return what the handler has changed since the workspace's versions. Raises EventRejected."""
        changes: list[Change] = []
        for (rows, key), (row, before) in self._open.items():
            table = rows.table
            if row is None:
                after = None
            elif before is not None:
                after = table.changed(before, row.__dict__)
                if table.updates and after is not before and (table, key) not in self._replaced:
                    due = [name for name in table.updates if after[name] == before[name]]
                    after |= {name: table.stores[name](table.updates[name](self)) for name in due}
            elif (after := table.stored(row.__dict__)).get(table.key_name) != key and table.key_of(after) != key:
                table.refuse_key()

            if after is not before:
                changes.append((rows, key, before, after))
        return changes

    def _finish(self) -> list[Change]:
        """Return the last changes of a handler that has returned, once they are checked."""
        changes = self._changes()
        if self._workspace.must_stage:
            self._stage(changes)
        return changes

    def _note_written(self, rows: Rows, key: Any, before: Stored | None, after: Stored | None) -> None:
        earlier = self._written.get((rows, key))
        self._written[rows, key] = rows, key, before if earlier is None else earlier[2], after

    def _net(self, changes: list[Change]) -> list[Change]:
        """Return what the whole event has changed, including what is written already."""
        for change in changes:
            self._note_written(*change)
        return list(self._written.values())

    def _end(self, changes: list[Change] | None) -> None:
        """Keep the event's changes, or drop them all if there are none to keep. Then the next event may start."""
        self._workspace.end_event(changes)
        self._written.clear()
        for row, _ in self._open.values():
            if row is not None:
                row.__dict__.clear()
        self._open.clear()
        self._replaced.clear()
        self._effects.clear()


def check_select(statement: object) -> None:
    """Raise Error unless this is the argument of `query`."""
    if not isinstance(statement, Select):
        raise Error(f"state.query() needs a SELECT, not {type(statement).__name__}", remedy="Pass sqlalchemy.select(…)")


def duplicate(table: Table) -> EventRejected:
    """Return the rejection of `add`."""
    return EventRejected(f"The table {table.name} already has a row with this key", kind="ConstraintViolated")


def not_of_this_event() -> Error:
    """Return the error of `delete`."""
    return Error("state.delete() needs a row of this event", remedy="Get it with state.get() or state.query()")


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

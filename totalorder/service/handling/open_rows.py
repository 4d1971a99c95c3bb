"""`OpenRows`: the part of a State that every event uses. It is compiled."""

from typing import Any, NoReturn, TypeVar

from totalorder.errors import Error, EventRejected
from totalorder.service.bookkeeping.timers import TimerId
from totalorder.service.handling.run import Run
from totalorder.service.rows.loaded import Change, Rows
from totalorder.service.rows.proofs import Violation
from totalorder.service.rows.tables import Stored, Table
from totalorder.service.rows.workspace import in_write_order

Row = TypeVar("Row")
_UNKNOWN: Any = object()
_new = object.__new__
Effect = bytes | tuple[TimerId, int | None]
"""An encoded output, or a timer's id and its time, which is None if the timer is cancelled."""


class OpenRows:
    """The plain rows that one event's handler has got or added, and what it has changed in them."""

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
        """Give a new row its numbers and its defaults."""
        raise NotImplementedError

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


def duplicate(table: Table) -> EventRejected:
    """Return the rejection of `add`."""
    return EventRejected(f"The table {table.name} already has a row with this key", kind="ConstraintViolated")


def not_of_this_event() -> Error:
    """Return the error of `delete`."""
    return Error("state.delete() needs a row of this event", remedy="Get it with state.get() or state.query()")

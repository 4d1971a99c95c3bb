"""A State without a database, for `totalorder.testing.make_state`. Only a query uses one: SQLite, in memory."""

import warnings
from collections.abc import Sequence
from itertools import count
from typing import Any, NoReturn

from sqlalchemy import Select, create_engine
from sqlalchemy.exc import SAWarning

from totalorder.service.rows.catalog import Rules
from totalorder.service.rows.queries import Query
from totalorder.service.rows.tables import Stored, Table
from totalorder.service.rows.workspace import Rows, Workspace
from totalorder.service.state import Run, State
from totalorder.subscriber.event import Event


def scratch_state(rows: Sequence[object], event: Event) -> State:
    """Return a state that has these rows."""
    state = State(_ScratchWorkspace(), _SingleRun(event))
    for row in rows:
        state.add(row)
    return state


class _ScratchWorkspace(Workspace):
    """It takes any model. Every row that exists has been added, so there is nothing to load."""

    def __init__(self) -> None:
        super().__init__(create_engine("sqlite://").connect(), {})

    def rows_of(self, model: Any) -> Rows:
        self.tables[model] = table = Table(model)
        self.by_model[model] = rows = Rows(table, Rules())
        self.by_class[model] = self.by_class[table.row_class] = rows
        return rows

    def _select(self, table: Table, keys: Sequence[Any]) -> list[Stored]:  # noqa: ARG002
        return []

    def prepare(self, statement: object) -> Query:
        described = statement.column_descriptions if isinstance(statement, Select) else []
        models = [*self.tables, *(each["entity"] for each in described if isinstance(each.get("entity"), type))]
        for model in {mapper.class_ for known in models for mapper in known.registry.mappers} - self.tables.keys():
            self.rows_of(model)

        with warnings.catch_warnings(action="ignore", category=SAWarning):
            for table in self.tables.values():
                table.sql.create(self.connection, checkfirst=True)
        return super().prepare(statement)


class _SingleRun(Run):
    def __init__(self, event: Event) -> None:
        self._event = event
        self._ids = count(1)

    def event(self) -> Event:
        return self._event

    def next_id(self, state: State) -> int:  # noqa: ARG002
        return next(self._ids)

    def note_miss(self, rows: Rows, key: Any) -> None:
        pass

    def interrupt(self, error: Exception | None = None) -> NoReturn:
        assert error is not None, "only a dry run is interrupted without one"
        raise error

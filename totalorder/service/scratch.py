"""A State without a database, for `totalorder.testing.make_state`. Only a query uses one: SQLite, in memory."""

import json
import warnings
from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import count
from typing import Any, NoReturn

from sqlalchemy import Select, create_engine
from sqlalchemy.exc import SAWarning

from totalorder.kafka.topic_names import check_topic_name
from totalorder.service.outbox import Output, outputs_in, records_of
from totalorder.service.rows.catalog import Rules
from totalorder.service.rows.queries import Query
from totalorder.service.rows.tables import Stored, Table
from totalorder.service.rows.workspace import Rows, Workspace
from totalorder.service.state import EPOCH, Run, State
from totalorder.service.timers import check_timer_name, name_and_key
from totalorder.subscriber.event import Event


def scratch_state(rows: Sequence[object], event: Event, rules: int) -> "ScratchState":
    """Return a state that has these rows."""
    state = ScratchState(_ScratchWorkspace(), _SingleRun(event, rules))
    for row in rows:
        state.add(row)
    return state


class ScratchState(State):
    """A State that shows what its handlers have scheduled and published."""

    @property
    def timers(self) -> dict[tuple[str, Any], datetime]:
        """The time of each timer that is set, by its name and key. A key that is not a scalar is given as JSON."""
        timers = [effect for effect in self._effects if isinstance(effect, tuple)]
        latest = {timer.value_digest or timer: (timer, due) for timer, due in timers}
        times = dict(latest.values())
        return {_shown(timer): EPOCH + timedelta(milliseconds=due) for timer, due in times.items() if due is not None}

    @property
    def outputs(self) -> list[Output]:
        """The published events. Each has `topic`, `key`, `value` and `headers`, as Kafka would get them."""
        encoded = [effect for effect in self._effects if isinstance(effect, bytes)]
        return list(map(Output._make, outputs_in(records_of(encoded, [self._run.time_ms()] * len(encoded)))))


def _shown(timer: str) -> tuple[str, Any]:
    name, key = name_and_key(timer)
    parsed = json.loads(key)
    return name, key.decode() if isinstance(parsed, list | dict) else parsed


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
    def __init__(self, event: Event, rules: int) -> None:
        self._event = event
        self._rules = rules
        self._ids = count(1)

    def event(self) -> Event:
        return self._event

    def time_ms(self) -> int:
        return self._event.timestamp_ms

    def rules(self) -> int:
        return self._rules

    def check_timer(self, name: str, key: bytes) -> None:  # noqa: ARG002
        check_timer_name(name)

    def check_output(self, topic: str) -> None:
        check_topic_name(topic)

    def next_id(self, state: State) -> int:  # noqa: ARG002
        return next(self._ids)

    def note_miss(self, rows: Rows, key: Any) -> None:
        pass

    def interrupt(self, error: Exception | None = None) -> NoReturn:
        assert error is not None, "only a dry run is interrupted without one"
        raise error

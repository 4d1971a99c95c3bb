"""`EventConnection`: the handlers' view of the batch's transaction.

What a Session takes for a transaction is a *mark* here. A mark gets a savepoint before the first write after it, and
only if the handler has needed to undo a write before. Otherwise such an undo starts the batch again.
"""

from dataclasses import dataclass
from typing import Any, NoReturn

from sqlalchemy import CompoundSelect, Connection, Dialect, Select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.sql.dml import UpdateBase

from totalorder.errors import Error
from totalorder.service.rows import queries
from totalorder.service.rows.violations import blame_values, is_violation
from totalorder.service.run import Run
from totalorder.service.sessions.writes import Writes


@dataclass
class _Mark:
    changes: int
    """The length of the journal."""
    is_passed: bool = False
    """Whether a write has followed."""
    savepoint: str = ""


class EventConnection(Connection):
    """It shares the driver's connection with a workspace, and never ends the real transaction."""

    def __init__(self, run: Run, dialect: Dialect) -> None:
        shared = run.workspace.connection
        super().__init__(shared.engine, shared.connection)
        self.dialect = dialect
        self._run = run
        self._writes: Writes | None = None
        self._marks: list[_Mark] = []
        """The start of the event, its last commit, and the handler's own savepoints."""
        self._has_returned = False
        self._has_savepoints = False
        self._shows_violations = False
        self._aborted: Exception | None = None
        """The error of a write or a statement, until the handler rolls back."""

    def start_event(self, writes: Writes, *, has_savepoints: bool, shows_violations: bool) -> None:
        """Allow writes until `end_event`."""
        self._writes = writes
        self._has_returned = False
        self._marks = [_Mark(0), _Mark(0)]
        self._aborted = None
        self._has_savepoints = has_savepoints
        self._shows_violations = shows_violations

    def end_event(self, *, is_kept: bool) -> None:
        """Keep or undo the event's writes."""
        if not is_kept:
            self._return_to(0)
        elif self._writes is not None:
            self._writes.hand_over()
        self._drop_from(0)
        self._writes = None
        self._shows_violations = False

    def note_return(self) -> None:
        """Note that the handler has returned. It can no longer see a violation, so the last flush need not wait."""
        self._has_returned = True
        self._shows_violations = False

    def check_usable(self) -> None:
        """Raise the error that the handler has caught without a rollback. PostgreSQL would not continue."""
        if self._run.failure is not None:
            self._run.interrupt()
        if self._aborted is not None:
            raise self._aborted

    # --- statements ---------------------------------------------------------------------------------------------------

    def execute(self, statement: Any, parameters: Any = None, *, execution_options: Any = None) -> Any:
        """See Connection."""
        self.check_usable()
        write = getattr(statement, "element", statement) if getattr(statement, "is_dml", False) else None
        if write is None:
            if not (isinstance(statement, Select | CompoundSelect) or getattr(statement, "is_select", False)):
                queries.refuse("is SQL text, or changes the schema", "Build it with select, insert, update or delete")
            self._write_postponed()
            return super().execute(statement, parameters, execution_options=execution_options)

        assert self._writes is not None, "only a Session writes"
        assert isinstance(write, UpdateBase), "it is a write, or the ORM's wrapper of one"
        run = super().execute
        try:
            is_last_flush = self._has_returned and "compiled_cache" in (execution_options or ())
            if is_last_flush and (result := self._writes.postpone(write, parameters)) is not None:
                return result
            self._write_postponed()
            self._pass_marks()
            return self._writes.execute(
                write, parameters, lambda own: run(statement, own, execution_options=execution_options), run
            )
        except Exception as error:
            self._aborted = error
            raise

    def _write_postponed(self) -> None:
        if self._writes is not None and self._writes.postponed:
            self._pass_marks()
            self._writes.hand_over()
            self._run.guarded(self._run.workspace.flush_models)

    def _execute_context(self, dialect: Any, constructor: Any, statement: Any, *arguments: Any, **named: Any) -> Any:
        """The compiled statement knows its tables, whose earlier changes it must see."""
        self._run.guarded(lambda: self._run.workspace.flush_tables(statement.used_tables))
        return super()._execute_context(dialect, constructor, statement, *arguments, **named)

    def scalar(self, statement: Any, parameters: Any = None, *, execution_options: Any = None) -> Any:
        """See Connection."""
        return self.execute(statement, parameters, execution_options=execution_options).scalar()

    def exec_driver_sql(self, *_: Any, **__: Any) -> NoReturn:
        """See Connection."""
        queries.refuse("is SQL text", "Build it with select, insert, update or delete")

    def _handle_dbapi_exception(self, e: BaseException, *arguments: Any, **named: Any) -> NoReturn:
        """Keep outages from the handler. If it caught one, its result would depend on this replica."""
        if isinstance(e, Error):
            raise e
        try:
            super()._handle_dbapi_exception(e, *arguments, **named)
        except DBAPIError as error:
            blame_values(error)
            if not (self._shows_violations and is_violation(error)):
                self._run.interrupt(error)
            self._aborted = error
            raise

    # --- transactions -------------------------------------------------------------------------------------------------

    def _pass_marks(self) -> None:
        if self._marks[-1].is_passed:
            return
        self._run.guarded(self._run.workspace.flush_models)
        savepoint = ""
        if self._has_savepoints:
            savepoint = self._run.workspace.name_savepoint()
            self._control(f"SAVEPOINT {savepoint}")
        for mark in self._marks:
            if not mark.is_passed:
                mark.is_passed = True
                mark.savepoint = savepoint

    def _add_mark(self) -> None:
        assert self._writes is not None, "only a Session has transactions"
        self._marks.append(_Mark(len(self._writes.journal)))

    def _drop_from(self, place: int) -> None:
        """A commit releases savepoints anyway, so that is done only if there are many."""
        kept = {"", *(mark.savepoint for mark in self._marks[:place])}
        dropped = [mark.savepoint for mark in self._marks[place:] if mark.savepoint not in kept]
        del self._marks[place:]
        if dropped and self._run.workspace.must_commit and self._run.failure is None:
            self._control(f"RELEASE SAVEPOINT {dropped[0]}")

    def _return_to(self, place: int) -> None:
        mark = self._marks[place]
        del self._marks[place + 1 :]
        if self._writes is None or self._run.failure is not None:
            return

        self._writes.postponed.clear()  # only the last flush has any, and it has failed
        if mark.savepoint:
            self._control(f"ROLLBACK TO SAVEPOINT {mark.savepoint}")
            self._writes.undo(mark.changes)
            self._aborted = None
        elif mark.is_passed:
            self._run.need_savepoints()
        elif isinstance(self._aborted, DBAPIError):  # a query has failed
            self._run.failure = self._aborted
        else:
            self._aborted = None

    def _control(self, sql: str) -> None:
        self._run.guarded(lambda: self._run.workspace.connection.exec_driver_sql(sql))

    def _begin_impl(self, transaction: Any) -> None:
        pass

    def _commit_impl(self) -> None:
        self.check_usable()
        self._drop_from(1)
        self._add_mark()

    def _rollback_impl(self) -> None:
        if self._marks:
            self._return_to(1)

    def _savepoint_impl(self, name: str | None = None) -> str:  # noqa: ARG002
        self._add_mark()
        return str(len(self._marks) - 1)

    def _release_savepoint_impl(self, name: str) -> None:
        self.check_usable()
        self._drop_from(int(name))

    def _rollback_to_savepoint_impl(self, name: str) -> None:
        if int(name) < len(self._marks):
            self._return_to(int(name))
            self._drop_from(int(name))

    def close(self) -> None:
        """The workspace owns the driver's connection."""

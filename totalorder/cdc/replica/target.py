"""The statements that change a target. Names are quoted, and values are bound."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from typing import Any, ClassVar

from sqlalchemy import Connection, Row
from sqlalchemy.exc import DBAPIError, IntegrityError

from totalorder.cdc.replica.exactness import INLINE_DIGITS
from totalorder.cdc.replica.tables import Column, Referrer, Table
from totalorder.subscriber import redaction

Columns = Sequence[Column]
Rows = Sequence[Sequence[Any]]


def message_of(error: DBAPIError) -> str:
    """Returns the database's message on one line, without the statement and its values."""
    return " ".join(redaction.message_of(error).split())[:600].rstrip(".")


class Target(ABC):
    """A connection to the replica's database. Each method that takes rows needs one statement for all of them.

    Args:
        connection: A connection without an open transaction.
        foreign_keys: Whether the database enforces its foreign keys for this connection.
    """

    takes_text: ClassVar[bool]
    """Whether values are passed as PostgreSQL's text, and not as Python's types."""
    _OVERRIDING: ClassVar[str] = ""
    _TEMPORARY: ClassVar[str]

    def __init__(self, connection: Connection, *, foreign_keys: bool) -> None:
        self.connection, self.foreign_keys = connection, foreign_keys
        self._quote = connection.dialect.identifier_preparer.quote_identifier

    @abstractmethod
    def prepare(self) -> None:
        """Sets up the connection for writing."""

    @abstractmethod
    def read_tables(self) -> list[Table]:
        """Returns the database's tables."""

    @abstractmethod
    def begin(self) -> None:
        """Starts a transaction, and defers every constraint that can be deferred."""

    @abstractmethod
    def insert(self, table: Table, columns: Columns, rows: Rows) -> None:
        """Inserts rows."""

    @abstractmethod
    def update(
        self, table: Table, assigned: Columns, matched: Columns, rows: Rows, *, one_of: Collection[str] | None = None
    ) -> int:
        """Updates rows, and returns how many it found. Each row has the values of `assigned`, then those of `matched`.

        With `one_of`, there is one row, its nulls match too, and only one of several equal rows is changed. It names
        the columns that an index can find. A fixed column can also be assigned only for one row.
        """

    @abstractmethod
    def delete(self, table: Table, matched: Columns, rows: Rows, *, one_of: Collection[str] | None = None) -> int:
        """Deletes rows, and returns how many it found. `one_of` is as for `update`."""

    @abstractmethod
    def _matching(self, table: Table, matched: Columns, one_of: Collection[str] | None) -> str:
        """Returns the FROM and WHERE clauses that find the matching rows, as `t`."""

    @abstractmethod
    def _select(self, query: str, rows: Rows) -> Sequence[Row[Any]]:
        """Runs a query that has the clauses of `_matching`. It may run once for each of `rows`."""

    @abstractmethod
    def _address(self, table: Table, alias: str) -> str:
        """Returns the expressions that tell a row from all others of its table, until the next write."""

    @abstractmethod
    def versions(self, tables: Sequence[Table]) -> list[str]:
        """Returns the current `version` of each table."""

    @abstractmethod
    def clear(self, tables: Sequence[Table]) -> None:
        """Empties tables, which are listed parents first. No row of another table may refer to them."""

    @abstractmethod
    def violation(self) -> str | None:
        """Describes a deferred constraint that is violated now, if any. The transaction must then be rolled back."""

    def count(
        self,
        table: Table,
        matched: Columns,
        rows: Rows,
        *,
        condition: str = "1 = 1",
        one_of: Collection[str] | None = None,
    ) -> int:
        """Counts the matching rows that meet a `condition` from `is_large` or `is_referred_to`."""
        query = f"SELECT count(*) {self._matching(table, matched, one_of)} AND {condition}"
        return sum(found for (found,) in self._select(query, rows))

    def addresses(
        self, table: Table, matched: Columns, rows: Rows, one_of: Collection[str] | None, referrer: Referrer | None
    ) -> Sequence[Row[Any]]:
        """Returns the addresses of the matching rows, or of the rows of `referrer` that refer to them."""
        matching = self._matching(table, matched, one_of)
        if referrer is None:
            return self._select(f"SELECT {self._address(table, 't')} {matching}", rows)
        own = ", ".join(f"child.{self._quote(name)}" for name, _ in referrer.link.columns)
        referred = ", ".join(f"t.{self._quote(name)}" for _, name in referrer.link.columns)
        children = f"SELECT {self._address(referrer.table, 'child')} FROM {self._own_rows(referrer.table)} AS child"
        return self._select(f"{children} WHERE ({own}) IN (SELECT {referred} {matching})", rows)

    def is_large(self, column: Column) -> str:
        """Returns the condition that the row `t` has a value that PostgreSQL may store out of line.

        That is an array with elements, or a long number.
        """
        text = f"CAST(t.{self._quote(column.name)} AS text)"
        return f"length({text}) > CASE WHEN substr({text}, 1, 1) IN ('{{', '[') THEN 2 ELSE {INLINE_DIGITS} END"

    def is_referred_to(self, referrer: Referrer) -> str:
        """Returns the condition that another row refers to the row `t`."""
        pairs = [(self._quote(own), self._quote(referred)) for own, referred in referrer.link.columns]
        where = " AND ".join(f"t.{referred} = child.{own}" for own, referred in pairs)
        if referrer.is_recursive:
            is_itself = " AND ".join(f"t.{referred} = child.{referred}" for _, referred in pairs)
            where += f" AND ({is_itself}) IS NOT TRUE"
        return f"EXISTS (SELECT 1 FROM {self._own_rows(referrer.table)} AS child WHERE {where})"

    def commit(self) -> str | None:
        """Commits. Returns a description of the deferred constraint that prevents it, or None."""
        try:
            self.connection.commit()
        except IntegrityError as error:
            return message_of(error)
        return None

    def _run_together(self, statements: Sequence[str]) -> None:
        """Runs statements, and checks foreign keys only after the last."""
        for statement in statements:
            self.run(statement)

    def run(self, statement: str) -> Any:
        """Runs a statement that has no values."""
        return self.connection.exec_driver_sql(statement, ())

    def is_empty(self, table: Table) -> bool:
        """Returns whether a table has no rows."""
        return self.run(f"SELECT 1 FROM {self._own_rows(table)} LIMIT 1").first() is None

    def stage(self, table: Table, columns: Columns, number: int) -> Table:
        """Creates a temporary table with these columns and no constraints."""
        stage = Table(
            name=table.name,
            path=(self._TEMPORARY, f"totalorder_stage_{number}"),
            columns={column.name: column for column in columns},
        )
        select = f"SELECT {self._names(columns)} FROM {self._name(table)} WHERE 1 = 0"
        self.run(f"CREATE TEMPORARY TABLE {self._quote(stage.path[1])} AS {select}")
        return stage

    def unstage(self, stages: Sequence[tuple[Table, Table]]) -> None:
        """Moves the rows of each temporary table to its table, as one statement would, and drops it."""
        statements = []
        for stage, table in stages:
            names = self._names(list(stage.columns.values()))
            select = f"SELECT {names} FROM {self._name(stage)}"
            statements.append(f"INSERT INTO {self._name(table)} ({names}) {self._OVERRIDING} {select}")
        self._run_together(statements)
        for stage, _ in stages:
            self.run(f"DROP TABLE {self._name(stage)}")

    def _name(self, table: Table) -> str:
        return ".".join(map(self._quote, table.path))

    def _own_rows(self, table: Table) -> str:
        """Returns the table's name for a statement that must not reach the tables that inherit from it."""
        return self._name(table)

    def _names(self, columns: Columns) -> str:
        return ", ".join(self._quote(column.name) for column in columns)

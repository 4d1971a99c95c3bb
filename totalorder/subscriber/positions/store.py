"""Keeps the acknowledged position in the application's database, so that effects and position commit together.

Each subscriber id of a domain has one row, with the committed position and the process that may advance it. `write`
advances it inside the application's transaction. A process that takes over the id first writes its generation and nonce
to the row (`claim`). After that, the older process's writes fail, together with the effects in the same transaction.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, Self

from totalorder.errors import AlreadyDone, Fenced, NotCommitted, SettingsError, StateError, StoreUnavailable
from totalorder.subscriber.live_position import AnyPosition, compare, confirmed_of, parse_position
from totalorder.subscriber.position import Position


class Storable(Protocol):
    """A position of any kind. The row holds its `str`, which `parse` reads."""

    @classmethod
    def parse(cls, text: str) -> Self: ...
    def __lt__(self, other: Any) -> bool: ...
    def __le__(self, other: Any) -> bool: ...


@dataclass(frozen=True, kw_only=True)
class Holder:
    """Identifies a process of a subscriber id, as recorded in its row."""

    id: str
    domain: str
    generation: int
    nonce: str


class PositionRow(NamedTuple):
    """The stored row of an id. `position` is the text form of a position."""

    position: str
    generation: int
    nonce: str


class Execute(Protocol):
    """Executes a statement in a transaction and returns the number of changed rows and the result rows."""

    def __call__(self, statement: str, values: Mapping[str, object]) -> tuple[int, Sequence[Sequence[Any]]]: ...


class Transaction(NamedTuple):
    """A transaction that `run` opens for a handler. The connection's methods may return awaitables."""

    connection: Any
    is_open: Callable[[], bool]


_READ = """
SELECT place, generation, nonce FROM totalorder_positions WHERE domain = :domain AND subscriber = :id
"""
_INSERT = """
INSERT INTO totalorder_positions (domain, subscriber, place, generation, nonce)
VALUES (:domain, :id, :place, :generation, :nonce)
"""
_CLAIM = """
UPDATE totalorder_positions SET generation = :generation, nonce = :nonce
WHERE domain = :domain AND subscriber = :id AND generation < :generation AND place LIKE :order
"""
_RESET = """
UPDATE totalorder_positions SET generation = :generation, nonce = :nonce, place = :place
WHERE domain = :domain AND subscriber = :id AND (generation < :generation OR place NOT LIKE :order)
"""
_HELD = "domain = :domain AND subscriber = :id AND generation = :generation AND nonce = :nonce"
_MOVE = f"UPDATE totalorder_positions SET place = :place WHERE {_HELD} AND place = :before"  # noqa: S608
_REPAIR = """
UPDATE totalorder_positions SET place = :place WHERE domain = :domain AND subscriber = :id AND place = :before
"""
MARKS_TABLE = "totalorder_marks"
_MARKS = f"FROM {MARKS_TABLE} WHERE domain = :domain AND subscriber = :id"

_TABLE, _ABSENT = "totalorder_positions", ("no such table", "does not exist", "doesn't exist")
"""The table name, and the phrases with which databases report a missing table."""
_KEEP_SHORT = (
    "If the database is locked, another transaction is open. Keep transactions short, and do not leave one open "
    "while polling"
)
_LOCKED = f"Roll back, and acknowledge again when the database is available. {_KEEP_SHORT}"
_NOT_STARTED = f"Create a new Subscriber when the database is available; nothing is lost. {_KEEP_SHORT}"
_OTHER = (
    "Roll back. The store creates its table when a Subscriber starts, so either the connection uses another "
    "database, file or schema than the store, or the table was dropped. Open both with the same URL or absolute path"
)


class PositionStore(ABC):
    """The base class for a table of positions in the application's database.

    Every method raises StoreUnavailable, with the database's message, if the database fails.

    Attributes:
        adopt: Whether an id that has no row, because it had no store before, resumes from its position in Kafka.
    """

    adopt: bool
    _failures: tuple[type[Exception], ...]
    """The exception types of the database driver."""
    _has_writable_with = False
    """Whether a WITH clause may hold an UPDATE, as in PostgreSQL."""

    def _end_transaction(self) -> None:  # noqa: B027
        """Commit the application's open transaction, if the store is allowed to. A new grant would wait for it."""

    def _has_table(self, name: str, connection: Any = None) -> bool:  # noqa: ARG002
        """Return whether a table exists. It may use the application's connection."""
        return False

    def _create_table(self, name: str, statement: str) -> None:
        """Create a table if it is missing. The driver's errors propagate."""
        if not self._has_table(name):
            try:
                with self._own(waits=True) as execute:
                    execute(statement, {})
            except self._failures:
                if not self._has_table(name):  # otherwise another process has just created it
                    raise

    def _max_transactions(self, *, is_async: bool) -> tuple[int | None, str]:  # noqa: ARG002
        """Return how many handlers can have a transaction at once, or None for any number, and the reason."""
        raise SettingsError(
            f"concurrency= cannot be used with {self}: it commits one transaction at a time, in order",
            remedy="Leave out concurrency, or keep the position in a database with SqlAlchemyPositions",
        )

    def _flush(self) -> None:  # noqa: B027
        """Send the position of the open transaction, if `write` only buffers it. Raises if it is refused."""

    @abstractmethod
    def _prepare(self) -> None:
        """Create the table `totalorder_positions` if it is missing.

        It has the text columns domain and subscriber (the primary key), place and nonce, and the integer generation.
        """

    @abstractmethod
    def _own(self, *, waits: bool) -> AbstractContextManager[Execute]:
        """Open a separate transaction that commits when the block ends and rolls back if it raises.

        Without `waits`, it fails immediately if the database is locked.
        """

    @abstractmethod
    def _within(self, connection: Any) -> Execute:
        """Return an executor for the application's transaction. Raises Error if the connection has none."""

    @abstractmethod
    def __str__(self) -> str: ...

    def _transaction(self, *, is_async: bool) -> Transaction | Awaitable[Transaction]:  # noqa: ARG002
        """Open a connection and a transaction for a handler. Only with `is_async` may the result be awaitable."""
        raise SettingsError(
            f"run() cannot open a transaction in {self}",
            remedy="Write the loop yourself, and call ack(event, within=connection) in each transaction",
        )

    @contextmanager
    def _wrapping_errors(self, doing: str, remedy: str = _LOCKED) -> Iterator[None]:
        try:
            yield
        except self._failures as error:
            message = str(getattr(error, "orig", error))  # SQLAlchemy adds the statement, which names the table too
            is_other = _TABLE in message and any(absent in message for absent in _ABSENT)
            raise StoreUnavailable(f"{self} cannot {doing}: {error}", remedy=_OTHER if is_other else remedy) from error

    def claim(self, holder: Holder, order: Position | None) -> PositionRow | None:
        """Make a process the owner of its id's row, unless a later generation or another order has the row.

        Args:
            holder: The process that takes over.
            order: Any position in the domain's current order. None accepts a row of any order.

        Returns:
            The row after the attempt, with its position unchanged, or None if there is no row.
        """
        values = {**vars(holder), "order": "%" if order is None else _pattern(order)}
        with self._wrapping_errors("create its table", _NOT_STARTED):
            self._prepare()
        with self._wrapping_errors("be claimed", _NOT_STARTED), self._own(waits=True) as execute:
            execute(_CLAIM, values)
            return _row(execute, values)

    def begin(self, holder: Holder, position: Storable) -> bool:
        """Insert the id's first row.

        Args:
            holder: The process that owns the row.
            position: The initial position.

        Returns:
            False if another process inserted the row first, otherwise True.
        """
        with self._wrapping_errors("be read", _NOT_STARTED):
            has_marks = self._has_table(MARKS_TABLE)
        try:
            with self._wrapping_errors("write a position", _NOT_STARTED), self._own(waits=True) as execute:
                execute(_INSERT, {**vars(holder), "place": str(position)})
                if has_marks:  # they belong to a row that was deleted
                    execute(f"DELETE {_MARKS}", vars(holder))
        except StoreUnavailable:
            with suppress(StoreUnavailable):
                if self.read(holder) is not None:
                    return False
            raise
        return True

    def reset(self, holder: Holder, position: Position) -> bool:
        """Claim the id and overwrite its position, even one from another order. Earlier pending events are skipped.

        Args:
            holder: The process that takes over.
            position: The new position.

        Returns:
            False if the id has no row yet, otherwise True.

        Raises:
            Fenced: Another process owns the row.
        """
        values = {**vars(holder), "place": str(position), "order": _pattern(position)}
        with self._wrapping_errors("create its table", _NOT_STARTED):
            self._prepare()
        with self._wrapping_errors("write a position", _NOT_STARTED), self._own(waits=True) as execute:
            if execute(_RESET, values)[0] == 1:
                return True
            row = _row(execute, values)
        if row is not None:
            check_held(holder, row)
        return row is not None

    def read(self, holder: Holder) -> PositionRow | None:
        """Return the committed row of the holder's id, or None if there is none."""
        with self._wrapping_errors("be read"), self._own(waits=False) as execute:
            return _row(execute, vars(holder))

    def move(self, holder: Holder, before: Storable, position: Storable, *, waits: bool, forward: bool = True) -> None:
        """Advance the position in a separate transaction, over a range in which no event was delivered.

        Args:
            holder: The process that owns the row.
            before: The position that the row must have now.
            position: The new position.
            waits: Whether to wait if the database is locked.
            forward: As for `write`.
        """
        with self._wrapping_errors("write a position"), self._own(waits=waits) as execute:
            self._move(execute, holder, before, position, forward=forward)

    def write(
        self, connection: Any, holder: Holder, before: Storable, position: Storable, *, forward: bool = True
    ) -> None:
        """Advance the position inside the application's transaction.

        Args:
            connection: The connection with the open transaction.
            holder: The process that owns the row.
            before: The position that the row must have now.
            position: The new position.
            forward: Whether `position` must be after `before`. Without this check, the caller must detect repeats.

        Raises:
            Fenced: Another process has claimed the id.
            AlreadyDone: `position` is already committed.
            NotCommitted: `before` is not committed, because the transaction that acknowledged it was rolled back.
        """
        with self._wrapping_errors("write a position"):
            self._move(self._within(connection), holder, before, position, forward=forward)

    def _move(self, execute: Execute, holder: Holder, before: Storable, position: Storable, *, forward: bool) -> None:
        values = {**vars(holder), "place": str(position), "before": str(before)}
        if (not forward or before < position) and execute(_MOVE, values)[0] == 1:
            return
        row = check_held(holder, _row(execute, values))
        done = row.position
        if _includes(done, position):
            raise already_done(self, holder.id, done, position)
        raise NotCommitted(
            f"Earlier acknowledgement not committed: {self} has {done} for subscriber {holder.id!r}, not {before}, "
            f"which was acknowledged before {position}. That transaction was rolled back or is open on another "
            "connection",
            remedy="Process all events after the stored position again, in order, or create a new Subscriber, which "
            "redelivers them",
        )

    def repair(self, connection: Any, *, id: str, before: AnyPosition, position: AnyPosition) -> None:  # noqa: A002
        """Advance the position of an id that no process holds, inside the application's transaction.

        Use it after restoring a database from a backup, while you replay the missing events with a Reader.

        Args:
            connection: The connection with the open transaction.
            id: The subscriber id.
            before: The position that the row must have now.
            position: The new position.

        Raises:
            NotCommitted: The stored position is not `before`.
            StateError: `run` with `concurrency` has committed events after the stored position.
        """
        before.check_order(confirmed_of(position))
        values = {"domain": position.domain, "id": id, "place": str(position), "before": str(before)}
        with self._wrapping_errors("write a position"):
            execute = self._within(connection)
            has_marks = self._has_table(MARKS_TABLE, connection)
            if has_marks and execute(f"SELECT mark {_MARKS} AND mark LIKE 'done/%'", values)[1]:
                raise StateError(
                    f"Cannot repair: {self} has events of subscriber {id!r} that took effect after its position",
                    remedy="Read their rows done/TOPIC_ID/PARTITION/OFFSET in totalorder_marks, and skip those events "
                    "in the replay. Delete the rows in the transaction that calls repair(), once it has passed them",
                )
            if execute(_REPAIR, values)[0] != 1:
                raise NotCommitted(
                    f"Cannot repair: {self} does not have {before} for subscriber {id!r}",
                    remedy="Read the stored position again",
                )


class StoreConnections:
    """A store's database connections, for a package that keeps its own table there. See PositionStore's methods."""

    def __init__(self, store: PositionStore) -> None:
        self._store, self.failures, self.create_table = store, store._failures, store._create_table
        self.own, self.within, self.wrapping_errors = store._own, store._within, store._wrapping_errors

    def __str__(self) -> str:
        return str(self._store)


def already_done(store: PositionStore, id: str, done: str, position: Storable) -> AlreadyDone:  # noqa: A002
    """Return the error for a repeated acknowledgement. `done` is the text in the id's row."""
    return AlreadyDone(
        f"Event already processed: {store} has subscriber {id!r} at {done}, which includes {position} and its effects",
        remedy="Roll back this transaction and continue with the next event. If this same transaction already "
        "acknowledged the event, just continue",
    )


def _includes(text: str, position: Storable) -> bool:
    """Return whether the position in a row is certainly at or after `position`."""
    if isinstance(position, AnyPosition):
        return compare(position, parse_position(text)) in (-1, 0)
    return position <= position.parse(text)


def _row(execute: Execute, values: Mapping[str, object]) -> PositionRow | None:
    _, found = execute(_READ, {"domain": values["domain"], "id": values["id"]})
    return PositionRow(*found[0]) if found else None


def check_held(holder: Holder, row: PositionRow | None) -> PositionRow:
    """Return the row. Raises Fenced if another process owns it, and StateError if it is missing."""
    if row is None:
        raise StateError(
            f"Stored position is missing: the store has no row for subscriber {holder.id!r}",
            remedy="Check whether the row was deleted, or the connection uses another database than the store",
        )
    if (row.generation, row.nonce) != (holder.generation, holder.nonce):
        raise Fenced(
            f"another process took over subscriber id {holder.id!r} with generation {row.generation}; this process "
            f"(generation {holder.generation}) can no longer commit",
            remedy="Roll back. Give each process its own id, or run one process per id",
        )
    return row


def _pattern(order: Position) -> str:
    return f"{order.at(0)}"[:-1] + "%"

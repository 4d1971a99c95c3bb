"""Records events that have taken effect ahead of the stored position, in the table `totalorder_marks`.

Concurrent handlers commit out of order, so none of them can advance the position. Each transaction inserts a mark for
its event instead. The polling thread later advances the position over the finished prefix and deletes those marks.

Each worker also has a row, which its transactions update last. A process that takes over deletes these rows. That waits
for the transactions that are committing and makes all later ones fail, so the marks that it then reads are complete.
"""

import sys
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import batched
from typing import Any

from totalorder.errors import USE_STANDBY, AlreadyDone, Fenced, StoreUnavailable
from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.subscriber.event import Event, Lost, event_label
from totalorder.subscriber.position import Position, stamped_witness
from totalorder.subscriber.positions.failures import Cause, cause_of
from totalorder.subscriber.positions.sql_version import require_marks_version
from totalorder.subscriber.positions.store import (
    HAS_NONCE,
    MARKS_TABLE,
    Execute,
    Holder,
    PositionRow,
    PositionStore,
    Storable,
    split_note,
    with_note,
)
from totalorder.subscriber.witness import Witness

DONE = "done/"
PARKING = "parking/"
WORKER = "worker/"
_OWN = "domain = :domain AND subscriber = :id"
_CREATE = """
CREATE TABLE totalorder_marks (
    domain VARCHAR(200) NOT NULL,
    subscriber VARCHAR(255) NOT NULL,
    mark VARCHAR(300) NOT NULL,
    nonce VARCHAR(64) NOT NULL,
    PRIMARY KEY (domain, subscriber, mark)
)
"""
_INSERT_ROWS = "INSERT INTO totalorder_marks (domain, subscriber, mark, nonce) VALUES"
_INSERT = f"{_INSERT_ROWS} (:domain, :id, :mark, :nonce)"
_READ = f"SELECT mark FROM totalorder_marks WHERE {_OWN}"  # noqa: S608
_READ_NOTES = f"SELECT mark, nonce FROM totalorder_marks WHERE {_OWN}"  # noqa: S608
_DELETE = f"DELETE FROM totalorder_marks WHERE {_OWN}"  # noqa: S608
_DISMISS = f"{_DELETE} AND mark LIKE '{WORKER}%'"
_TOUCH = f"UPDATE totalorder_marks SET nonce = nonce WHERE {_OWN} AND mark = :worker AND nonce = :nonce"  # noqa: S608
_TOUCH_AND_INSERT = """
WITH worker AS (
    INSERT INTO totalorder_marks AS found (domain, subscriber, mark, nonce) VALUES (:domain, :id, :worker, '')
    ON CONFLICT (domain, subscriber, mark) DO UPDATE SET nonce = found.nonce RETURNING domain, subscriber, nonce
)
INSERT INTO totalorder_marks (domain, subscriber, mark, nonce)
SELECT domain, subscriber, new.mark, new.noted
FROM worker, unnest(string_to_array(:marks, chr(10)), string_to_array(:notes, chr(10))) AS new (mark, noted)
WHERE nonce = :nonce
"""
"""Both steps in one round trip, for PostgreSQL. Under SERIALIZABLE, an UPDATE would count as a read of the pages into
which the other workers insert, but an upsert does not. If the worker's row is missing, the transaction rolls back.
The lists are lines of text, because each driver passes arrays in its own way."""
_DELETE_LINES = f"{_DELETE} AND mark = ANY (string_to_array(:marks, chr(10)))"
_LOCK = f"UPDATE totalorder_positions SET nonce = nonce WHERE {_OWN} AND {HAS_NONCE}"  # noqa: S608
_AT_ONCE = 100
"""The number of marks that one statement inserts or deletes, except on PostgreSQL."""
_LINES_AT_ONCE = 500
"""The number that one statement deletes there. A whole window could exceed `statement_timeout` at every attempt."""
_NOT_CLAIMED = "Create a new Subscriber when the database is available; nothing is lost"
_NOT_MARKED = "Try again with a login that may create the table totalorder_marks and write to totalorder_schema"
_NOT_READY = (
    "Nothing is lost; try again when the database is available. The first run with concurrency must be allowed to "
    "create the table totalorder_marks and to write to totalorder_schema"
)


def name_of(event: Event | Lost) -> str:
    """Identify an event by its record, which is the same in every process, with or without a stamp."""
    if isinstance(event, Event):
        offsets = f"{event.offset}"
    else:  # the notice for one deleted event has that event's name
        offsets = f"{event.first_offset}" if event.n else f"{event.first_offset}-{event.last_offset}"
    name = f"{event.topic_id or event.kafka_topic}/{event.partition}/{offsets}"
    return name if (site := getattr(event, "site", None)) is None else f"{site}/{name}"


def _witness_of(event: Event | Lost) -> Witness | None:
    """Return the event's batch, or the newest one before its stamp. After a restore, its name means another record."""
    if not isinstance(origin := event.origin, Position):
        return None
    return stamped_witness(origin.at(event.g if isinstance(event, Lost) or event.is_stamped else MAX_COUNT))


class Marks:
    """The marks of one subscriber id, as seen by one process. Call `take_over` first."""

    def __init__(self, store: PositionStore, holder: Holder) -> None:
        self._store = store
        self._holder = holder
        self._values = {
            "domain": holder.domain,
            "id": holder.id,
            "nonce": holder.nonce,
            "any_note": f"{holder.nonce}/%",
        }
        self.inherited: set[str] = set()
        """The marks that previous processes have left."""
        self.lost: list[str] = []
        """Marks from a lost history or before a new position, which `take_over` deletes."""

    def witnesses(self) -> dict[str, Witness]:
        """Return the witness of each stored mark that has one."""
        with self._store._wrapping_errors("be read", _NOT_CLAIMED):
            if not self._store._has_table(MARKS_TABLE):
                return {}
            with self._store._own(waits=True) as execute:
                rows = execute(_READ_NOTES, self._values)[1]
        return {mark: witness for mark, noted in rows if (witness := Witness.parse(split_note(noted)[1][1:]))}

    def peek(self) -> tuple[PositionRow | None, frozenset[str]]:
        """Return the id's row with its note, and the marks of finished events. It claims neither."""
        store = self._store
        with store._wrapping_errors("be read", "Check the database's address and the login"):
            row = store._peek(self._holder) if store._has_table("totalorder_positions") else None
            if not store._has_table(MARKS_TABLE):
                return row, frozenset()
            with store._own(waits=True) as execute:
                return row, frozenset(mark for (mark,) in execute(_READ, self._values)[1] if mark.startswith(DONE))

    def is_at(self, start: object) -> bool:
        """Return whether there may be marks and `start` is the stored position, so that the marks still apply."""
        with self._store._wrapping_errors("be read", _NOT_CLAIMED):
            if isinstance(start, str) or not self._store._has_table(MARKS_TABLE):
                return False
        return (row := self._store.read(self._holder)) is not None and row.position == str(start)

    def take_over(self, *, discards: bool, move: tuple[Storable, Storable] | None = None) -> None:
        """Fence the workers of previous processes, and read or discard their marks. The id's row must be claimed.

        `move` has the stored position and a new one, which is written in the same transaction.
        """
        with self._store._wrapping_errors("be claimed", _NOT_CLAIMED):
            if not (exists := self._store._has_table(MARKS_TABLE)) and move is None:
                return
            with self._store._claiming(self._holder, MARKS_TABLE) as execute:
                if move is not None:
                    self._store._move(execute, self._holder, *move, forward=False)
                if exists:
                    self._dismiss_workers(execute)
                    self._delete(execute, self.lost)
                    if discards:
                        execute(_DELETE, self._values)
                    self.inherited = {row[0] for row in execute(_READ, self._values)[1]}

    def _dismiss_workers(self, execute: Execute) -> None:
        if execute(_LOCK, self._values)[0] != 1:
            raise self._fenced()
        execute(_DISMISS, self._values)

    def _fenced(self) -> Fenced:
        return Fenced(
            f"another process took over subscriber id {self._values['id']!r}; this process can no longer commit",
            remedy=USE_STANDBY,
        )

    def set_workers(self, count: int) -> None:
        """Create the rows of `count` workers, and delete any others. It creates the table if that is missing."""
        with self._store._wrapping_errors("prepare for concurrent handlers", _NOT_READY):
            self._replace_workers([f"{WORKER}{worker}" for worker in range(count)])

    def _replace_workers(self, marks: list[str]) -> None:
        """Delete the workers' rows and insert these marks, in one transaction."""
        require_marks_version(self._store)
        self._store._create_table(MARKS_TABLE, _CREATE)
        with self._store._own(waits=True) as execute:
            self._dismiss_workers(execute)
            for mark in marks:
                execute(_INSERT, {**self._values, "mark": mark})

    def write_all(self, connection: Any, events: Sequence[Event | Lost], worker: int) -> None:
        """Mark events in a transaction, which must roll back if this raises. Safe in any thread.

        Raises Fenced if another process has taken over, and AlreadyDone if a mark is committed.
        """
        store = self._store
        unrelated = sys.exception()
        marks = [DONE + name_of(event) for event in events]
        notes = [with_note(self._holder.nonce, _witness_of(event)) for event in events]
        values = {**self._values, "worker": f"{WORKER}{worker}"}

        try:
            with store._wrapping_errors("mark an event"):
                execute = store._within(connection)
                if store._is_postgresql:
                    lines = {"marks": "\n".join(marks), "notes": "\n".join(notes)}
                    is_held = execute(_TOUCH_AND_INSERT, values | lines)[0] == len(marks)
                elif is_held := execute(_TOUCH, values)[0] == 1:
                    self._insert(execute, marks, notes)
        except StoreUnavailable as error:
            if cause_of(error, unrelated) is Cause.DUPLICATE:
                which = event_label(events[0]) + " or a later event of its batch" * (len(events) > 1)
                raise AlreadyDone(f"Event already processed: {store} has a mark for {which}") from None
            raise

        if not is_held:
            raise self._fenced()

    def _insert(self, execute: Execute, marks: list[str], notes: list[str]) -> None:
        for start in range(0, len(marks), _AT_ONCE):
            numbers = range(min(_AT_ONCE, len(marks) - start))
            rows = ", ".join(f"(:domain, :id, :m{at}, :n{at})" for at in numbers)
            values = {f"m{at}": marks[start + at] for at in numbers} | {f"n{at}": notes[start + at] for at in numbers}
            execute(f"{_INSERT_ROWS} {rows}", self._values | values)

    def add(self, mark: str) -> None:
        """Commit a mark without a handler, so that the next process skips its event. The id's row must be claimed."""
        with self._store._wrapping_errors("mark an event", _NOT_MARKED):
            self._replace_workers([mark])

    def note_parking(self, event: Event | Lost) -> str:
        """Commit a mark that says that the event is about to be parked, and return it."""
        mark = PARKING + name_of(event)
        with self._store._wrapping_errors("mark an event"), self._store._own(waits=True) as execute:
            self._delete(execute, [mark])
            execute(_INSERT, {**self._values, "mark": mark})
        return mark

    def was_parking(self, event: Event) -> bool:
        """Return whether a previous process was about to park the event."""
        return PARKING + name_of(event) in self.inherited

    def replace(self, marks: list[str], write_position: Callable[[Any], None]) -> None:
        """Advance the position and delete the marks that it covers, in one transaction. Repeat it after an error."""
        with self._store._wrapping_errors("write a position"), self._store._own_connection() as connection:
            with suppress(AlreadyDone):  # an earlier call has committed, although it failed
                write_position(connection)
            self.delete(connection, marks)
            connection.commit()

    def forget_inherited(self) -> bool:
        """Delete the inherited marks, which the committed position must have passed. Returns False if it cannot yet."""
        with suppress(StoreUnavailable):
            with self._store._wrapping_errors("delete marks"), self._store._own(waits=False) as execute:
                if execute(_LOCK, self._values)[0] == 1:  # a successor may have reset the position
                    self._delete(execute, self.inherited)
            self.inherited = set()
        return not self.inherited

    def delete(self, connection: Any, marks: list[str]) -> None:
        """Delete marks in the transaction that advances the position past their events."""
        with self._store._wrapping_errors("delete marks"):
            self._delete(self._store._within(connection), marks)

    def _delete(self, execute: Execute, marks: Collection[str]) -> None:
        if self._store._is_postgresql:
            for lines in batched(marks, _LINES_AT_ONCE, strict=False):
                execute(_DELETE_LINES, {**self._values, "marks": "\n".join(lines)})
            return
        for chunk in batched(marks, _AT_ONCE, strict=False):
            some = {f"m{at}": mark for at, mark in enumerate(chunk)}
            execute(f"{_DELETE} AND mark IN (:{', :'.join(some)})", self._values | some)

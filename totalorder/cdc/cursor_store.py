"""Where the cursor is saved: in the application's database, or on the domain's positions topic."""

from collections import deque
from contextlib import suppress
from typing import Any

from totalorder.cdc.cursor import Cursor
from totalorder.errors import USE_STANDBY, AlreadyDone, Fenced, NotCommitted, StateError, StoreUnavailable
from totalorder.kafka.scan import records_of
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.names import DomainTopics, stamps_partition
from totalorder.subscriber.positions.store import Execute, PositionStore, StoreConnections

CURSORS_TABLE = "totalorder_cursors"
_ID = "domain = :domain AND subscriber = :id"
_CREATE = """
CREATE TABLE IF NOT EXISTS totalorder_cursors (
    domain VARCHAR(200) NOT NULL,
    subscriber VARCHAR(255) NOT NULL,
    state TEXT NOT NULL,
    stamps_id VARCHAR(64) NOT NULL,
    generation BIGINT NOT NULL,
    nonce VARCHAR(64) NOT NULL,
    PRIMARY KEY (domain, subscriber)
)
"""
_READ = f"SELECT state, nonce, generation FROM totalorder_cursors WHERE {_ID}"  # noqa: S608
_INSERT = """
INSERT INTO totalorder_cursors (domain, subscriber, state, stamps_id, generation, nonce)
VALUES (:domain, :id, :state, :stamps_id, :generation, :nonce)
"""
_CLAIM = f"""
UPDATE totalorder_cursors SET stamps_id = :stamps_id, generation = :generation, nonce = :nonce
WHERE {_ID} AND (generation < :generation OR stamps_id <> :stamps_id OR nonce = :replaces)
"""  # noqa: S608
_SWAP = f"UPDATE totalorder_cursors SET state = :state WHERE {_ID} AND nonce = :nonce AND state = :before"  # noqa: S608
_NOT_STARTED = "Start again when the database is available. Nothing is lost"


class SqlCursors:
    """One process's view of its row in `totalorder_cursors`. It uses only the connections of the position store.

    Every write compares the old cursor and the owner. An unchanged position would fence nobody.
    """

    def __init__(self, store: PositionStore, *, id: str, domain: str, nonce: str) -> None:  # noqa: A002
        self._store, self._id = StoreConnections(store), id
        self._values = {"id": id, "domain": domain, "nonce": nonce}
        self._owner = "", 0
        """The row's nonce and generation before this process requested its own."""
        self._committed = (0, "")
        """The number of the last item that is known to be committed, and the row's text then."""
        self._acked: deque[tuple[int, str]] = deque()
        """Later acknowledgements, in the application's transactions."""

    def load(self) -> str | None:
        """Return the text of the saved cursor. Creates the table if it is missing."""
        with self._store.wrapping_errors("be read", _NOT_STARTED):
            self._store.create_table(CURSORS_TABLE, _CREATE)
            row = self._read(waits=True)
        if row is None:
            return None
        self._owner = row[1:]
        return row[0]

    def _read(self, *, waits: bool) -> tuple[str, str, int] | None:
        with self._store.own(waits=waits) as execute:
            return self._row(execute)

    def _row(self, execute: Execute) -> tuple[str, str, int] | None:
        return next(((row[0], row[1], row[2]) for row in execute(_READ, self._values)[1]), None)

    def claim(self, start: Cursor, generation: int, *, resets: bool) -> Cursor:
        """Become the row's owner, and return its cursor, which a previous process may have advanced since `load`."""
        values = {**self._values, "state": str(start), "stamps_id": start.position.log, "generation": generation}
        values["replaces"] = self._owner[0] if self._owner[1] >= generation else ""  # an owner from a lost history
        store = self._store
        with store.wrapping_errors("be claimed", _NOT_STARTED):
            if self._read(waits=True) is None:
                try:
                    with store.own(waits=True) as execute:
                        execute(_INSERT, values)
                except store.failures:
                    if self._read(waits=True) is None:
                        raise
            with store.own(waits=True) as execute:
                execute(_CLAIM, values)
                text = self._held(execute)
                if resets:
                    execute(_SWAP, {**values, "before": text})
                    text = str(start)
        self._committed = (0, text)
        return Cursor.parse(text)

    def _held(self, execute: Execute) -> str:
        row = self._row(execute)
        if row is None:
            raise StateError(
                f"Stored cursor is missing: {self._store} has no row for subscriber {self._id!r}",
                remedy="Check whether the row was deleted, or the connection uses another database than the store",
            )
        if row[1] != self._values["nonce"]:
            raise Fenced(
                f"Another process took over subscriber id {self._id!r}, so this process can no longer commit",
                remedy=f"Roll back. {USE_STANDBY}",
            )
        return row[0]

    def write(self, connection: Any, number: int, cursor: Cursor) -> None:
        """Save the cursor after item `number` in the application's transaction."""
        text, acked = str(cursor), self._acked
        before = next((each for at, each in reversed(acked) if at < number), self._committed[1])
        with self._store.wrapping_errors("write a cursor"):
            execute = self._store.within(connection)
            if number > self._committed[0] and execute(_SWAP, {**self._values, "state": text, "before": before})[0]:
                while acked and acked[-1][0] >= number:
                    acked.pop()  # that transaction was rolled back
                acked.append((number, text))
                return
            stored = self._held(execute)
        if number <= self._committed[0] or any(each == stored and at >= number for at, each in acked):
            raise AlreadyDone(
                f"Already processed: {self._store} has subscriber {self._id!r} at or after this item",
                remedy="Roll back this transaction and continue with the next item",
            )
        raise NotCommitted(
            f"Earlier acknowledgement not committed: {self._store} has an older cursor for subscriber {self._id!r}. "
            "That transaction was rolled back or is open on another connection",
            remedy="Process the rolled-back items again, in order, or create a new Transactions, which redelivers them",
        )

    def committed(self) -> int:
        """Return the number of the last item that is known to be committed. Raises Fenced or StateError."""
        if self._acked:
            stored = None
            with suppress(StoreUnavailable), self._store.wrapping_errors(""), self._store.own(waits=False) as execute:
                stored = self._held(execute)
            for _ in range(max((at for at, (_, text) in enumerate(self._acked, 1) if text == stored), default=0)):
                self._committed = self._acked.popleft()
        return self._committed[0]

    def advance(self, cursor: Cursor) -> bool:
        """Save a cursor that covers no more items, in a separate transaction. Returns False if the row is locked."""
        assert not self._acked, "the application's transaction may be open"
        number, before = self._committed
        with suppress(StoreUnavailable):
            with self._store.wrapping_errors(""), self._store.own(waits=False) as execute:
                if not execute(_SWAP, {**self._values, "state": str(cursor), "before": before})[0]:
                    self._held(execute)
                    return False
            self._committed = (number, str(cursor))
            return True
        return False


class KafkaCursors:
    """An id's record on `<domain>.positions`. A replaced process may write an older cursor, which repeats items."""

    def __init__(self, *, id: str, domain: str) -> None:  # noqa: A002
        self._id, self._topic = id, DomainTopics(domain=domain).positions
        self._key = f"/cdc/{id}".encode()  # no id starts with a slash, so no release takes it for a position
        self._partition: Partition | None = None

    def _find(self, transport: Transport) -> Partition | None:
        if self._partition is None and (count := transport.partitions(self._topic)):
            self._partition = Partition(self._topic, stamps_partition(self._id, count))
        return self._partition

    def load(self, transport: Transport) -> Cursor | None:
        """Return the saved cursor."""
        value = None
        if (partition := self._find(transport)) is not None:
            for record in records_of(transport, partition, None):
                value = record.value if record.key == self._key else value
        return None if value is None else Cursor.parse(value.decode(errors="replace"))

    def write(self, transport: Transport, cursor: Cursor) -> None:
        """Save a cursor."""
        partition = self._find(transport)
        assert partition is not None, "a granted subscription has a positions topic"
        transport.send(partition, self._key, str(cursor).encode())

"""Simulated application databases, which commit the effects of events and the position in one transaction."""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple
from unittest.mock import patch

from greenlet import GreenletExit

from totalorder.errors import StoreUnavailable
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber import Event, LiveEvent, Lost, SqlitePositions
from totalorder.subscriber.positions import sqlite, sqlite_connections
from totalorder.testing.kafka import SimCrash

if TYPE_CHECKING:
    from sim.lifecycles import Slot
    from sim.process import Process
    from sim.simulation import Simulation

_MEMORY = Path("/dev/shm")
"""A RAM disk, used if it exists to avoid disk waits."""
_CREATE = "CREATE TABLE effects (number INTEGER PRIMARY KEY, nonce, delivery, name, id, partition, place, g)"
_INSERT = "INSERT INTO effects (nonce, delivery, name, id, partition, place, g) VALUES (?, ?, ?, ?, ?, ?, ?)"
_READ = "SELECT nonce, delivery, name, id, partition, place, g FROM effects ORDER BY number"


class Effect(NamedTuple):
    """The committed effect of the n-th event (counted from 0) that a process received."""

    nonce: str
    delivery: int
    source: Source
    offset: int
    g: int


class Stores:
    """The databases of a run, by subscriber id. Use it as a context manager."""

    def __init__(self, sim: "Simulation") -> None:
        self._sim, self._rng = sim, sim.rng
        self._directory = TemporaryDirectory(prefix="sim", dir=_MEMORY if _MEMORY.is_dir() else None)
        self._patches = [patch.object(module, "WAIT_S", 0.0) for module in (sqlite, sqlite_connections)]
        """Waiting for a lock is pointless, because its holder runs in the same thread."""
        self._made: set[str] = set()
        self._open: list[sqlite3.Connection] = []
        self.restated: dict[str, list[Effect]] = {}
        """By id, the effects with the true stamps of live events; see sim/live.py."""

    def __enter__(self) -> "Stores":
        for each in self._patches:
            each.start()
        return self

    def __exit__(self, *error: object) -> None:
        for connection in self._open:
            connection.close()
        for each in self._patches:
            each.stop()
        self._directory.cleanup()

    def positions(self, id: str) -> SqlitePositions:  # noqa: A002
        """Return an id's position store, with a table for its effects."""
        if id not in self._made:
            self._made.add(id)
            with closing(self._connect(id)) as connection, connection:
                connection.execute(_CREATE)
        return SqlitePositions(self._path(id))

    def effects(self, id: str) -> list[Effect]:  # noqa: A002
        """Return all committed effects in order."""
        if id in self.restated:
            return self.restated[id]
        with closing(self._connect(id)) as connection:
            rows = connection.execute(_READ).fetchall()
        return [
            Effect(nonce, delivery, Source(name, topic_id, partition), offset, g)
            for nonce, delivery, name, topic_id, partition, offset, g in rows
        ]

    def is_live(self, slot: "Slot") -> bool:
        """Return whether an id's stored position is a live one."""
        if not slot.stores:
            return False
        with closing(self._connect(slot.id)) as connection, suppress(sqlite3.OperationalError):
            return any("~" in place for (place,) in connection.execute("SELECT place FROM totalorder_positions"))
        return False

    def work(self, process: "Process", count: int) -> None:
        """Try to apply the effects of the first `count` events that the process received, a few per transaction.

        A transaction may be committed, rolled back, or left open by a crash.
        """
        if process.connection is None:
            process.connection = self._connect(process.id)
            self._open.append(process.connection)
        while process.committed < count:
            upto = min(count, process.committed + self._rng.randint(1, 3))
            process.acking.append((self._sim.moment, upto))
            process.undone = not self._is_committed(process, process.connection, upto)
            if process.undone:
                process.connection.rollback()
                return
            process.committed = upto
            process.durable.append((self._sim.moment, upto))
            self._die_perhaps(process)

    def _is_committed(self, process: "Process", connection: sqlite3.Connection, upto: int) -> bool:
        """Run one transaction. Return False if the application fails or another process has a transaction open."""
        rng, healing = self._rng, self._sim.healing
        assert process.subscriber is not None
        with suppress(StoreUnavailable, sqlite3.OperationalError):
            for at in range(process.committed, upto):
                event = process.deliveries[at].event
                g = 0 if isinstance(event, LiveEvent) else event.g
                connection.execute(_INSERT, (process.nonce, at, *_place(event), g))
                # After a rollback, each event is acknowledged again, in order.
                if at == upto - 1 or process.undone or rng.random() < 0.5:
                    process.subscriber.ack(event, within=connection)
            if not healing:
                self._let_others(process)
                self._die_perhaps(process)
                if rng.random() < 0.1:
                    return False
            connection.commit()
            return True
        return False

    def _let_others(self, process: "Process") -> None:
        """Let other processes run while the transaction is open."""
        for _ in range(self._rng.choice([0, 0, 1, 5])):
            self._sim.let_others()
            if process.dead:
                raise GreenletExit

    def _die_perhaps(self, process: "Process") -> None:
        if self._sim.has("crashes") and not self._sim.healing and self._rng.random() < 0.05:
            process.dead = True
            raise SimCrash

    def _connect(self, id: str) -> sqlite3.Connection:  # noqa: A002
        return sqlite3.connect(self._path(id), timeout=0)

    def _path(self, id: str) -> str:  # noqa: A002
        return f"{self._directory.name}/{id}.db"


def end(process: "Process") -> None:
    """Close the connection of an ended process without committing."""
    if process.connection is not None:
        process.connection.close()
        process.connection = None


def _place(event: Event | Lost) -> tuple[str, str, int, int]:
    offset = event.first_offset if isinstance(event, Lost) else event.offset
    return event.kafka_topic, event.topic_id, event.partition, offset

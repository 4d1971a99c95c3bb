"""Kills a process with kill -9 at every step, and checks that each event takes effect once, in order.

The kill and the SQLite file are real, and both stores are tested. Kafka and the sequencer run in memory and are saved
to disk after each record, so the next process finds them as it would find a broker.
"""

import multiprocessing
import os
import pickle
import signal
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import Any, Self

import pytest
from sim.small_domain import Simulation
from sqlalchemy import Connection, create_engine

from totalorder.kafka.transport import Partition
from totalorder.subscriber import Event, SqlitePositions
from totalorder.subscriber.positions.sqlalchemy import SqlAlchemyPositions
from totalorder.subscriber.positions.store import PositionStore
from totalorder.testing.kafka import SimTransport

pytestmark = pytest.mark.slow

EVENTS = 3
_FORK = multiprocessing.get_context("fork")
_EFFECT = "INSERT INTO effects VALUES (?, ?)"
Handling = Callable[[Event], AbstractContextManager[object]]
"""A transaction that applies an event's effect and commits at the end."""
Store = Callable[[Path, type[sqlite3.Connection]], tuple[PositionStore, Handling]]


def _nothing() -> None:
    """Replace the default, a lambda, which cannot be pickled."""


def new_sim(path: Path) -> None:
    """Return a simulation with a running sequencer and no events."""
    sim = Simulation()
    sim.sequencer.meanwhile = _nothing
    save(sim, path)


def save(sim: Simulation, path: Path) -> None:
    partial = path.with_suffix(".partial")
    partial.write_bytes(pickle.dumps(sim))
    partial.replace(path)


class Steps:
    """Kills the process at its k-th step, or never if k is 0."""

    def __init__(self, killed_at: int) -> None:
        self.killed_at, self.count = killed_at, 0

    def __call__(self) -> None:
        self.count += 1
        if self.count == self.killed_at:
            os.kill(os.getpid(), signal.SIGKILL)


class KilledTransport(SimTransport):
    """Counts a step before and after each written record."""

    step: Steps
    save: Callable[[], None]

    def send(self, partition: Partition, key: bytes | None, value: bytes | None, **rest: Any) -> int:
        self.step()
        offset = super().send(partition, key, value, **rest)
        self.save()
        self.step()
        return offset


def stepping(step: Steps) -> type[sqlite3.Connection]:
    """Make connections count a step before and after each write and commit.

    Reads need no step, because they change nothing.
    """

    class SteppingCursor(sqlite3.Cursor):
        def execute(self, *given: Any) -> Self:
            writes = not given[0].lstrip().startswith(("SELECT", "PRAGMA"))
            if writes:
                step()
            done = super().execute(*given)
            if writes:
                step()
            return done

    class Stepping(sqlite3.Connection):
        def __init__(self, *given: Any, **named: Any) -> None:
            super().__init__(*given, **named)
            self.execute("PRAGMA synchronous = OFF")  # syncing only protects against power loss, and is slow

        def cursor(self, _: Any = None) -> SteppingCursor:  # type: ignore[override]
            return super().cursor(SteppingCursor)

        def execute(self, *given: Any) -> sqlite3.Cursor:
            return self.cursor().execute(*given)

        def __enter__(self) -> Self:
            return super().__enter__()

        def __exit__(self, *error: Any) -> Any:
            writes = self.in_transaction
            if writes:
                step()
            done = super().__exit__(*error)
            if writes:
                step()
            return done

        def commit(self) -> None:
            writes = self.in_transaction
            if writes:
                step()
            super().commit()
            if writes:
                step()

    return Stepping


def by_sqlite(database: Path, kind: type[sqlite3.Connection]) -> tuple[PositionStore, Handling]:
    connect = sqlite3.connect
    sqlite3.connect = lambda *given, **named: connect(*given, factory=kind, **named)  # type: ignore[assignment]

    @contextmanager
    def handling(event: Event) -> Iterator[sqlite3.Connection]:
        with closing(sqlite3.connect(database)) as connection, connection:
            connection.execute(_EFFECT, (event.g, event.value))
            yield connection

    return SqlitePositions(database), handling


def by_sqlalchemy(database: Path, kind: type[sqlite3.Connection]) -> tuple[PositionStore, Handling]:
    engine = create_engine(f"sqlite:///{database}", connect_args={"factory": kind})

    @contextmanager
    def handling(event: Event) -> Iterator[Connection]:
        with engine.begin() as connection:
            connection.exec_driver_sql(_EFFECT, (event.g, event.value))
            yield connection

    return SqlAlchemyPositions(engine), handling


def live(store: Store, sim_path: Path, database: Path, killed_at: int) -> None:
    """Run one application process, which handles events until all are done."""
    sim: Simulation = pickle.loads(sim_path.read_bytes())
    step = Steps(killed_at)
    positions, handling = store(database, stepping(step))
    transport = KilledTransport(sim.kafka, sim.rng, sim.tick)
    transport.step, transport.save = step, lambda: save(sim, sim_path)
    nonce = f"process-{os.getpid()}"
    settings: dict[str, Any] = {"positions": positions, "save_interval_s": 0.001, "nonce": nonce}
    with sim.subscriber("ab", transport=transport, **settings) as subscriber:
        published = sum(len(log) for at, log in sim.kafka.logs.items() if at.topic in "ab")
        for number in range(published, EVENTS):
            sim.publish("ab"[number % 2], str(number))
        while (done := len(effects(database))) < EVENTS:
            for event in subscriber.poll_batch(2 if done else 1, 1):
                with handling(event) as connection:
                    subscriber.ack(event, within=connection)
    save(sim, sim_path)
    os._exit(7)


def effects(database: Path) -> list[tuple[int, bytes]]:
    """Return the applied effects in order."""
    with closing(sqlite3.Connection(database)) as connection:
        return connection.execute("SELECT g, value FROM effects ORDER BY rowid").fetchall()


def run(*given: Any) -> int:
    """Run a process and return its exit code: 7 if it finished, -9 if it was killed."""
    process = _FORK.Process(target=live, args=given)
    process.start()
    process.join(60)
    assert process.exitcode is not None
    return process.exitcode


@pytest.mark.parametrize("store", [pytest.param(by_sqlite, marks=pytest.mark.long), by_sqlalchemy])
def test_each_event_has_its_effect_once_wherever_a_process_was_killed(tmp_path: Path, store: Store) -> None:
    warm = Simulation()  # load compiled modules once instead of in each process
    warm.publish("a")
    warm.tick(0)
    create_engine("sqlite://").dispose()
    killed_at, code = 0, -signal.SIGKILL
    while code == -signal.SIGKILL:
        killed_at += 1
        sim, database = tmp_path / f"world{killed_at}", tmp_path / f"shop{killed_at}.db"
        new_sim(sim)
        with closing(sqlite3.connect(database)) as connection, connection:
            connection.execute("CREATE TABLE effects (g INTEGER, value BLOB)")
        code = run(store, sim, database, killed_at)
        if code == -signal.SIGKILL:
            assert run(store, sim, database, 0) == 7, f"killed at step {killed_at}"
        done = effects(database)
        assert sorted(value for _, value in done) == [b"0", b"1", b"2"], f"killed at step {killed_at}"
        assert [g for g, _ in done] == sorted(g for g, _ in done)
    assert code == 7
    assert killed_at > 40

"""`run(batch_size=...)` on SQLite and in-memory Kafka."""

import asyncio
import sqlite3
from collections import Counter
from contextlib import closing, suppress

import pytest
import sqlalchemy
from harness.concurrent_runs import SOURCES, System, number
from sqlalchemy.ext.asyncio import create_async_engine

import totalorder as to
from totalorder.subscriber.handlers.batching import attempts

MODES = ("sequential", "asyncio")
ALL_MODES = (*MODES, "threads", "tasks")
modes = pytest.mark.parametrize("mode", MODES)
all_modes = pytest.mark.parametrize("mode", ALL_MODES)


@pytest.fixture(autouse=True)
def _no_time_limit(monkeypatch):
    monkeypatch.setattr(attempts, "MAX_S", 1e6)


class Ledger(System):
    """Inserts each event's number into a table, and notes the events of each transaction."""

    def __init__(self, monkeypatch, tmp_path, mode, count, source="stamped", *, store="sqlite3"):
        super().__init__(monkeypatch, source, is_async=mode in ("asyncio", "tasks"))
        self.path, self.calls = tmp_path / "ledger.db", Counter()
        self.seen = {}
        """For each event, how many were committed when its handler last ran."""
        self._options = {"concurrency": 4} if mode in ("threads", "tasks") else {"concurrency": None, "keys": None}
        self.query("PRAGMA journal_mode = WAL")
        self.query("CREATE TABLE effects (number INTEGER)")
        if store == "sqlite3":
            self.start(count, to.SqlitePositions(self.path))
        else:
            create = create_async_engine if self.is_async else sqlalchemy.create_engine
            self.engine = create(f"sqlite{'+aiosqlite' * self.is_async}:///{self.path}")
            self.start(count, to.SqlAlchemyPositions(self.engine))

    def query(self, statement):
        with closing(sqlite3.connect(self.path)) as connection, connection:
            return [row[0] for row in connection.execute(statement)]

    @property
    def effects(self):
        return self.query("SELECT number FROM effects ORDER BY rowid")

    @property
    def batches(self):
        return list(Counter(self.seen[at] for at in self.effects).values())

    def apply(self, then=None, settings=None, **options):
        async def handle(event, connection):
            self.calls[at := number(event)] += 1
            self.seen[at] = len(self.effects)
            await execute(connection, f"INSERT INTO effects VALUES ({at})")
            if then is not None:
                await then(at, connection)

        self.run(handle, settings, **self._options | {"batch_size": 10} | options)


async def execute(connection, statement):
    if isinstance(connection, sqlite3.Connection):
        return connection.execute(statement)
    result = connection.exec_driver_sql(statement)
    return await result if hasattr(connection, "run_sync") else result


@pytest.fixture
def ledger(monkeypatch, tmp_path):
    return lambda *arguments, **settings: Ledger(monkeypatch, tmp_path, *arguments, **settings)


STORES = ("sqlite3", "sqlalchemy")
stores = pytest.mark.parametrize("store", STORES)


@pytest.mark.parametrize(
    ("mode", "source"),
    [
        pytest.param(mode, source, marks=[pytest.mark.long] * (row % len(ALL_MODES) != column))
        for row, source in enumerate(SOURCES)
        for column, mode in enumerate(ALL_MODES)
    ],
)
def test_waiting_events_share_a_transaction(ledger, mode, source):
    system = ledger(mode, 25, source)
    system.apply()
    assert system.effects == list(range(25))
    assert set(system.calls.values()) == {1}
    assert max(system.batches) == 10
    assert system.rest() == []


@pytest.mark.parametrize(
    ("mode", "store", "bad"), [(mode, STORES[at in (1, 2)], (2, 9, 5, 1)[at]) for at, mode in enumerate(ALL_MODES)]
)
def test_only_the_failing_event_uses_up_retries_and_is_parked(ledger, mode, store, bad):
    async def fail(at, _):
        if at == bad:
            raise ValueError

    system = ledger(mode, 10, store=store)
    system.apply(fail, park="parked", retry=to.Retry(times=2, first_s=0.001))
    assert (sorted(system.effects), system.parked) == ([at for at in range(10) if at != bad], 1)
    assert system.calls[bad] == 1 + 3, "one call in the batch, and three attempts"
    assert all(system.calls[at] <= 1 + (at < bad) for at in system.effects)
    assert system.rest() == []


@all_modes
def test_without_park_the_events_before_the_failing_one_are_committed(ledger, mode):
    async def fail(at, _):
        if at == 6:
            raise ValueError

    system = ledger(mode, 10)
    with pytest.raises(to.HandlerFailed, match="at attempt 1"):
        system.apply(fail)
    assert system.effects == list(range(6))
    assert [number(event) for event in system.rest()] == [6, 7, 8, 9]


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "source"), [("sequential", "stamped"), ("asyncio", "live"), ("threads", "live")])
def test_stop_commits_the_batch_after_the_current_event(ledger, mode, source):
    async def stop(at, _):
        if at == 3:
            system.subscriber.stop()

    system = ledger(mode, 10, source)
    system.apply(stop, drain=False)
    assert system.effects == sorted(system.calls) == [0, 1, 2, 3]
    system.apply()
    assert system.effects == list(range(10))
    system.check_audits()


def test_events_that_a_stop_has_left_cannot_be_skipped_by_polling_on(ledger):
    system = ledger("sequential", 10)
    with system.open() as subscriber:
        subscriber.run(lambda event, connection: number(event) == 2 and subscriber.stop(), batch_size=5)
        with pytest.raises(to.HandlerFailed, match="without acknowledging"):
            subscriber.poll()


@modes
@pytest.mark.parametrize(("limit", "value"), [("MAX_BYTES", 3), ("MAX_S", 2.5)])
def test_a_batch_ends_at_its_limit_of_bytes_or_time(ledger, monkeypatch, mode, limit, value):
    async def take_a_second(*_):
        now[0] += 1

    monkeypatch.setattr(attempts, limit, value)
    system, now = ledger(mode, 9), [0]
    clock = system.sim.settings("s", None)["clock"]
    system.apply(take_a_second, {"clock": lambda: clock() + now[0]})
    assert system.effects == list(range(9))
    assert max(system.batches) == 3


@modes
@stores
@pytest.mark.parametrize("how", ["method", "statement", "swallowed"])
def test_a_handler_cannot_commit_its_neighbours_without_their_position(ledger, mode, store, how):
    async def commit(at, connection):
        if at == 4:
            with suppress(*[Exception] * (how == "swallowed")):
                result = await execute(connection, "COMMIT") if how == "statement" else connection.commit()
                if how != "statement" and result is not None:
                    await result

    system = ledger(mode, 10, store=store)
    with pytest.raises(to.SettingsError, match="ended the transaction"):
        system.apply(commit)
    assert system.effects == [0, 1, 2, 3, 4]
    assert number(system.rest()[0]) == 4


@modes
def test_sqlite_parks_an_event_whose_deferred_violation_the_next_one_repairs(ledger, mode):
    async def violate(at, connection):
        if at in (3, 4):
            await execute(connection, f"INSERT INTO {'children' if at == 3 else 'parents'} VALUES (7)")

    system = ledger(mode, 8, store="sqlalchemy")
    system.query("CREATE TABLE parents (id INTEGER PRIMARY KEY)")
    system.query("CREATE TABLE children (parent INTEGER REFERENCES parents DEFERRABLE INITIALLY DEFERRED)")
    engine = getattr(system.engine, "sync_engine", system.engine)
    sqlalchemy.event.listen(engine, "connect", lambda driver, _: driver.cursor().execute("PRAGMA foreign_keys = ON"))
    system.apply(violate, park="parked")
    assert (sorted(system.effects), system.parked) == ([0, 1, 2, 4, 5, 6, 7], 1)


@modes
@stores
@pytest.mark.parametrize("statement", ["PRAGMA defer_foreign_keys = ON", "CREATE TEMP TABLE scratch (x)"])
def test_an_event_that_leaves_state_in_sqlite_is_the_last_of_its_batch(ledger, mode, store, statement):
    async def leave(at, connection):
        if at == 3:
            await execute(connection, statement)

    system = ledger(mode, 10, store=store)
    system.apply(leave)
    assert system.batches[-2:] == [4 - system.seen[3], 6]


def test_a_function_that_a_handler_creates_lasts_for_one_event(ledger):
    async def create(at, connection):
        with pytest.raises(sqlite3.OperationalError, match="no such function"):
            connection.execute("SELECT own()")
        if at == 2:
            connection.create_function("own", 0, int)

    system = ledger("sequential", 5)
    system.apply(create)
    assert system.effects == list(range(5))


def test_a_row_factory_lasts_for_one_event(ledger):
    async def use_rows(_, connection):
        assert connection.row_factory is None
        connection.row_factory = sqlite3.Row

    system = ledger("sequential", 5)
    system.apply(use_rows)
    assert max(system.batches) >= 4
    assert set(system.calls.values()) == {1}


@pytest.mark.parametrize("mode", ["sequential", "tasks"])
def test_no_handler_starts_while_the_subscriber_is_paused(ledger, monkeypatch, mode):
    async def pause(at, _):
        if at == 3:
            system.subscriber.pause()
            source, rest = system.owned._source, system.owned._source.pump

            def pump(timeout_s):
                if source.is_paused and len(system.effects) >= 4:
                    while_paused.append(max(system.calls))
                    if len(while_paused) == 3:
                        system.subscriber.resume()
                rest(timeout_s)

            monkeypatch.setattr(source, "pump", pump)

    system, while_paused = ledger(mode, 10), []
    system.apply(pause)
    assert (system.effects, while_paused) == (list(range(10)), [3, 3, 3])


@all_modes
def test_nothing_reports_an_event_as_finished_before_its_batch_commits(ledger, mode):
    """`sync` reads the tracker, receipts the journal, and a group's offsets the saved position."""

    async def check(*_):
        source = system.owned._source
        reported = source.tracker._finished, source.journal.handled, source.session.machine.acknowledged_sequence
        ahead.append(max(reported) - len(system.effects))

    system, ahead = ledger(mode, 25), []
    system.apply(check)
    assert (len(ahead), max(ahead)) == (25, 0)
    assert system.owned._source.tracker._finished == 25


@pytest.mark.parametrize("mode", ["sequential", "threads"])
def test_the_events_that_a_previous_process_has_marked_are_skipped(ledger, mode):
    async def fail(at, _):
        if at == 2:
            if len(system.effects) == 9:
                system.subscriber.stop()
            raise ValueError

    system = ledger("threads", 10)
    system.apply(fail, retry=to.Retry(first_s=0.001, most_s=0.001))
    assert 2 not in system.effects
    system.publish(5)
    system.apply(**{"concurrency": None, "keys": None} if mode == "sequential" else {})
    assert sorted(system.effects) == list(range(15))
    assert system.rest() == []


@pytest.mark.parametrize("mode", ["asyncio", "tasks"])
def test_a_cancelled_batch_rolls_back_and_its_events_come_again(ledger, mode):
    async def cancel(at, _):
        if at == 5:
            asyncio.current_task().cancel()
            await asyncio.sleep(0)

    system = ledger(mode, 10)
    with pytest.raises(asyncio.CancelledError):
        system.apply(cancel)
    assert system.effects in ([], [0])
    system.apply()
    assert system.effects == list(range(10))


@pytest.mark.parametrize("size", [0, -1, 1.5, "10", True, 10_001])
def test_an_invalid_batch_size_is_refused(ledger, size):
    with pytest.raises(to.SettingsError, match="batch_size"):
        ledger("sequential", 1).apply(batch_size=size)


def test_batches_need_a_store(monkeypatch):
    with pytest.raises(to.SettingsError, match="batch_size= needs positions="):
        System(monkeypatch).start(1).run(lambda event: None, batch_size=10)

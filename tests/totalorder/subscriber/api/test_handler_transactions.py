"""`run` and AsyncSubscriber with a position store: an event's effects and its position commit together."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
import sqlalchemy
from harness.postgres import postgres
from sim.small_domain import Simulation
from sqlalchemy.ext.asyncio import create_async_engine

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.subscriber.api.dead_letter import ParkedEvent
from totalorder.subscriber.positions.continuity import Continuity
from totalorder.subscriber.positions.store import Transaction

CREATE = "CREATE TABLE effects (value TEXT)"


class Application:
    """Has the events 1, 2 and 3 pending, and inserts each into a SQLite table."""

    def __init__(self, path, kind, *, is_async):
        self.path, self.sim, self.is_async = path, Simulation(), is_async
        self.engine = sqlalchemy.create_engine(f"sqlite:///{path}")
        self.store = to.SqlitePositions(path) if kind == "sqlite" else to.SqlAlchemyPositions(self.engine)
        self.query(CREATE)
        self.sim.kafka.create("parked", 1)
        self.sim.kafka.policies["parked"] = "compact"
        self.sim.subscriber("a", positions=self.store).close()
        for value in "123":
            self.sim.publish("a", value)

    def query(self, statement):
        with closing(sqlite3.connect(self.path)) as connection, connection:
            return [row[0] for row in connection.execute(statement)]

    @property
    def effects(self):
        return "".join(self.query("SELECT value FROM effects ORDER BY rowid"))

    @property
    def parked(self):
        newest = {record.key: record.value for record in self.sim.kafka.ever(Partition("parked", 0))}
        return [value for value in newest.values() if value is not None]

    def run(self, after=lambda event, connection: None, **options):
        """Handle all pending events. `after` runs when an event's effect is written."""

        def handle(event, connection):
            execute = getattr(connection, "exec_driver_sql", connection.execute)
            execute("INSERT INTO effects VALUES (?)", (event.value.decode(),))
            after(event, connection)

        async def handle_async(event, connection):
            await asyncio.sleep(0)
            handle(event, connection)

        async def main():
            async with self.sim.async_subscriber("a", positions=self.store) as subscriber:
                self.subscriber = subscriber._started
                subscriber.stop(drain=True)
                await subscriber.run(handle_async, **options)

        if self.is_async:
            asyncio.run(main())
            return
        with self.sim.subscriber("a", positions=self.store) as self.subscriber:
            self.subscriber.stop(drain=True)
            self.subscriber.run(handle, **options)


@pytest.fixture(params=["sqlite", "sqlalchemy", "async sqlite", "async sqlalchemy"])
def application(request, tmp_path):
    made = Application(tmp_path / "shop.db", request.param.split()[-1], is_async="async" in request.param)
    yield made
    made.engine.dispose()


def failing(value, times):
    failures = iter(range(times))

    def after(event, _):
        if event.value == value and next(failures, None) is not None:
            raise ValueError("no such customer")

    return after


def test_a_failure_rolls_back_and_the_next_process_starts_with_that_event(application):
    with pytest.raises(to.HandlerFailed):
        application.run(failing(b"2", 1))
    assert application.effects == "1"
    application.run(failing(b"3", 2), retry=to.Retry(times=2))
    application.run()
    assert application.effects == "123"


def test_a_parked_event_has_no_effects_and_is_not_redelivered(application):
    application.run(failing(b"3", 9), park="parked")
    application.run()
    assert (application.effects, application.parked) == ("12", [b"3"])


def test_a_handler_must_not_end_its_transaction(application):
    with pytest.raises(to.SettingsError, match="The handler ended the transaction"):
        application.run(lambda _, connection: connection.rollback(), park="parked")
    application.run()
    assert (application.effects, application.parked) == ("123", [])


def test_a_handler_that_acknowledges_gets_an_error(application):
    with pytest.raises(to.AlreadyDone):
        application.run(lambda event, connection: application.subscriber.ack(event, within=connection))
    assert application.effects == ""


@pytest.mark.parametrize("is_committed", [False, True])
def test_a_failed_commit_is_retried_and_never_parked(tmp_path, monkeypatch, is_committed):
    class Unreliable(sqlite3.Connection):
        def commit(self):
            fails = next(failures, False)
            if is_committed or not fails:
                super().commit()
            if fails:
                raise sqlite3.OperationalError("connection lost")

    def transaction(*, is_async):
        connection = sqlite3.connect(application.path, factory=Unreliable)
        return Transaction(connection, Continuity(lambda: True))

    application = Application(tmp_path / "shop.db", "sqlite", is_async=False)
    monkeypatch.setattr(application.store, "_transaction", transaction)
    if not is_committed:
        failures = iter([True, True])
        with pytest.raises(to.StoreUnavailable, match="cannot commit: connection lost"):
            application.run(park="parked")
        assert application.parked == []
    failures = iter([True])
    application.run(park="parked")
    assert (application.effects, application.parked) == ("123", [])


def test_an_async_subscriber_acknowledges_in_the_loops_connection_while_another_task_polls(tmp_path):
    async def main():
        async with application.sim.async_subscriber("a", positions=application.store) as subscriber:
            events = [await subscriber.poll(60) for _ in range(3)]
            waiting = asyncio.create_task(anext(subscriber))
            await asyncio.sleep(0)
            with closing(sqlite3.connect(application.path)) as connection:
                for event, end in zip(events, (connection.commit, connection.rollback), strict=False):
                    await subscriber.ack(event, within=connection)
                    end()
                with pytest.raises(to.NotCommitted):
                    await subscriber.ack(events[2], within=connection)
            with pytest.raises(to.SettingsError, match="needs a connection"):
                await subscriber.ack(events[1])
            waiting.cancel()

    application = Application(tmp_path / "shop.db", "sqlite", is_async=True)
    asyncio.run(main())
    application.run()
    assert application.effects == "23"


@pytest.mark.slow
def test_an_async_engine_gives_the_handler_an_async_connection():
    async def handle(event, connection):
        await connection.execute(sqlalchemy.text("INSERT INTO effects VALUES (:v)"), {"v": event.value.decode()})
        fail(event, connection)

    async def main(url):
        sim, async_engine = Simulation(), create_async_engine(url)
        store = to.SqlAlchemyPositions(engine, async_engine=async_engine)
        for values in ("12", "3"):
            async with sim.async_subscriber("a", positions=store) as subscriber:
                for value in values:
                    sim.publish("a", value)
                sim.tick(0)
                subscriber.stop(drain=True)
                await subscriber.run(handle, retry=to.Retry(times=1))
        await async_engine.dispose()

    fail = failing(b"2", 1)
    with postgres() as folder:
        engine = sqlalchemy.create_engine(url := f"postgresql+psycopg://test@/postgres?host={folder}")
        with engine.begin() as connection:
            connection.exec_driver_sql(CREATE)
        asyncio.run(main(url))
        with engine.begin() as connection:
            assert sorted(connection.exec_driver_sql("SELECT value FROM effects").scalars()) == ["1", "2", "3"]
        engine.dispose()


def test_nothing_is_parked_while_the_store_rejects_writes(application):
    def read_only(*, is_async):
        transaction = writable(is_async=is_async)
        connection = transaction.connection
        getattr(connection, "exec_driver_sql", connection.execute)("PRAGMA query_only = ON")
        return transaction

    writable, application.store._transaction = application.store._transaction, read_only
    with pytest.raises(to.StoreUnavailable, match="readonly"):
        application.run(retry=to.Retry(times=2), park="parked")
    application.store._transaction = writable
    application.engine.dispose()
    application.run()
    assert (application.effects, application.parked) == ("123", [])


def lose_first_commit(application, *, is_committed, stays_down=False):
    def refuse(*, is_async):
        raise sqlite3.OperationalError("connection refused")

    class Unreliable(sqlite3.Connection):
        def commit(self):
            del application.store._transaction
            if stays_down:
                application.store._transaction = refuse
            if is_committed:
                super().commit()
            raise sqlite3.OperationalError("connection lost")

    def transaction(*, is_async):
        return Transaction(sqlite3.connect(application.path, factory=Unreliable), Continuity(lambda: True))

    application.store._transaction = transaction


@pytest.mark.parametrize("is_async", [False, True])
def test_an_event_whose_commit_succeeded_unnoticed_is_not_parked(tmp_path, is_async):
    application = Application(tmp_path / "shop.db", "sqlite", is_async=is_async)
    application.query("CREATE UNIQUE INDEX once ON effects (value)")  # so a second call would fail
    lose_first_commit(application, is_committed=True)
    application.run(retry=to.Retry(times=1), park="parked")
    assert (application.effects, application.parked) == ("123", [])


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("is_committed", "expected"), [(False, ("123", [])), (True, ("23", [b"1"]))])
def test_a_failed_commit_after_parking_leaves_the_event_applied_or_parked(tmp_path, is_async, is_committed, expected):
    application = Application(tmp_path / "shop.db", "sqlite", is_async=is_async)
    lose_first_commit(application, is_committed=is_committed, stays_down=True)
    with pytest.raises(to.StoreUnavailable, match="connection refused"):
        application.run(failing(b"1", 1), park="parked")
    assert application.parked == [b"1"]
    del application.store._transaction
    application.run(park="parked")
    assert (application.effects, application.parked) == expected


@pytest.mark.parametrize("is_committed", [False, True])
def test_parking_is_resumed_after_a_failed_commit(tmp_path, is_committed):
    application = Application(tmp_path / "shop.db", "sqlite", is_async=False)
    lose_first_commit(application, is_committed=is_committed)
    application.run(failing(b"1", 1), park="parked")
    assert (application.effects, application.parked) == ("23", [b"1"])


def test_a_live_event_is_parked_with_its_position(tmp_path):
    def handle(event, _):
        sim.running = True
        subscriber.stop()
        assert subscriber.metrics().unconfirmed == 0, "not stamped"

    sim, store = Simulation(), to.SqlitePositions(tmp_path / "shop.db")
    sim.kafka.create("parked", 1)
    sim.kafka.policies["parked"] = "compact"
    with sim.subscriber("a", positions=store, live=True, live_transport=sim.transport()) as subscriber:
        assert subscriber.poll(10) is None
        sim.running = False
        sim.publish("a")
        sim.sequencer.look()
        subscriber.run(handle, park="parked")
    (record,) = sim.kafka.ever(Partition("parked", 0))
    assert ParkedEvent.read(record).about.n == 1
    assert sim.subscriber("a", positions=store).poll(10) is None


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_nothing_is_parked_while_postgresql_is_read_only(is_async):
    def execute(statement):
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            connection.exec_driver_sql("SET default_transaction_read_only = off")
            connection.exec_driver_sql(statement)

    def handle(event, connection):
        return connection.execute(sqlalchemy.text("INSERT INTO effects VALUES (:v)"), {"v": event.value.decode()})

    def start(subscriber, read_only):
        sim.publish("a", read_only)
        sim.tick(0)
        execute(f"ALTER DATABASE postgres SET default_transaction_read_only = {read_only}")
        subscriber.stop(drain=True)
        return subscriber.run(handle, retry=to.Retry(times=2), park="parked")

    async def main(read_only):
        async with sim.async_subscriber("a", positions=store) as subscriber:
            await start(subscriber, read_only)

    def run(read_only):
        if is_async:
            return asyncio.run(main(read_only))
        with sim.subscriber("a", positions=store) as subscriber:
            return start(subscriber, read_only)

    sim = Simulation()
    sim.kafka.create("parked", 1)
    sim.kafka.policies["parked"] = "compact"
    with postgres() as folder:
        url, unpooled = f"postgresql+psycopg://test@/postgres?host={folder}", {"poolclass": sqlalchemy.NullPool}
        engine = sqlalchemy.create_engine(url, **unpooled)
        store = to.SqlAlchemyPositions(engine, async_engine=create_async_engine(url, **unpooled))
        execute(CREATE)
        with pytest.raises(to.StoreUnavailable, match="read-only"):
            run("on")
        assert not sim.kafka.ever(Partition("parked", 0))
        execute("ALTER DATABASE postgres RESET ALL")
        run("off")
        with engine.begin() as connection:
            assert sorted(connection.exec_driver_sql("SELECT value FROM effects").scalars()) == ["off", "on"]

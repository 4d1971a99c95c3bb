"""A transaction that ends under a handler loses no event and repeats none, with or without batches."""

import inspect
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
import sqlalchemy
from django import db
from harness.concurrent_runs import number
from harness.database_runs import Service, engine_of
from harness.django_databases import use_database
from harness.mariadb import mariadb_server
from harness.postgres import postgres_server
from sqlalchemy.ext.asyncio import create_async_engine

import totalorder as to
from totalorder.subscriber.handlers.batching import attempts
from totalorder.subscriber.handlers.policy import decide

COUNT, BAD = 7, 4
SQLITE = ["sqlite3", "sqlite/sqlalchemy", "sqlite/recipe", "sqlite/aiosqlite", "sqlite/django"]
POSTGRESQL = [f"postgresql/{driver}" for driver in ("psycopg", "psycopg2", "pg8000", "asyncpg", "django")]
ROLLS_BACK = """
CREATE TRIGGER refuse BEFORE INSERT ON effects WHEN NEW.number < 0 BEGIN SELECT RAISE(ROLLBACK, 'negative'); END
"""
sizes = pytest.mark.parametrize("batch_size", [None, 10])


def stores(*names):
    cases = [pytest.param(name, marks=[pytest.mark.slow] * (name not in SQLITE)) for name in names]
    return pytest.mark.parametrize("shop", cases, indirect=True)


@pytest.fixture(scope="module")
def postgresql():
    with postgres_server() as server:
        yield server


@pytest.fixture(scope="module")
def mariadb():
    with mariadb_server() as server:
        yield server


async def result_of(given):
    return await given if inspect.isawaitable(given) else given


class Shop(Service):
    """Each handler inserts its event's number, calls `then`, and inserts 100 more than the number."""

    def __init__(self, monkeypatch, name, url):
        driver = name.partition("/")[2]
        super().__init__(monkeypatch, "asyncio" if driver in ("aiosqlite", "asyncpg") else "sequential")
        self.name = name
        self.admin = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
        if name in POSTGRESQL:
            self.query("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        self.query("CREATE TABLE effects (number INTEGER)")
        self.start(COUNT, self._store(driver, self.admin.url))

    def _store(self, driver, url):
        if self.name == "sqlite3":
            return to.SqlitePositions(url.database)
        if driver == "django":
            use_database("default", url)
            return to.DjangoPositions()
        if self.name in POSTGRESQL:
            return to.SqlAlchemyPositions(engine_of(url.query["host"], driver, is_async=self.is_async))
        if driver == "aiosqlite":
            return to.SqlAlchemyPositions(create_async_engine(url.set(drivername="sqlite+aiosqlite")))

        engine = sqlalchemy.create_engine(url)
        if driver == "recipe":
            sqlalchemy.event.listen(engine, "connect", lambda driver, _: setattr(driver, "isolation_level", None))
            sqlalchemy.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        return to.SqlAlchemyPositions(engine)

    def query(self, statement):
        with self.admin.begin() as connection:
            result = connection.exec_driver_sql(statement)
            return sorted(result.scalars()) if result.returns_rows else None

    async def execute(self, connection, statement):
        if hasattr(connection, "exec_driver_sql"):
            await result_of(connection.exec_driver_sql(statement))
        else:
            with closing(connection.cursor()) as cursor:
                cursor.execute(statement)

    async def call_driver(self, connection, method):
        if self.is_async:
            await connection.run_sync(lambda blocking: getattr(blocking.connection, method)())
        else:
            driver = connection if isinstance(connection, sqlite3.Connection) else connection.connection
            getattr(driver, method)()

    def apply(self, then, **options):
        async def handle(event, connection):
            at = number(event)
            self.calls[at] += 1
            await self.execute(connection, f"INSERT INTO effects VALUES ({at})")
            if at == BAD:
                await then(connection)
            await self.execute(connection, f"INSERT INTO effects VALUES ({100 + at})")

        self.run(handle, **self._options | {"park": "parked"} | options)

    def check_applied(self, count, *others):
        """Assert that the first events have taken effect once, and that the next process gets the rest."""
        expected = sorted([*range(count), *range(100, 100 + count), *others])
        assert (self.query("SELECT number FROM effects"), self.parked) == (expected, 0)
        assert [number(event) for event in self.rest()] == list(range(count, COUNT))


@pytest.fixture
def shop(request, monkeypatch, tmp_path):
    monkeypatch.setattr(attempts, "MAX_S", 1e6)
    if request.param in POSTGRESQL:
        url = engine_of(request.getfixturevalue("postgresql").folder).url
    elif request.param == "mariadb":
        url = request.getfixturevalue("mariadb").new_database()
    else:
        url = f"sqlite:///{tmp_path}/shop.db"
    yield Shop(monkeypatch, request.param, url)
    db.connections.close_all()


@stores(*SQLITE)
@sizes
def test_a_caught_rollback_of_a_trigger_stops_the_service_at_its_event(shop, batch_size):
    async def catch(connection):
        with suppress(Exception):
            await shop.execute(connection, "INSERT INTO effects VALUES (-1)")

    shop.query(ROLLS_BACK)
    with pytest.raises(to.SettingsError, match="ended the transaction"):
        shop.apply(catch, batch_size=batch_size)
    shop.check_applied(BAD)


@pytest.mark.slow
@stores(*SQLITE, *POSTGRESQL, "mariadb")
@sizes
@pytest.mark.parametrize("how", ["driver", "statement"])
def test_a_rollback_by_the_handler_stops_the_service_at_its_event(shop, batch_size, how):
    async def roll_back(connection):
        await (shop.call_driver(connection, "rollback") if how == "driver" else shop.execute(connection, "ROLLBACK"))

    with pytest.raises(to.SettingsError, match="ended the transaction"):
        shop.apply(roll_back, batch_size=batch_size)
    shop.check_applied(BAD)


@stores("sqlite3", "sqlite/sqlalchemy", "postgresql/psycopg", "postgresql/asyncpg", "mariadb")
def test_a_commit_through_the_driver_does_not_repeat_the_earlier_events(shop):
    with pytest.raises(to.SettingsError, match="ended the transaction"):
        shop.apply(lambda connection: shop.call_driver(connection, "commit"), batch_size=10)
    shop.check_applied(BAD, BAD)


@stores("sqlite/django", "postgresql/django")
def test_a_commit_that_cannot_be_prevented_names_the_events_to_undo(shop):
    with pytest.raises(to.SettingsError, match="committed the batch that starts with"):
        shop.apply(lambda connection: shop.call_driver(connection, "commit"), batch_size=10)
    assert set(shop.calls.values()) == {1}


@stores("postgresql/django")
def test_a_batch_notices_a_rollback_that_only_the_database_can_show(shop):
    async def hide(connection):
        if shop.calls[BAD] == 1:
            connection.connection.rollback()
            connection.connection.execute("SELECT 1")

    shop.apply(hide, batch_size=10)
    shop.check_applied(COUNT)


@stores("mariadb")
@sizes
@pytest.mark.parametrize("raises", [False, True])
def test_a_caught_deadlock_is_retried(shop, mariadb, batch_size, raises):
    """InnoDB rolls back the smaller transaction, whichever of the two closes the cycle."""

    async def deadlock(connection):
        if shop.calls[BAD] > 1:
            return
        await shop.execute(connection, "UPDATE locks SET uses = 1 WHERE id = 1")
        with ThreadPoolExecutor(1) as thread, mariadb.connect(shop.admin.url.database) as other:
            other.begin()
            other.query("INSERT INTO locks SELECT seq, 0 FROM seq_2_to_200")
            waiting = thread.submit(other.query, "UPDATE locks SET uses = 2 WHERE id = 1")
            with pytest.raises(sqlalchemy.exc.OperationalError, match="Deadlock"):
                await shop.execute(connection, "UPDATE locks SET uses = 1 WHERE id = 2")
            waiting.result()
            other.rollback()
        if raises:
            raise ValueError("the row that this handler has inserted is missing")

    shop.query("CREATE TABLE locks (id INTEGER PRIMARY KEY, uses INTEGER) SELECT 1 AS id, 0 AS uses")
    shop.apply(deadlock, batch_size=batch_size)
    shop.check_applied(COUNT)


@stores("postgresql/psycopg", "postgresql/asyncpg", "postgresql/django")
def test_a_caught_conflict_does_not_park_its_event_when_the_next_statement_fails(shop):
    async def catch(connection):
        if shop.calls[BAD] <= 3:
            with suppress(Exception):
                await shop.execute(connection, "DO $$ BEGIN RAISE USING ERRCODE = '40P01'; END $$")

    shop.apply(catch)
    shop.check_applied(COUNT)


@stores(*POSTGRESQL)
@pytest.mark.parametrize("how", ["caught", "raised", "invalidated"])
def test_a_connection_that_is_lost_within_a_batch_is_an_outage(shop, how):
    async def disconnect(connection):
        if shop.calls[BAD] > 1:
            return
        if how == "invalidated" and hasattr(connection, "invalidate"):
            await result_of(connection.invalidate())
        with suppress(*[Exception] * (how == "caught")):
            await shop.execute(connection, "SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(60)")

    shop.apply(disconnect, batch_size=10)
    shop.check_applied(COUNT)


@stores(*SQLITE, "mariadb")
@sizes
def test_a_caught_error_that_leaves_the_transaction_intact_repeats_nothing(shop, batch_size):
    async def catch(connection):
        with suppress(Exception):
            await shop.execute(connection, "INSERT INTO effects VALUES (1, 2)")

    shop.apply(catch, batch_size=batch_size)
    shop.check_applied(COUNT)
    assert set(shop.calls.values()) == {1}


@stores("postgresql/psycopg", "postgresql/pg8000")
@pytest.mark.parametrize("is_aborted", [False, True])
def test_the_driver_may_be_used_in_a_savepoint_that_rolls_back(shop, is_aborted):
    async def use_driver(connection):
        with connection.begin_nested() as savepoint:
            with suppress(sqlalchemy.exc.DBAPIError):
                connection.exec_driver_sql(f"SELECT 1 / {int(not is_aborted)}")
            assert connection.connection.driver_connection is not None
            savepoint.rollback()

    shop.apply(use_driver)
    shop.check_applied(COUNT)


@stores("mariadb")
def test_ddl_does_not_commit_the_earlier_events_of_its_batch(shop):
    async def handle(event, connection):
        at = number(event)
        if at == BAD:
            await shop.execute(connection, "CREATE TABLE IF NOT EXISTS other (id INTEGER)")
        await shop.execute(connection, f"INSERT INTO effects VALUES ({at}), ({100 + at})")
        shop.calls[at] += 1
        if at == BAD and shop.calls[at] == 1:
            raise ValueError("not yet")

    shop.run(handle, concurrency=None, keys=None, batch_size=10, retry=to.Retry(times=1, first_s=0.001))
    shop.check_applied(COUNT)


@stores("sqlite3", "sqlite/sqlalchemy", "sqlite/django", *POSTGRESQL, "mariadb")
@sizes
@pytest.mark.parametrize(
    ("statement", "migration"),
    [
        ("DELETE FROM later", "CREATE TABLE later (id INTEGER)"),
        ("UPDATE effects SET note = 1", "ALTER TABLE effects ADD note INTEGER"),
    ],
    ids=["table", "column"],
)
def test_an_event_waits_for_its_migration_and_is_not_parked(shop, monkeypatch, batch_size, statement, migration):
    async def handle(event, connection):
        at = number(event)
        if at == BAD:
            await shop.execute(connection, statement)
        await shop.execute(connection, f"INSERT INTO effects (number) VALUES ({at}), ({100 + at})")

    def migrate_at_the_third_wait(*arguments, **named):
        waits.append(decide(*arguments, **named))
        if len(waits) == 3:
            shop.query(migration)
        return 0.001 if isinstance(waits[-1], float) else waits[-1]

    waits = []
    monkeypatch.setattr("totalorder.subscriber.handlers.retries.decide", migrate_at_the_third_wait)
    retry = to.Retry(times=1, exclude=Exception)
    shop.run(handle, concurrency=None, keys=None, batch_size=batch_size, park="parked", retry=retry)
    shop.check_applied(COUNT)

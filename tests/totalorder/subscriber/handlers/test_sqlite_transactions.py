"""SqlAlchemyPositions on SQLite, whose drivers send BEGIN late or never."""

import asyncio
import sqlite3
from contextlib import closing, nullcontext

import pytest
import sqlalchemy
from harness.concurrent_runs import System
from harness.database_runs import execute
from sqlalchemy.ext.asyncio import create_async_engine

import totalorder as to

MODES = ["sequential", "threads", "asyncio", "tasks"]


class Shop(System):
    """Has one pending event. With `recipe`, the engine sends BEGIN itself, as SQLAlchemy's manual advises."""

    def __init__(self, monkeypatch, path, mode, *, recipe=False, **settings):
        super().__init__(monkeypatch, "live", is_async=mode in ("asyncio", "tasks"))
        self.path, self.options = path, {"concurrency": 2 if mode in ("threads", "tasks") else None, "keys": None}
        self.query("CREATE TABLE effects (number INTEGER)")
        if self.is_async:
            self.engine = create_async_engine(f"sqlite+aiosqlite:///{path}", **settings)
        else:
            self.engine = sqlalchemy.create_engine(f"sqlite:///{path}", **settings)

        if recipe:
            target = getattr(self.engine, "sync_engine", self.engine)
            sqlalchemy.event.listen(target, "connect", lambda driver, _: setattr(driver, "isolation_level", None))
            sqlalchemy.event.listen(target, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        self.start(1, to.SqlAlchemyPositions(self.engine))

    def query(self, statement):
        with closing(sqlite3.connect(self.path, timeout=0)) as connection, connection:
            return connection.execute(statement).fetchall()

    def apply(self, handle, **options):
        self.run(handle, **self.options | options)


@pytest.fixture
def shop(monkeypatch, tmp_path):
    return lambda mode, **settings: Shop(monkeypatch, tmp_path / "shop.db", mode, **settings)


async def insert_in_savepoint(connection):
    if isinstance(connection, sqlalchemy.Connection):
        with connection.begin_nested():
            await execute(connection, "INSERT INTO effects VALUES (1)")
    else:
        async with connection.begin_nested():
            await execute(connection, "INSERT INTO effects VALUES (1)")


async def insert_with_cte(connection):
    await execute(connection, "WITH one AS (SELECT 1) INSERT INTO effects SELECT * FROM one")


async def insert_after_ddl(connection):
    await execute(connection, "CREATE TABLE once (number INTEGER)")
    await execute(connection, "INSERT INTO effects VALUES (1)")


@pytest.mark.slow
@pytest.mark.parametrize("recipe", [False, True], ids=["default", "recipe"])
@pytest.mark.parametrize("write", [insert_in_savepoint, insert_with_cte, insert_after_ddl])
@pytest.mark.parametrize("mode", MODES)
def test_failed_attempts_leave_nothing_whatever_the_first_statement(shop, mode, write, recipe):
    shop, failures = shop(mode, recipe=recipe), [ValueError(), ValueError()]

    async def handle(event, connection):
        await write(connection)
        if failures:
            raise failures.pop()

    shop.apply(handle, retry=to.Retry(times=2, first_s=0.001))
    assert (shop.query("SELECT * FROM effects"), shop.rest()) == ([(1,)], [])


@pytest.mark.parametrize("recipe", [False, True], ids=["default", "recipe"])
@pytest.mark.parametrize("mode", ["sequential", "asyncio"])
def test_a_handler_that_reads_first_already_has_the_write_lock(shop, mode, recipe):
    """SQLite does not wait for that lock in a transaction that has read."""
    shop = shop(mode, recipe=recipe)

    async def handle(event, connection):
        await execute(connection, "SELECT * FROM effects")
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            shop.query("BEGIN IMMEDIATE")

    shop.apply(handle)
    assert shop.rest() == []


@pytest.mark.parametrize("mode", ["sequential", "asyncio"])
def test_the_recipe_allows_parking(shop, mode):
    shop = shop(mode, recipe=True)

    async def handle(event, connection):
        await insert_in_savepoint(connection)
        raise ValueError("malformed")

    shop.apply(handle, park="parked")
    assert (shop.query("SELECT * FROM effects"), shop.parked, shop.rest()) == ([], 1, [])


AUTOCOMMIT = [
    {"isolation_level": "AUTOCOMMIT"},
    {"execution_options": {"isolation_level": "AUTOCOMMIT"}},
    {"connect_args": {"isolation_level": None}},
    {"connect_args": {"autocommit": True}},
]


@pytest.mark.slow
@pytest.mark.parametrize("settings", AUTOCOMMIT, ids=str)
@pytest.mark.parametrize("mode", MODES)
def test_autocommit_is_refused_before_the_handler_runs(shop, mode, settings):
    shop = shop(mode, **settings)
    with pytest.raises(to.SettingsError, match="in autocommit mode"):
        shop.apply(lambda _, connection: insert_in_savepoint(connection))
    assert (shop.query("SELECT * FROM effects"), len(shop.rest())) == ([], 1)


@pytest.mark.parametrize("settings", [{}, {"recipe": True}, *AUTOCOMMIT], ids=str)
def test_ack_needs_a_real_transaction_of_aiosqlite(shop, settings):
    shop = shop("asyncio", **settings)
    refusal = pytest.raises(to.SettingsError, match="in autocommit mode") if settings in AUTOCOMMIT else nullcontext()

    async def roll_back():
        async with shop.open(to.AsyncSubscriber) as subscriber, shop.engine.connect() as connection:
            with refusal:
                await subscriber.ack(await subscriber.poll(60), within=connection)
                await insert_in_savepoint(connection)
            await connection.rollback()
        await shop.engine.dispose()

    asyncio.run(roll_back())
    assert (shop.query("SELECT * FROM effects"), len(shop.rest())) == ([], 1)


@pytest.mark.parametrize("mode", ["sequential", "asyncio"])
def test_a_commit_that_sqlalchemy_does_not_see_is_reported(shop, mode):
    with pytest.raises(to.SettingsError, match="The handler ended the transaction"):
        shop(mode).apply(lambda _, connection: execute(connection, "COMMIT"))

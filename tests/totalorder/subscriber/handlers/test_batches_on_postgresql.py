"""The result of `run(batch_size=...)` on real PostgreSQL does not depend on where batches end."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import sqlalchemy
from harness.concurrent_runs import number
from harness.database_runs import LOSE_RESPONSE, Service, engine_of, execute, losing_responses
from harness.postgres import postgres_server
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from waiting import BOUND_S

import totalorder as to
from totalorder.subscriber.handlers.batching import attempts, catalog

pytestmark = pytest.mark.slow
SCHEMA = """
DROP SCHEMA public CASCADE;
CREATE SCHEMA public;
CREATE TABLE effects (
    number INTEGER PRIMARY KEY,
    transaction BIGINT DEFAULT txid_current(),
    tenant TEXT DEFAULT coalesce(current_setting('app.tenant', true), '')
);
CREATE TABLE parents (id INTEGER PRIMARY KEY);
"""
DEFERRED = """
CREATE TABLE children (parent INTEGER REFERENCES parents DEFERRABLE INITIALLY DEFERRED);
CREATE TABLE "step children" (parent INTEGER REFERENCES parents DEFERRABLE);
"""
FUNCTIONS = """
CREATE FUNCTION become() RETURNS text LANGUAGE sql AS $$ SELECT set_config('app.tenant', 'ann', true) $$;
CREATE FUNCTION on_insert() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM become(); RETURN NEW; END $$;
CREATE TRIGGER on_insert AFTER INSERT ON parents FOR EACH ROW EXECUTE FUNCTION on_insert();
"""
DISCONNECT_AT_COMMIT = """
CREATE FUNCTION quit() RETURNS trigger LANGUAGE plpgsql
AS $$ BEGIN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60); RETURN NEW; END $$;
CREATE CONSTRAINT TRIGGER quit AFTER INSERT ON parents INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION quit();
"""
APIS = [("sequential", "psycopg"), ("tasks", "asyncpg"), ("threads", "psycopg2"), ("asyncio", "psycopg")]
APIS += [("threads", "pg8000")]


def apis(*in_ci):
    cases = [pytest.param(*api, marks=[pytest.mark.long] * (at not in in_ci)) for at, api in enumerate(APIS)]
    return pytest.mark.parametrize(("mode", "driver"), cases)


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        yield server


class Shop(Service):
    """All events have one key, unless a test passes `keys`."""

    def __init__(self, monkeypatch, server, mode, driver, count, *, schema="", folder=None):
        super().__init__(monkeypatch, mode)
        monkeypatch.setattr(attempts, "MAX_S", 1e6)
        self.admin = engine_of(server.folder, poolclass=sqlalchemy.NullPool)
        self.query(SCHEMA + schema)
        self.engine = engine_of(folder or server.folder, driver, is_async=self.is_async)
        self.start(count, to.SqlAlchemyPositions(self.engine))
        self._options |= {"batch_size": 100} | ({"keys": lambda _: ["hot"]} if self._options["concurrency"] else {})

    def query(self, statement):
        with self.admin.begin() as connection:
            result = connection.exec_driver_sql(statement)
            return list(result.scalars()) if result.returns_rows else None

    def column(self, name="number"):
        return self.query(f"SELECT {name} FROM effects ORDER BY number")

    @property
    def largest_batch(self):
        return max(Counter(self.column("transaction")).values())

    def apply_statements(self, statements, **options):
        """Run some more statements in the handlers of the events with these numbers."""

        async def then(at, connection):
            for statement in statements.get(at, ()):
                await execute(connection, statement)

        self.apply(then, **options)


@pytest.fixture
def shop(monkeypatch, server):
    return lambda *arguments, **settings: Shop(monkeypatch, server, *arguments, **settings)


@apis(0, 1, 4)
def test_events_share_a_transaction_without_a_round_trip_between_them(shop, mode, driver):
    service, sent = shop(mode, driver, 40), []
    engine = getattr(service.engine, "sync_engine", service.engine)
    sqlalchemy.event.listen(engine, "before_cursor_execute", lambda on, _, text, *__: sent.append((on, text)))
    service.apply_statements({20: ["SELECT 1 / 0"]})
    assert (service.column(), service.parked) == ([at for at in range(40) if at != 20], 1)
    assert service.largest_batch >= 19
    batch = next(on for on, text in sent if text == "INSERT INTO effects VALUES (5)")
    statements = [text for on, text in sent if on is batch]  # the store saves on another connection meanwhile
    first = statements.index("INSERT INTO effects VALUES (5)")
    assert statements[first : first + 10] == [f"INSERT INTO effects VALUES ({at})" for at in range(5, 15)]
    assert service.rest() == []


@apis(0, 1)
def test_deferred_constraints_are_checked_after_each_event(shop, mode, driver):
    service = shop(mode, driver, 16, schema=DEFERRED)
    service.apply_statements(
        {
            3: ["INSERT INTO children VALUES (1)"],
            4: ["INSERT INTO parents VALUES (1)"],  # too late for event 3
            6: ["INSERT INTO children VALUES (2)", "INSERT INTO parents VALUES (2)"],  # still deferred
            9: ['INSERT INTO "step children" VALUES (3)', "INSERT INTO parents VALUES (3)"],  # still immediate
        }
    )
    assert (service.column(), service.parked) == ([at for at in range(16) if at not in (3, 9)], 2)
    assert service.largest_batch >= 4
    assert service.calls[6] <= 2, "event 6 has not failed in its batch"


def test_constraints_that_cannot_be_told_apart_give_each_event_its_transaction(shop):
    schema = """
    CREATE TABLE one (id INTEGER CONSTRAINT same REFERENCES parents INITIALLY DEFERRED);
    CREATE TABLE other (id INTEGER CONSTRAINT same REFERENCES parents DEFERRABLE);
    """
    service = shop("sequential", "psycopg", 5, schema=schema)
    service.apply()
    assert (service.column(), service.largest_batch) == ([0, 1, 2, 3, 4], 1)


@apis(1)
def test_a_local_setting_lasts_for_one_event(shop, mode, driver):
    service = shop(mode, driver, 16, schema=FUNCTIONS)
    service.apply_statements(
        {
            2: ["SET LOCAL app.tenant = 'ann'"],
            5: ["SELECT set_config('app.tenant', 'ann', true)"],
            8: ["SELECT become()"],
            11: ["INSERT INTO parents VALUES (1)"],
        }
    )
    assert (service.column("tenant"), service.parked) == ([""] * 16, 0)
    assert service.largest_batch >= 3


BECOME = "set_config('app.tenant', 'ann', true)"
HIDDEN_SETTINGS = {
    "standard body": (f"CREATE FUNCTION f() RETURNS text RETURN {BECOME}", "SELECT f()"),
    "atomic body": ("CREATE FUNCTION f() RETURNS text BEGIN ATOMIC SELECT become(); END", "SELECT f()"),
    "view": (f"CREATE VIEW v AS SELECT {BECOME}; CREATE VIEW w AS TABLE v", "SELECT * FROM w"),
    "default": ("CREATE TABLE t (id INTEGER, who TEXT DEFAULT become())", "INSERT INTO t VALUES (1)"),
    "check": (f"CREATE TABLE t (id INTEGER CHECK ({BECOME} > ''))", "INSERT INTO t VALUES (1)"),
}


@pytest.mark.parametrize(("schema", "statement"), HIDDEN_SETTINGS.values(), ids=HIDDEN_SETTINGS)
def test_a_setting_in_the_schema_lasts_for_one_event(shop, schema, statement):
    service = shop("sequential", "psycopg", 8, schema=FUNCTIONS + schema)
    service.apply_statements({4: [statement]})
    assert (service.column("tenant"), service.parked) == ([""] * 8, 0)
    assert service.largest_batch >= 3


def test_the_catalog_of_a_large_schema_is_read_without_compiling_the_query(shop):
    tables = (
        f"CREATE TABLE t{n} (id SERIAL, a INTEGER DEFAULT 0 CHECK (a >= 0), b DATE DEFAULT now());" for n in range(300)
    )
    service = shop("sequential", "psycopg", 0, schema="".join(tables))
    with service.admin.connect() as connection:
        [[[explained]]] = connection.connection.cursor().execute(f"EXPLAIN (FORMAT JSON) {catalog._STATEFUL}")
    assert explained["Plan"]["Total Cost"] < int(service.query("SHOW jit_above_cost")[0]) / 5


def test_a_setting_is_noticed_although_a_listener_of_the_application_executes_it(shop):
    def execute_it(cursor, statement, parameters, _):
        cursor.execute(statement, parameters)
        return True

    service = shop("sequential", "psycopg", 6)
    sqlalchemy.event.listen(service.engine, "do_execute", execute_it)
    service.apply_statements({2: ["SET LOCAL app.tenant = 'ann'"]})
    assert service.column("tenant") == [""] * 6
    assert service.largest_batch >= 3


def test_a_handler_cannot_commit_its_neighbours_through_the_transaction_object(shop):
    async def commit(at, connection):
        if at == 3:
            connection.get_transaction().commit()

    service = shop("sequential", "psycopg", 6)
    with pytest.raises(to.SettingsError, match="ended the transaction"):
        service.apply(commit)
    assert [number(event) for event in service.rest()] == [3, 4, 5]


def test_a_setting_through_the_driver_or_the_execution_options_lasts_for_one_event(shop):
    async def then(at, connection):
        assert "tenant" not in connection.get_execution_options()
        if at == 3:
            connection.connection.driver_connection.execute("SET LOCAL app.tenant = 'ann'")
        if at == 6:
            connection.execution_options(tenant="ann")

    service = shop("sequential", "psycopg", 10)
    service.apply(then)
    assert service.column("tenant") == [""] * 10
    assert [service.calls[at] for at in range(1, 10)] == [2] * 3 + [1] * 6, "the driver is not lent within a batch"


@apis(0)
def test_a_temporary_table_is_empty_for_each_event(shop, mode, driver):
    count = "INSERT INTO parents SELECT {} + count(*) FROM scratch"
    create = "CREATE TEMP TABLE IF NOT EXISTS scratch (x INTEGER) ON COMMIT DELETE ROWS"
    steps = {at: ["INSERT INTO scratch VALUES (1)", count.format(100 * at)] for at in (2, 3, 4, 5)}
    steps[2].insert(0, create)
    service = shop(mode, driver, 8)
    service.apply_statements(steps, keys=None, concurrency=None)
    assert service.query("SELECT id FROM parents ORDER BY id") == [201, 301, 401, 501]


def test_a_statement_that_must_be_the_first_of_its_transaction_does_not_fail_its_event(shop):
    async def handle(event, connection):
        if number(event) == 3:
            await execute(connection, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        await execute(connection, f"INSERT INTO effects VALUES ({number(event)})")

    service = shop("sequential", "psycopg", 6)
    service.run(handle, concurrency=None, keys=None, batch_size=10)
    assert service.column() == list(range(6))


class Base(DeclarativeBase):
    pass


class Parent(Base):
    __tablename__ = "parents"
    id: Mapped[int] = mapped_column(primary_key=True)


@apis(1)
def test_orm_sessions_and_savepoints_share_a_batch_below_64_subtransactions(shop, mode, driver):
    def add(session, at):
        with suppress(sqlalchemy.exc.IntegrityError), session.begin_nested():
            session.add(Parent(id=at // 2))  # every second one is a duplicate
        if at == 70:
            session.rollback()
            raise ValueError

    async def then(at, connection):
        if service.is_async:
            async with AsyncSession(connection) as session, session.begin():
                await session.run_sync(add, at)
        else:
            with Session(connection) as session, session.begin():
                add(session, at)

    service = shop(mode, driver, 74)
    service.apply(then)
    assert (service.column(), service.parked) == ([at for at in range(74) if at != 70], 1)
    assert service.query("SELECT id FROM parents ORDER BY id") == list(range(37))
    assert 20 < service.largest_batch < 64


@apis(0)
@pytest.mark.parametrize("bad", [4, 7])
def test_a_swallowed_error_stops_the_service_at_its_own_event(shop, mode, driver, bad):
    async def swallow(at, connection):
        if at == bad:
            with suppress(sqlalchemy.exc.DBAPIError):
                await execute(connection, "SELECT 1 / 0")

    service = shop(mode, driver, 8)
    with pytest.raises(to.StoreUnavailable, match="savepoint"):
        service.apply(swallow)
    assert (service.column(), service.parked) == (list(range(bad)), 0)


@apis(0, 1)
def test_a_batch_whose_commit_response_is_lost_does_not_run_again(shop, server, mode, driver):
    with losing_responses(server.folder, 5432) as folder:
        service = shop(mode, driver, 14, folder=folder)
        service.apply_statements({4: [LOSE_RESPONSE]}, batch_size=8)
        assert (service.column(), set(service.calls.values())) == (list(range(14)), {1})
        assert service.rest() == []


@apis(0)
def test_a_batch_whose_connection_is_lost_in_the_commit_runs_again(shop, mode, driver):
    async def then(at, connection):
        if at == 7 and service.calls[at] == 1:
            await execute(connection, "INSERT INTO parents VALUES (1)")

    service = shop(mode, driver, 8, schema=DISCONNECT_AT_COMMIT)
    service.apply(then)
    assert (service.column(), service.parked) == (list(range(8)), 0)
    assert [service.calls[at] for at in range(1, 8)] == [2] * 7


@apis(0, 1)
def test_a_takeover_within_a_batch_rolls_all_of_it_back(shop, mode, driver):
    async def take_over(at, _):
        if at == 5:
            with ThreadPoolExecutor() as pool:
                pool.submit(lambda: service.open().close()).result()

    service = shop(mode, driver, 10)
    with pytest.raises(to.Fenced):
        service.apply(take_over)
    assert service.column() in ([], [0])
    service.apply()
    assert service.column() == list(range(10))


def test_batches_that_deadlock_on_rows_without_a_key_both_commit(shop):
    """Each event locks one row, so only batches can deadlock."""
    barrier = threading.Barrier(2, timeout=BOUND_S)

    async def lock(at, connection):
        if at in (2, 3, 4, 5):
            await execute(connection, f"UPDATE parents SET id = id WHERE id = {int(at in (2, 5))}")
        if at in (2, 3) and service.calls[at] == 1:
            barrier.wait()

    service = shop("threads", "psycopg", 8, schema="INSERT INTO parents VALUES (0), (1)")
    service.apply(lock, keys=lambda event: [number(event) % 2] if number(event) else None, park=None)
    assert service.column() == list(range(8))
    assert not barrier.broken
    assert max(service.calls.values()) > 1

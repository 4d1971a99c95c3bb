"""Migrations, timeouts and a missing `keys` neither give a wrong result nor stop `run` for good."""

import sqlite3
from contextlib import closing

import pytest
import sqlalchemy
from harness.concurrent_runs import System, number
from harness.database_runs import Service, engine_of, execute
from harness.django_databases import use_database
from harness.postgres import postgres_server

import totalorder as to
from totalorder.subscriber.handlers.batching import attempts
from totalorder.subscriber.handlers.policy import Kind, kind_of
from totalorder.subscriber.positions.failures import keep_statement
from totalorder.testing import MemoryDomain


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        yield server


def query(engine, statement):
    with engine.begin() as connection:
        result = connection.exec_driver_sql(statement)
        return sorted(result.scalars()) if result.returns_rows else None


@pytest.fixture
def admin(server):
    engine = engine_of(server.folder, poolclass=sqlalchemy.NullPool)
    query(engine, "DROP SCHEMA public CASCADE; CREATE SCHEMA public; CREATE TABLE effects (number INTEGER)")
    return engine


# --- keys -------------------------------------------------------------------------------------------------------------


def test_a_kafka_key_does_not_let_a_transfer_overtake_a_deposit():
    balances = {"ann": 0, "bob": 0}
    failures = [TimeoutError()]

    def handle(event):
        if event.topic == "deposits":
            if failures:
                raise failures.pop()
            balances["ann"] += 5
        elif balances["ann"] >= 5:
            balances.update(ann=balances["ann"] - 5, bob=5)

    def serve(**options):
        where = {"domain": domain.domain, "bootstrap_servers": domain.bootstrap_servers}
        with to.Subscriber(["deposits", "transfers"], id="bank", live=True, initial="earliest", **where) as subscriber:
            subscriber.run(handle, concurrency=2, retry=to.Retry(), **options)

    with MemoryDomain() as domain:
        domain.publish("deposits", key="ann")
        domain.publish("transfers", key="payment-1")
        with pytest.raises(to.SettingsError, match="concurrency= needs keys="):
            domain.run_until_idle(serve)
        domain.run_until_idle(lambda: serve(keys=lambda _: ["ann"]))
    assert balances == {"ann": 0, "bob": 5}


# --- a column that is added before the code ---------------------------------------------------------------------------

PAYMENTS = "CREATE TABLE payments (amount INTEGER NOT NULL, memo TEXT, currency TEXT NOT NULL)"


def check_migration(monkeypatch, store, run_statement, *, is_async=False):
    """Event 0 is valid, and waits for the new code. Event 1 has no amount."""
    system = System(monkeypatch, is_async=is_async).start(2, store)
    calls = []

    async def handle(event, connection):
        calls.append(at := number(event))
        amount = "NULL" if at else "5"
        is_old_code = len(calls) == 1
        columns, values = ("", "") if is_old_code else (', "currency"', ", 'EUR'")
        await run_statement(connection, f"INSERT INTO payments (amount, memo{columns}) VALUES ({amount}, NULL{values})")

    monkeypatch.setattr("totalorder.subscriber.handlers.policy.Retry.wait_s", lambda *_: 0.001)
    system.run(handle, concurrency=None, keys=None, park="parked")
    assert (calls, system.parked) == ([0, 0, 1], 1)


async def through_cursor(connection, statement):
    connection.cursor().execute(statement)


async def through_connection(connection, statement):
    connection.execute(statement)


@pytest.mark.parametrize("kind", ["sqlite3", "cursor", "sqlalchemy", "django"])
def test_a_new_required_column_parks_no_valid_event_on_sqlite(monkeypatch, tmp_path, kind):
    path = tmp_path / "shop.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(PAYMENTS)

    if kind == "sqlalchemy":
        check_migration(monkeypatch, to.SqlAlchemyPositions(sqlalchemy.create_engine(f"sqlite:///{path}")), execute)
    elif kind == "django":
        with closing(use_database("default", f"sqlite:///{path}")):
            check_migration(monkeypatch, to.DjangoPositions(), through_cursor)
    else:
        check_migration(
            monkeypatch, to.SqlitePositions(path), through_cursor if kind == "cursor" else through_connection
        )


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000", "asyncpg", "django"])
def test_a_new_required_column_parks_no_valid_event_on_postgresql(monkeypatch, server, admin, driver):
    query(admin, PAYMENTS)
    if driver == "django":
        with closing(use_database("default", f"postgresql://test@/postgres?host={server.folder}")):
            check_migration(monkeypatch, to.DjangoPositions(), through_cursor)
    else:
        engine = engine_of(server.folder, driver, is_async=driver == "asyncpg")
        check_migration(monkeypatch, to.SqlAlchemyPositions(engine), execute, is_async=driver == "asyncpg")
    assert query(admin, "SELECT amount FROM payments") == [5]


@pytest.mark.parametrize(
    ("statement", "kind"),
    [
        ("INSERT INTO payments VALUES (5, NULL)", Kind.SCHEMA),
        ("INSERT INTO payments VALUES (NULL, NULL, 'EUR')", Kind.EVENT),
        ("insert or abort into payments(amount, memo) values (5, 'currency')", Kind.SCHEMA),
        ("INSERT INTO payments (AMOUNT, currency) SELECT NULL, 'EUR'", Kind.EVENT),
        ("INSERT INTO payments DEFAULT VALUES", Kind.SCHEMA),
        ("UPDATE payments SET amount = amount + NULL", Kind.EVENT),
    ],
)
def test_a_null_is_the_events_fault_only_if_the_statement_sets_the_column(statement, kind):
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(f"{PAYMENTS}; INSERT INTO payments VALUES (1, NULL, 'EUR')")
        with pytest.raises(sqlite3.Error) as raised:
            connection.execute(statement)
    assert kind_of(raised.value) is Kind.SCHEMA, "without its statement"
    keep_statement(raised.value, statement)
    assert kind_of(raised.value) is kind


@pytest.mark.parametrize(("code", "kind"), [(1364, Kind.SCHEMA), (1136, Kind.SCHEMA), (1048, Kind.EVENT)])
def test_mysql_has_other_codes_for_an_omitted_column(code, kind):
    assert kind_of(type("Error", (Exception,), {"__module__": "pymysql.err"})(code, "")) is kind


# --- timeouts ---------------------------------------------------------------------------------------------------------

SLOW_COMMIT = """
CREATE FUNCTION limit_size() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    IF (SELECT count(*) FROM effects WHERE xmin = pg_current_xact_id()::xid) > 8 THEN
        RAISE USING ERRCODE = '{code}';
    END IF;
    RETURN NEW;
END $$;
CREATE TRIGGER limit_size BEFORE UPDATE ON totalorder_positions FOR EACH ROW EXECUTE FUNCTION limit_size();
"""


@pytest.mark.slow
@pytest.mark.parametrize("code", ["57014", "25P03"], ids=["statement_timeout", "idle_in_transaction_session_timeout"])
def test_a_batch_that_times_out_shrinks(monkeypatch, server, admin, code):
    monkeypatch.setattr(attempts, "MAX_S", 1e6)
    service = Service(monkeypatch, "sequential")
    service.start(100, to.SqlAlchemyPositions(engine_of(server.folder)))
    query(admin, SLOW_COMMIT.format(code=code))

    service.apply(batch_size=50)
    assert query(admin, "SELECT number FROM effects") == list(range(100))
    assert service.calls.total() < 300

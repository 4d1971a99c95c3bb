"""The failure policy on real PostgreSQL, directly and through PgBouncer."""

import asyncio
import gc
import itertools
import logging
import multiprocessing
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest
import sqlalchemy
from harness.database_runs import LOSE_RESPONSE, UNPREPARED, Service, engine_of, execute, losing_responses
from harness.logs import by_us
from harness.postgres import BOUNCER_PORT, pgbouncer, postgres_server
from harness.thread_sequencer import ThreadSequencer
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from waiting import BOUND_S, async_wait_until, wait_until

import totalorder as to
from totalorder.kafka.kafka_python import clients
from totalorder.subscriber.positions.marks import Marks
from totalorder.subscriber.positions.store import Holder

pytestmark = pytest.mark.slow
SCHEMA = """
DROP SCHEMA public CASCADE;
CREATE SCHEMA public;
CREATE TABLE effects (number INTEGER PRIMARY KEY);
CREATE TABLE children (parent INTEGER REFERENCES effects DEFERRABLE INITIALLY DEFERRED);
CREATE FUNCTION fail(code TEXT) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE USING ERRCODE = code; END $$;
CREATE TABLE at_commit (statement TEXT);
CREATE FUNCTION run() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN EXECUTE NEW.statement; RETURN NEW; END $$;
CREATE CONSTRAINT TRIGGER run AFTER INSERT ON at_commit INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION run();
"""
DISCONNECT = "SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(60)"


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        yield server


@pytest.fixture
def admin(server):
    engine = engine_of(server.folder, poolclass=sqlalchemy.NullPool)
    query(engine, SCHEMA)
    return engine


def query(engine, statement):
    with engine.begin() as connection:
        result = connection.exec_driver_sql(statement)
        return sorted(result.scalars()) if result.returns_rows else None


def effects(engine):
    return query(engine, "SELECT number FROM effects")


@pytest.fixture
def start(monkeypatch, server, admin):
    """Returns a function that creates a Service with pending events. Other arguments are those of `engine_of`."""

    def start(mode, count, folder=server.folder, **settings):
        service = Service(monkeypatch, mode)
        service.engine = engine_of(folder, is_async=service.is_async, **settings)
        return service.start(count, to.SqlAlchemyPositions(service.engine))

    return start


def at_commit(statement):
    return f"INSERT INTO at_commit VALUES ($${statement}$$)"


# Each fault has the statements of an event's first attempts, the expected number of calls, and whether it is parked.
FAULTS = {
    "disconnect": ([DISCONNECT], 2, False),
    "read-only": (["SELECT fail('25006')"], 2, False),
    "conflicts": (["SELECT fail('40001')", "SELECT fail('40P01')", at_commit("SELECT fail('40001')")], 4, False),
    "disconnect before the commit": ([at_commit(DISCONNECT)], 2, False),
    "disconnect after the commit": ([LOSE_RESPONSE], 1, False),
    "bad value": (["SELECT 1 / 0"], 1, True),
    "deferred foreign key": (["INSERT INTO children VALUES (-1)"], 1, True),
    "deferred trigger": ([at_commit("SELECT fail('P0001')")], 1, True),
    "none": ([], 1, False),
}
APIS = [
    *itertools.product(("sequential", "threads"), ("psycopg", "psycopg2", "pg8000")),
    *itertools.product(("asyncio", "tasks"), ("psycopg", "asyncpg")),
]
LEVELS = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
SETUPS = list(itertools.product(LEVELS, ("direct", "pgbouncer")))
MATRIX = [
    pytest.param(*api, *setup, marks=[] if at % len(SETUPS) == other else [pytest.mark.long])
    for at, api in enumerate(APIS)
    for other, setup in enumerate(SETUPS)
]
"""CI runs each API with one setup, and each setup at least once."""


def check_faults(service, admin, faults):
    async def inject(at, connection):
        for statement in faults[at][0][service.calls[at] - 1 :][:1]:
            await execute(connection, statement)

    service.apply(inject)
    applied = [at for at, (_, _, is_parked) in enumerate(faults) if not is_parked]
    assert (effects(admin), service.parked) == (applied, len(faults) - len(applied))
    assert [service.calls[at] for at in range(len(faults))] == [calls for _, calls, _ in faults]
    assert service.rest() == []


@pytest.mark.parametrize(("mode", "driver", "level", "route"), MATRIX)
def test_each_kind_of_failure_gets_its_rule_without_retry(start, server, admin, mode, driver, level, route):
    with ExitStack() as stack:
        port, arguments = 5432, {}
        if route == "pgbouncer":
            stack.enter_context(pgbouncer(server.folder, 4))
            port, arguments = BOUNCER_PORT, UNPREPARED.get(driver, {})
        folder = stack.enter_context(losing_responses(server.folder, port))
        service = start(mode, len(FAULTS), folder, driver=driver, isolation_level=level, connect_args=arguments)
        check_faults(service, admin, list(FAULTS.values()))


@pytest.mark.parametrize("fault", ["disconnect after the commit", "deferred foreign key"])
def test_a_fault_at_the_last_commit(start, server, admin, fault):
    with losing_responses(server.folder, 5432) as folder:
        check_faults(start("threads", 1, folder), admin, [FAULTS[fault]])


def apis(*in_ci):
    cases = [pytest.param(*api, marks=[] if api in in_ci else [pytest.mark.long]) for api in APIS]
    return pytest.mark.parametrize(("mode", "driver"), cases)


@apis(("threads", "psycopg"), ("tasks", "asyncpg"))
def test_a_restart_parks_nothing(start, server, admin, mode, driver):
    service, inside, restarted = start(mode, 24, driver=driver), set(), []

    async def restart(at, connection):
        inside.add(at)
        if at == 0 and not restarted:
            await service.until(lambda: len(inside) == (8 if mode in ("threads", "tasks") else 1))
            server.stop()
            server.start()
            restarted.append(True)
        await service.until(lambda: restarted)
        await execute(connection, "SELECT 1")

    service.apply(restart)
    assert (effects(admin), service.parked) == (list(range(24)), 0)


@apis(("sequential", "pg8000"), ("tasks", "asyncpg"))
def test_an_outage_that_outlasts_the_retries_ends_run(start, server, admin, caplog, mode, driver):
    service = start(mode, 3, driver=driver)

    async def stop(at, connection):
        if at == 1:
            server.stop()
            await execute(connection, "SELECT 1")

    try:
        with pytest.raises(to.StoreUnavailable):
            service.apply(stop, retry=to.Retry(times=2))
    finally:
        server.stop()
        server.start()
    errors = [each for each in caplog.records if each.name.startswith("totalorder") and each.levelname == "ERROR"]
    assert (len(errors), service.parked) == (1, 0)
    service.apply()
    assert effects(admin) == [0, 1, 2]


@pytest.mark.parametrize("raises", [False, True])
def test_a_disconnect_that_the_handler_hides_is_still_an_outage(start, admin, raises):
    service = start("sequential", 1)

    async def hide(at, connection):
        if service.calls[at] == 1:
            with suppress(sqlalchemy.exc.DBAPIError):
                await execute(connection, DISCONNECT)
            if raises:
                raise ValueError("no such customer")

    service.apply(hide)
    assert (effects(admin), service.parked) == ([0], 0)


def test_a_handler_that_continues_in_an_aborted_transaction_gets_the_remedy(start):
    async def ignore(at, connection):
        with suppress(sqlalchemy.exc.DBAPIError):
            await execute(connection, "SELECT 1 / 0")

    with pytest.raises(to.StoreUnavailable, match="run that statement in a savepoint"):
        start("sequential", 1).apply(ignore)


@pytest.mark.parametrize("statement", [DISCONNECT, "INSERT INTO children VALUES (-1)"], ids=["outage", "deferred"])
def test_an_error_of_both_the_handler_and_the_store_can_be_caught_as_either(start, statement):
    with pytest.raises(to.HandlerFailed) as raised:
        start("sequential", 1).apply(lambda _, connection: execute(connection, statement), park=None)
    assert isinstance(raised.value, to.StoreUnavailable)


def test_the_retry_after_an_outage_has_a_new_connection(start, admin):
    """After a failover, the pool's connections still work, but lead to a read-only server."""
    service = start("sequential", 2)

    async def demote(at, connection):
        if at == 0:
            await execute(connection, "SET default_transaction_read_only = on")

    service.apply(demote)
    assert (effects(admin), service.parked) == ([0, 1], 0)


@pytest.mark.parametrize("mode", ["threads", "tasks"])
def test_parking_needs_no_spare_connection_of_pgbouncer(start, server, mode):
    async def malformed(at, connection):
        await service.until(lambda: len(service.calls) >= 32)
        raise ValueError("malformed")

    with pgbouncer(server.folder, 20):
        service = start(mode, 40, port=BOUNCER_PORT, pool_size=33, connect_args=UNPREPARED["psycopg"])
        service.apply(malformed, concurrency=32)
        assert (service.parked, service.rest()) == (40, [])


@pytest.mark.parametrize("mode", ["sequential", "threads"])
def test_handlers_run_while_requests_hold_the_whole_pool(start, admin, mode):
    service = start(mode, 6, pool_size=3, max_overflow=0, pool_timeout=10)

    def exhaust(_):
        for _ in range(3):
            requests.enter_context(service.engine.connect())

    with ExitStack() as requests:
        service.apply(settings={"on_granted": exhaust})
    service.engine.dispose()
    assert effects(admin) == list(range(6))
    sessions = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend'"
    wait_until(lambda: len(query(admin, sessions)) == 1, "the store has closed its connections")


@pytest.fixture
def pending(server, admin, broker, new_topic, unique_name):
    """An id with six pending events on a real broker. Yields its settings, and the AsyncEngine of its store."""
    topic, engine = new_topic("orders", partitions=1), engine_of(server.folder, "asyncpg", is_async=True)
    with ThreadSequencer(broker.bootstrap_servers, unique_name("shop"), [topic]) as job:
        settings = {"topics": [topic], "id": "s", "domain": job.domain, "bootstrap_servers": job.servers}
        settings["positions"] = to.SqlAlchemyPositions(engine)
        to.Subscriber(**settings).close()
        with clients.producer(job.servers) as producer:
            for at in range(6):
                producer.send(topic, value=b"", key=b"%d" % at).get(BOUND_S)
        yield settings, engine


async def insert_offset(event, connection):
    await execute(connection, f"INSERT INTO effects VALUES ({event.offset})")


@pytest.mark.broker
def test_forty_requests_can_each_take_a_connection_and_call_sync(pending):
    settings, engine = pending

    async def request(subscriber):
        async with engine.connect() as connection:
            await subscriber.sync(BOUND_S)
            return (await execute(connection, "SELECT count(*) FROM effects")).scalar()

    async def main():
        async with to.AsyncSubscriber(**settings) as subscriber:
            requests = asyncio.gather(*(request(subscriber) for _ in range(40)))
            requests.add_done_callback(lambda _: subscriber.stop())
            await async_wait_until(lambda: engine.pool.checkedout() == 15, "the requests hold the pool")
            await subscriber.run(insert_offset, concurrency=8, keys=lambda event: [event.key])
        await engine.dispose()
        return await requests

    assert asyncio.run(main()) == [6] * 40


def test_marks_do_not_conflict_under_serializable(start, admin, caplog):
    caplog.set_level(logging.INFO, "totalorder.subscriber")
    service = start("threads", 200, isolation_level="SERIALIZABLE", pool_size=9)
    service.apply()
    assert (effects(admin), service.calls.total()) == (list(range(200)), 200)
    assert not [line for line in by_us(caplog) if "retrying" in line]


@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
def test_handlers_that_really_conflict_are_retried(start, admin, level):
    query(admin, "CREATE TABLE accounts AS SELECT generate_series(0, 1) AS id, 0 AS balance")
    service, locked = start("threads", 2, isolation_level=level), set()

    async def cross(at, connection):
        await execute(connection, "SET LOCAL deadlock_timeout = 20")
        for account in (at, 1 - at):
            await execute(connection, f"UPDATE accounts SET balance = balance + 1 WHERE id = {account}")
            locked.add(at)
            await service.until(lambda: len(locked) == 2)

    service.apply(cross)
    assert (query(admin, "SELECT balance FROM accounts"), service.parked) == ([2, 2], 0)


# --- engines and what handlers do with them ---------------------------------------------------------------------------


@pytest.mark.parametrize(("mode", "driver"), [("sequential", "psycopg"), ("tasks", "psycopg"), ("asyncio", "asyncpg")])
def test_a_first_statement_through_the_driver_is_in_the_transaction(start, admin, mode, driver):
    service = start(mode, 1, driver=driver)

    async def handle(event, connection):
        assert connection.info is not None  # it reads the driver's connection outside SQLAlchemy's greenlet
        raw = (await connection.get_raw_connection() if service.is_async else connection.connection).driver_connection
        if driver == "asyncpg":
            await raw.copy_records_to_table("effects", records=[(0,)])
        elif service.is_async:
            async with raw.transaction():
                await raw.execute("INSERT INTO effects VALUES (0)")
        else:
            with raw.transaction():
                raw.execute("INSERT INTO effects VALUES (0)")
        raise ValueError("after the write")

    with pytest.raises(to.HandlerFailed, match="after the write"):
        service.run(handle, concurrency=8 if mode == "tasks" else None, keys=None)
    assert effects(admin) == []


@pytest.mark.parametrize(("mode", "driver"), [("sequential", "psycopg2"), ("asyncio", "asyncpg")])
def test_a_handler_holds_no_idle_transaction_before_its_first_statement(start, admin, mode, driver):
    service, idle = start(mode, 1, driver=driver), []

    async def handle(event, connection):
        idle.extend(query(admin, "SELECT pid FROM pg_stat_activity WHERE state = 'idle in transaction'"))
        await execute(connection, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")

    service.run(handle, concurrency=None, keys=None)
    assert (idle, service.rest()) == ([], [])


@apis(("threads", "psycopg"), ("sequential", "pg8000"), ("tasks", "asyncpg"))
@pytest.mark.parametrize("event", ["connect", "checkout", "engine_connect"])
def test_a_listener_may_run_a_query_at_repeatable_read(monkeypatch, server, admin, mode, driver, event):
    query(admin, "DROP SCHEMA IF EXISTS shop CASCADE")
    query(admin, "CREATE SCHEMA shop")
    service, levels = Service(monkeypatch, mode), []
    engine = engine_of(server.folder, driver, is_async=service.is_async, isolation_level="REPEATABLE READ")

    @sqlalchemy.event.listens_for(getattr(engine, "sync_engine", engine), event)
    def choose_schema(connection, *_):
        statement = "SELECT set_config('search_path', 'shop, public', false)"
        if event == "engine_connect":
            connection.exec_driver_sql(statement)
        else:
            connection.cursor().execute(statement)

    async def note_level(at, connection):
        levels.append((await execute(connection, "SHOW transaction_isolation")).scalar())

    store = to.SqlAlchemyPositions(engine)
    service.start(2, store).apply(note_level)
    assert (effects(admin), set(levels), service.rest()) == ([0, 1], {"repeatable read"}, [])
    assert query(admin, "SELECT schemaname FROM pg_tables WHERE tablename = 'totalorder_positions'") == ["shop"]
    with store._own(waits=True) as own:
        assert own("SHOW transaction_isolation", {})[1] == [("read committed",)]


@pytest.mark.parametrize(("mode", "driver"), [("threads", "psycopg"), ("asyncio", "asyncpg")])
def test_a_schema_translate_map_applies_only_to_the_handlers(start, admin, mode, driver):
    query(admin, "DROP SCHEMA IF EXISTS shop CASCADE; CREATE SCHEMA shop; CREATE TABLE shop.effects (number INTEGER)")
    service = start(mode, 2, driver=driver, execution_options={"schema_translate_map": {None: "shop"}})

    async def insert(at, connection):
        done = connection.execute(sqlalchemy.insert(Effect).values(number=at + 10))
        if service.is_async:
            await done

    service.apply(insert)
    assert (query(admin, "SELECT number FROM shop.effects"), service.rest()) == ([10, 11], [])
    assert set(query(admin, "SELECT schemaname FROM pg_tables WHERE tablename ~ '^totalorder'")) == {"public"}


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")
def test_a_forked_child_leaves_the_connections_alone(start, admin, driver):
    """Over TCP, the parent would wait for ever on a connection that the child has closed. Here it would reconnect."""
    service, sessions = start("asyncio", 2, driver=driver), []

    async def fork(at, connection):
        with service.store._own(waits=True) as own:
            sessions.append(own("SELECT pg_backend_pid()", {})[1])
        if at == 0:
            with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as children:
                children.submit(gc.collect).result(BOUND_S)

    gc.collect()  # the child would also finalize what other tests have left
    service.apply(fork)
    assert (effects(admin), sessions) == ([0, 1], [sessions[0]] * 2)


@apis(("sequential", "psycopg"), ("asyncio", "asyncpg"), ("sequential", "pg8000"))
def test_an_event_with_too_many_parameters_is_parked(start, admin, mode, driver):
    service = start(mode, 3, driver=driver)

    async def insert_many(at, connection):
        if at == 1:  # psycopg2 has no such limit, and fails on the duplicates
            marks = (f"(${n + 1})" if driver == "asyncpg" else "(%s)" for n in range(65_536))
            done = connection.exec_driver_sql(f"INSERT INTO effects VALUES {','.join(marks)}", (7,) * 65_536)
            if service.is_async:
                await done

    service.apply(insert_many)
    assert (effects(admin), service.parked, service.calls[1]) == ([0, 2], 1, 1)


# --- a suspended process ----------------------------------------------------------------------------------------------


def follow_the_remedy(work, admin, caplog, *statements):
    """Call `work` while a session is suspended after the statements. Runs the SQL that the log advises."""

    def advice():
        return [line for line in by_us(caplog) if f"sessions: {pid} (user test" in line]

    with ThreadPoolExecutor(1) as thread, admin.connect() as suspended:
        pid = suspended.exec_driver_sql("SELECT pg_backend_pid()").scalar()
        for statement in statements:
            suspended.exec_driver_sql(statement)
        working = thread.submit(work)
        wait_until(lambda: working.done() or advice(), "the blocking session is named")
        assert not working.done(), working.exception()
        query(admin, advice()[0].split("run: ")[1].split(".")[0])
        suspended.invalidate()
        working.result(BOUND_S)


@pytest.mark.broker
@pytest.mark.parametrize("table", [pytest.param("totalorder_positions", marks=pytest.mark.long), "totalorder_marks"])
def test_a_standby_names_the_session_that_blocks_it_and_keeps_trying(pending, admin, caplog, monkeypatch, table):
    settings, _ = pending
    monkeypatch.setattr("totalorder.subscriber.positions.sqlalchemy._WAIT_S", 0.5)
    store, suspended = settings["positions"], Holder(id="s", domain=settings["domain"], generation=0, nonce="")
    Marks(store, replace(suspended, nonce=store.read(suspended).nonce)).set_workers(2)

    async def take_over():
        async with to.AsyncSubscriber(**settings | {"topics": iter(settings["topics"])}, standby=True) as subscriber:
            running = asyncio.create_task(subscriber.run(insert_offset, concurrency=2, keys=lambda event: [event.key]))
            await subscriber.sync(BOUND_S)
            subscriber.stop()
            await running

    follow_the_remedy(lambda: asyncio.run(take_over()), admin, caplog, f"UPDATE {table} SET nonce = nonce")
    assert effects(admin) == list(range(6))


@pytest.mark.parametrize(("mode", "driver"), [("sequential", "psycopg"), ("tasks", "asyncpg")])
def test_a_handler_that_waits_for_a_suspended_session_is_reported(start, admin, caplog, monkeypatch, mode, driver):
    monkeypatch.setattr("totalorder.subscriber.handlers.watch._SAMPLE_S", 0.1)
    monkeypatch.setattr("totalorder.subscriber.handlers.watch._LOCKS_S", 0.1)
    follow_the_remedy(start(mode, 2, driver=driver).apply, admin, caplog, "INSERT INTO effects VALUES (0)")
    assert effects(admin) == [0, 1]


# --- the ORM ----------------------------------------------------------------------------------------------------------


class Base(DeclarativeBase):
    pass


class Effect(Base):
    __tablename__ = "effects"
    number: Mapped[int] = mapped_column(primary_key=True)


@pytest.mark.parametrize("mode", ["threads", "tasks"])
def test_an_orm_session_joins_the_transaction_of_its_event(start, admin, mode):
    service = start(mode, 3)

    async def add(at, connection):
        effect = Effect(number=at if at == 2 else at + 10)  # event 2 violates the key
        if service.is_async:
            async with AsyncSession(connection) as session, session.begin():
                session.add(effect)
        else:
            with Session(connection) as session, session.begin():
                session.add(effect)
        if at == 1:
            raise ValueError("after the session has committed")

    service.apply(add)
    assert (effects(admin), service.parked) == ([0, 10], 2)

"""Consecutive transactions of `run` share a connection to real PostgreSQL only where that cannot be noticed."""

import threading
from contextlib import suppress

import pytest
import sqlalchemy
from harness.database_runs import Service, engine_of
from harness.postgres import postgres_server
from waiting import BOUND_S

import totalorder as to
from totalorder.subscriber.positions import sqlalchemy_reuse
from totalorder.subscriber.positions.sqlalchemy_pools import Connections

pytestmark = pytest.mark.slow
EVENTS = 30
SCHEMA = "DROP SCHEMA public CASCADE; CREATE SCHEMA public; CREATE TABLE effects (number INTEGER PRIMARY KEY)"


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        yield server


class Shop(Service):
    def __init__(self, monkeypatch, server, driver="psycopg", mode="sequential", **settings):
        super().__init__(monkeypatch, mode)
        monkeypatch.setattr(sqlalchemy_reuse, "REUSE_S", 1e6)
        self.admin = engine_of(server.folder, poolclass=sqlalchemy.NullPool)
        self.query(SCHEMA)
        self.engine, self.connections = engine_of(server.folder, driver, **settings), []
        self.start(EVENTS, to.SqlAlchemyPositions(self.engine))

    def query(self, statement):
        with self.admin.begin() as connection:
            result = connection.exec_driver_sql(statement)
            return list(result.scalars()) if result.returns_rows else None

    def handle(self, then=lambda at, connection: None, **options):
        """Run a process, and return the numbers of the events that have taken effect."""

        async def note(at, connection):
            self.connections.append(connection)
            then(at, connection)

        self.apply(note, **options)
        return self.query("SELECT number FROM effects ORDER BY number")


@pytest.fixture
def shop(monkeypatch, server):
    return lambda *arguments, **settings: Shop(monkeypatch, server, *arguments, **settings)


@pytest.mark.parametrize(("driver", "mode"), [("psycopg", "sequential"), ("psycopg2", "threads")])
def test_events_share_a_connection_but_not_a_transaction(shop, driver, mode):
    service, transactions = shop(driver, mode), set()
    connected = threading.Barrier(8 if mode == "threads" else 1, timeout=BOUND_S)

    def then(at, connection):
        if at < connected.parties:  # no connection is kept while another thread is connecting
            connected.wait()
        transactions.add(connection.exec_driver_sql("SELECT txid_current()").scalar())
        if at == 20:
            connection.exec_driver_sql("SELECT 1 / 0")

    assert service.handle(then) == [at for at in range(EVENTS) if at != 20]
    assert len(set(service.connections)) < len(transactions) == EVENTS
    assert all(connection.closed for connection in service.connections)
    assert (service.parked, service.rest()) == (1, [])


@pytest.mark.parametrize("name", ["checkout", "checkin", "reset", "before_cursor_execute", "do_execute", "commit"])
def test_a_listener_sees_each_transaction(shop, name):
    service, calls = shop(), []
    sqlalchemy.event.listen(service.engine, name, lambda *arguments: calls.append(arguments))
    assert service.handle() == list(range(EVENTS))
    assert len(set(service.connections)) == EVENTS
    assert len(calls) >= EVENTS * (2 if "execute" in name else 1)


@pytest.mark.parametrize("settings", [{"pool_pre_ping": True}, {"poolclass": sqlalchemy.NullPool}, {"echo": True}])
def test_a_setting_applies_to_each_transaction(shop, settings):
    service = shop(**settings)
    assert service.handle() == list(range(EVENTS))
    assert len(set(service.connections)) == EVENTS


def test_a_connection_returns_to_the_pool_after_a_while(shop, monkeypatch):
    service = shop()
    monkeypatch.setattr(sqlalchemy_reuse, "REUSE_S", 0)
    assert service.handle() == list(range(EVENTS))
    assert len(set(service.connections)) == EVENTS


def test_the_options_and_listeners_of_a_handler_end_with_its_event(shop):
    service, with_option, statements = shop(), [], []

    def then(at, connection):
        if at == 5:
            connection.execution_options(tenant="ann")
        if at == 15:
            sqlalchemy.event.listen(connection, "before_cursor_execute", lambda *given: statements.append(given[2]))
        if "tenant" in connection.get_execution_options():
            with_option.append(at)

    assert service.handle(then) == list(range(EVENTS))
    assert with_option == [5]
    assert [statement.split()[:2] for statement in statements] == [["UPDATE", "totalorder_positions"]]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_a_connection_that_is_lost_before_the_position_is_written_is_replaced(shop, driver):
    service = shop(driver)

    def then(at, connection):
        if at == 10 and service.calls[at] == 1:
            pid = connection.exec_driver_sql("SELECT pg_backend_pid()").scalar()
            service.query(f"SELECT pg_terminate_backend({pid}, {BOUND_S * 1000:.0f})")

    assert service.handle(then, retry=to.Retry(times=3)) == list(range(EVENTS))
    assert (service.calls[10], service.parked) == (2, 0)


def test_a_handler_that_hides_an_error_commits_no_position(shop):
    service = shop()

    def then(at, connection):
        if at == 10:
            with suppress(sqlalchemy.exc.DBAPIError):
                connection.exec_driver_sql("SELECT 1 / 0")

    with pytest.raises(to.StoreUnavailable, match="run that statement in a savepoint"):
        service.handle(then)
    assert service.handle() == list(range(EVENTS))


def test_a_kept_connection_goes_to_a_thread_that_waits_for_the_pool(server):
    engine = engine_of(server.folder, pool_size=1, max_overflow=0, pool_timeout=BOUND_S)
    connections, is_waiting, taken = Connections(engine), threading.Event(), []
    connections.reserve()
    connection, _ = sqlalchemy_reuse.begin(connections)
    connection.commit()

    connect = connections._pool.connect
    connections._pool.connect = lambda: (is_waiting.set(), connect())[1]
    thread = threading.Thread(target=lambda: taken.append(connections.check_out()))
    thread.start()
    assert is_waiting.wait(BOUND_S)
    connection.keep()
    thread.join()

    assert (len(taken), connection.closed) == (1, True)
    taken[0].close()
    connections.release()

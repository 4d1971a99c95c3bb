"""A crash in a MemoryDomain leaves as little behind as `kill -9` does."""

import threading

import pytest
from django import db
from harness.django_databases import use_database
from harness.postgres import NotFound, postgres
from waiting import BOUND_S, wait_until

import totalorder as to
from totalorder.testing import MemoryDomain

pytestmark = [pytest.mark.slow, pytest.mark.may_skip("PostgreSQL is not installed")]


@pytest.fixture
def pool():
    try:
        with postgres() as folder:
            connection = use_database("default", f"postgresql://test@/postgres?host={folder}", pool={"max_size": 6})
            try:
                yield connection.pool
            finally:
                connection.close()
                connection.close_pool()
    except NotFound as missing:
        pytest.skip(str(missing))


def is_full(pool):
    stats = pool.get_stats()
    return stats["pool_available"] == stats["pool_size"]


def test_a_crash_returns_the_connections_of_running_handlers(pool):
    meeting = threading.Barrier(3)
    crashed = threading.Event()
    handlers = []

    def handle(event, connection):
        handlers.append(threading.current_thread())
        if meeting.wait(BOUND_S) == 0:
            try:
                domain.crash()
            finally:
                crashed.set()
        crashed.wait(BOUND_S)
        connection.cursor().execute("SELECT count(*) FROM generate_series(1, 500000)")

    def serve():
        where = {"domain": domain.domain, "bootstrap_servers": domain.bootstrap_servers}
        options = {"id": "shop", "live": True, "initial": "earliest", "positions": to.DjangoPositions()}
        with to.Subscriber(["orders"], **where, **options) as subscriber:
            subscriber.run(handle, concurrency=3, keys=lambda event: [event.key])

    with MemoryDomain() as domain:
        for key in "abc":
            domain.publish("orders", key=key)
        domain.run_until_idle(serve)

    db.connection.close()
    assert [thread.is_alive() for thread in handlers] == [False] * 3
    wait_until(lambda: is_full(pool), "all connections are back")


@pytest.mark.parametrize("options", [{}, {"concurrency": 2}])
def test_a_handler_that_outlasts_the_crash_returns_its_connection(pool, monkeypatch, options):
    monkeypatch.setattr("totalorder.testing.cluster._JOIN_S", 0.01)
    started = threading.Event()
    released = threading.Event()
    handlers = []

    def handle(event, connection):
        handlers.append(threading.current_thread())
        started.set()
        released.wait(BOUND_S)

    def serve():
        where = {"domain": domain.domain, "bootstrap_servers": domain.bootstrap_servers}
        settings = {"id": "shop", "live": True, "initial": "earliest", "positions": to.DjangoPositions()}
        with to.Subscriber(["orders"], **where, **settings) as subscriber:
            subscriber.run(handle, **options)

    with MemoryDomain() as domain:
        domain.publish("orders")
        service = threading.Thread(target=domain.run_until_idle, args=(serve,))
        service.start()
        assert started.wait(BOUND_S)
        domain.crash()
        if options:
            service.join(BOUND_S)
        released.set()
        for thread in (service, *handlers):
            thread.join(BOUND_S)

    wait_until(lambda: is_full(pool), "all connections are back")

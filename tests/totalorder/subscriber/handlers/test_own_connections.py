"""Errors of the connections and pools that a handler keeps itself, as real drivers raise them for a real PostgreSQL."""

import asyncio
from contextlib import closing

import asyncpg
import pg8000.native
import psycopg
import psycopg2.pool
import psycopg_pool
import pytest
from harness.concurrent_runs import System
from harness.postgres import postgres_server

import totalorder as to
from totalorder.subscriber.handlers.policy import Kind, kind_of

pytestmark = pytest.mark.slow
ASYNCPG_ERRORS = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        yield server


@pytest.fixture
def url(server):
    return f"postgresql://test@/postgres?host={server.folder}"


@pytest.mark.parametrize("is_async", [False, True])
def test_an_outage_parks_nothing_with_psycopg_pool(monkeypatch, server, url, is_async):
    system, handled = System(monkeypatch, "live", is_async=is_async).start(5), []

    async def handle(event):
        if is_async:
            async with psycopg_pool.AsyncConnectionPool(url, min_size=1, open=False) as pool:
                await pool.putconn(await pool.getconn(timeout_s))
        else:
            with psycopg_pool.ConnectionPool(url, min_size=1, open=False) as pool:
                pool.putconn(pool.getconn(timeout_s))
        handled.append(event)

    server.stop()
    try:
        timeout_s = 0.05
        with pytest.raises(to.HandlerFailed, match="the database was unavailable"):
            system.run(handle, park="parked")
    finally:
        server.start()
    timeout_s = 60
    system.run(handle, park="parked")
    assert (len(handled), system.parked) == (5, 0)


async def full_queue_of_psycopg_pool(url):
    async with psycopg_pool.AsyncConnectionPool(url, min_size=1, max_waiting=1, open=False) as pool, pool.connection():
        await asyncio.gather(pool.getconn(), pool.getconn())


async def closed_psycopg_pool(url):
    psycopg_pool.ConnectionPool(url, open=False).getconn()


async def own_timeout_for_psycopg_pool(url):
    async with psycopg_pool.AsyncConnectionPool(url, min_size=1, open=False) as pool, pool.connection():
        await asyncio.wait_for(pool.getconn(), 0.01)


async def exhausted_psycopg2_pool(url):
    pool = psycopg2.pool.ThreadedConnectionPool(1, 1, url)
    with closing(pool.getconn()):
        pool.getconn()


async def exhausted_asyncpg_pool(url):
    async with asyncpg.create_pool(url, min_size=1, max_size=1) as pool, pool.acquire():
        await pool.acquire(timeout=0.01)


async def own_timeout_for_asyncpg_pool(url):
    async with asyncpg.create_pool(url, min_size=1, max_size=1) as pool, pool.acquire(), asyncio.timeout(0.01):
        await pool.acquire()


async def lost_connection_of_asyncpg_pool(url):
    async with asyncpg.create_pool(url, min_size=1, max_size=1) as pool, pool.acquire() as connection:
        lost = asyncio.Event()
        connection.add_termination_listener(lambda _: lost.set())
        with psycopg.connect(url) as other:
            other.execute("SELECT pg_terminate_backend(%s)", [connection.get_server_pid()])
        await asyncio.wait_for(lost.wait(), 60)
        await connection.execute("SELECT 1")


async def asyncpg_without_the_wanted_host(url):
    await asyncpg.connect(url, target_session_attrs="standby")


async def psycopg_without_the_wanted_host(url):
    await psycopg.AsyncConnection.connect(url, target_session_attrs="standby")


async def psycopg2_without_the_wanted_host(url):
    psycopg2.connect(url, target_session_attrs="standby")


async def pg8000_without_a_server(url):
    pg8000.native.Connection("test", unix_sock=url.partition("host=")[2] + "/absent")


async def own_timeout_for_other_work(url):
    await asyncio.wait_for(asyncio.Event().wait(), 0.01)


async def value_that_reads_like_an_outage(url):
    async with asyncpg.create_pool(url, min_size=1, max_size=1) as pool:
        await pool.execute("SELECT $1::integer", "closed")


async def too_many_parameters_for_psycopg(url):
    async with await psycopg.AsyncConnection.connect(url) as connection:
        await connection.execute("VALUES " + ",".join(["(%s)"] * 65_536), [1] * 65_536)


OUTAGES = [
    *(full_queue_of_psycopg_pool, closed_psycopg_pool, own_timeout_for_psycopg_pool, exhausted_psycopg2_pool),
    *(exhausted_asyncpg_pool, own_timeout_for_asyncpg_pool, lost_connection_of_asyncpg_pool),
    *(asyncpg_without_the_wanted_host, psycopg_without_the_wanted_host, psycopg2_without_the_wanted_host),
    pg8000_without_a_server,
]
BAD_EVENTS = [own_timeout_for_other_work, value_that_reads_like_an_outage, too_many_parameters_for_psycopg]


@pytest.mark.parametrize("fail", [*OUTAGES, *BAD_EVENTS])
def test_an_outage_is_distinguished_from_a_bad_event(url, fail):
    with pytest.raises((psycopg.Error, psycopg2.Error, pg8000.Error, TimeoutError, *ASYNCPG_ERRORS)) as raised:
        asyncio.run(fail(url))
    assert kind_of(raised.value) is (Kind.UNAVAILABLE if fail in OUTAGES else Kind.EVENT), repr(raised.value)

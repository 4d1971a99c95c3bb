"""`run` as one task of a server: signals, cancellations, and errors that nobody reads."""

import asyncio
import signal
import sqlite3
import sys
import threading
from contextlib import asynccontextmanager, closing

import pytest
from harness.concurrent_runs import System, number
from harness.database_runs import Service
from harness.logs import by_us
from sqlalchemy.ext.asyncio import create_async_engine
from waiting import BOUND_S, wait_until

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.subscriber.handlers.signals import ended_by_signals

loops = pytest.mark.parametrize("options", [{"concurrency": None, "keys": None}, {}], ids=["sequential", "concurrent"])


@pytest.fixture
def system(monkeypatch):
    return System(monkeypatch, is_async=True).start(2)


@pytest.fixture
def received():
    """The calls of the application's own handler for SIGTERM."""
    calls = []
    before = signal.signal(signal.SIGTERM, lambda *_: calls.append("application"))
    yield calls
    signal.signal(signal.SIGTERM, before)


def test_sigterm_stops_both_uvicorn_and_run(system, received):
    import fastapi
    import uvicorn

    async def handle(event):
        await system.until(lambda: server.started)
        signal.raise_signal(signal.SIGTERM)

    @asynccontextmanager
    async def lifespan(_):
        async with system.open(to.AsyncSubscriber) as subscriber:
            running = asyncio.create_task(subscriber.run(handle))
            yield
            await running

    server = uvicorn.Server(uvicorn.Config(fastapi.FastAPI(lifespan=lifespan), port=0, log_config=None))
    asyncio.run(asyncio.wait_for(server.serve(), BOUND_S))
    assert list(map(number, system.rest())) == [1]
    assert received == ["application"], "uvicorn raises the signal again when it has stopped"


def test_an_exit_in_the_applications_signal_handler_waits_for_the_event(received):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))

    async def main():
        with ended_by_signals(lambda: received.append("stop"), str, is_async=True):
            signal.raise_signal(signal.SIGTERM)
            received.append("handled")

    with pytest.raises(SystemExit, match="3"):
        asyncio.run(main())
    assert received == ["stop", "handled"]


def test_several_runs_may_end_in_any_order(received):
    def run(name):
        return ended_by_signals(lambda: received.append(name), str, is_async=True)

    async def main():
        (first := run("first")).__enter__()
        with run("second"), run("third"):
            first.__exit__(None, None, None)
            signal.raise_signal(signal.SIGTERM)

    before = signal.getsignal(signal.SIGTERM)
    asyncio.run(main())
    assert (received, signal.getsignal(signal.SIGTERM)) == (["third", "second", "application"], before)


@loops
def test_awaiting_a_cancelled_task_is_a_failed_attempt(system, caplog, options):
    async def handle(event):
        if number(event) == 0:
            task = asyncio.create_task(asyncio.Event().wait())
            task.cancel()
            await task

    system.run(handle, retry=to.Retry(times=1), park="parked", **options)
    assert (system.parked, system.rest()) == (1, [])
    assert "after attempt 2: RuntimeError: the handler awaited a task or future that was cancelled" in caplog.text


@loops
@pytest.mark.parametrize("ending", [to.HandlerFailed, to.EventsLost, asyncio.CancelledError])
def test_whatever_ends_run_is_logged_once(system, caplog, options, ending):
    async def handle(event):
        if ending is asyncio.CancelledError:
            asyncio.current_task().cancel()
            await asyncio.sleep(0)
        raise ValueError("no such customer")

    if ending is to.EventsLost:
        system.sim.kafka.trim(Partition("a", 0), 1)
    with pytest.raises(ending):
        system.run(handle, **options)
    assert len([line for line in by_us(caplog) if "has ended" in line or "has stopped" in line]) == 1


@loops
def test_an_outage_parks_nothing_without_a_store_either(system, tmp_path, options):
    async def handle(event):
        sqlite3.connect(tmp_path)

    with pytest.raises(to.HandlerFailed, match=r"the database was unavailable on .* at attempt 2"):
        system.run(handle, park="parked", **options)
    assert (system.parked, len(system.rest())) == (0, 2)


@pytest.mark.parametrize("mode", ["asyncio", "tasks"])
def test_an_async_engine_alone_serves_the_store_and_leaves_no_thread(monkeypatch, tmp_path, mode):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        database.execute("CREATE TABLE effects (number INTEGER CHECK (number != 1))")
        store = to.SqlAlchemyPositions(create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db"))
        before = set(threading.enumerate())
        service = Service(monkeypatch, mode).start(3, store)
        service.apply()
        assert (database.execute("SELECT * FROM effects").fetchall(), service.parked) == ([(0,), (2,)], 1)
    wait_until(lambda: set(threading.enumerate()) <= before, "the threads of the store and its driver end")

    service.publish(1)
    with service.open() as subscriber, pytest.raises(to.SettingsError, match="Use AsyncSubscriber"):
        subscriber.run(lambda event, connection: None)

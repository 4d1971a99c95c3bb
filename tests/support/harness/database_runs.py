"""Runs handlers on in-memory Kafka and a real database, with any driver."""

import inspect
import selectors
import socket
import socketserver
import tempfile
import threading
from collections import Counter
from contextlib import contextmanager, suppress
from uuid import uuid4

import sqlalchemy
from harness.concurrent_runs import System, number
from sqlalchemy.ext.asyncio import create_async_engine

LOSE_RESPONSE = "SELECT 'lose the response'"
UNPREPARED = {
    "psycopg": {"prepare_threshold": None},
    "asyncpg": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: uuid4().hex,
    },
}
"""The `connect_args` for a PgBouncer that does not track prepared statements."""


def engine_of(folder, driver="psycopg", *, port=5432, is_async=False, **settings):
    where = f"unix_sock={folder}/.s.PGSQL.{port}" if driver == "pg8000" else f"host={folder}&port={port}"
    create = create_async_engine if is_async else sqlalchemy.create_engine
    return create(f"postgresql+{driver}://test@/postgres?{where}", **settings)


async def execute(connection, statement):
    result = connection.exec_driver_sql(statement)
    return await result if inspect.isawaitable(result) else result


class Service(System):
    """Inserts each event's number into the table `effects`. `mode` is sequential, threads, asyncio or tasks."""

    def __init__(self, monkeypatch, mode):
        super().__init__(monkeypatch, is_async=mode in ("asyncio", "tasks"))
        self.calls = Counter()
        self._options = {"concurrency": 8} if mode in ("threads", "tasks") else {"concurrency": None, "keys": None}

    def apply(self, then=None, **options):
        """Run one process with `park`. `then` is awaited after the insert, with the number and the connection."""

        async def handle(event, connection):
            self.calls[at := number(event)] += 1
            await execute(connection, f"INSERT INTO effects VALUES ({at})")
            if then is not None:
                await then(at, connection)

        self.run(handle, **self._options | {"park": "parked"} | options)


@contextmanager
def losing_responses(folder, port):
    """Relay PostgreSQL's protocol, and yield the relay's folder. After LOSE_RESPONSE, a commit drops the connection."""

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            is_armed = False
            with suppress(OSError), socket.socket(socket.AF_UNIX) as server, selectors.DefaultSelector() as ready:
                server.connect(f"{folder}/.s.PGSQL.{port}")
                for each in (self.request, server):
                    ready.register(each, selectors.EVENT_READ)
                while data := (sender := ready.select()[0][0].fileobj).recv(1 << 16):
                    is_armed |= LOSE_RESPONSE.encode() in data
                    if is_armed and sender is server and b"COMMIT\0" in data:
                        return
                    (self.request if sender is server else server).sendall(data)

    class Server(socketserver.ThreadingUnixStreamServer):
        daemon_threads, request_queue_size = True, 64

    with tempfile.TemporaryDirectory(prefix="pg") as own, Server(f"{own}/.s.PGSQL.5432", Relay) as relay:
        threading.Thread(target=relay.serve_forever, args=(0.02,)).start()
        try:
            yield own
        finally:
            relay.shutdown()

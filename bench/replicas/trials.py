"""Runs the contenders' trials, and compares what each leaves in its store with a replay."""

import inspect
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from http.client import HTTPConnection
from itertools import count
from typing import Any

import psycopg

import totalorder as to
from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.replicas import wrk
from totalorder.bench.replicas.backlogs import Tables
from totalorder.bench.replicas.databases import Databases
from totalorder.bench.replicas.market_backlog import MarketBacklog
from totalorder.bench.replicas.plan import Contender, Plan
from totalorder.bench.replicas.replays import tables_after, tables_with
from totalorder.bench.replicas.variants import Program
from totalorder.bench.services.plan import Figures
from totalorder.bench.services.stores import Stores, database_of
from totalorder.errors import Error
from totalorder.local.broker import HOST, free_port

_BATCH_SIZE = inspect.signature(to.Service).parameters["batch_size"].default
_COMMITS = """
SELECT time_s, sum(count(*)) OVER (ORDER BY time_s)::bigint
FROM (SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin))::float8 AS time_s FROM {}) AS times
GROUP BY time_s ORDER BY time_s
"""
_MIN_COMMITS = 4
_START_S, _BACKLOG_S, _EQUAL_S = 600.0, 7_200.0, 10.0
_SETTLE_S = 0.5
_numbers = count()


@dataclass(kw_only=True)
class _Running:
    """A contender's process. `responses` counts the HTTP requests that it has completed."""

    database: str
    port: int
    responses: int = 0


class Trials:
    """The contenders' backlogs must be published. Servers start with their first trial, and end with the stack."""

    def __init__(self, stack: ExitStack, stores: Stores, deployment: Deployment, plan: Plan) -> None:
        self._stack = stack
        self._stores = stores
        self._deployment = deployment
        self._processes = deployment.processes
        self._plan = plan
        self._databases = Databases(stores)
        self._servers: dict[Contender, _Running] = {}

    def run(self, contender: Contender) -> Figures:
        """Runs one trial. Raises Error if its result is wrong."""
        return self._serve(contender) if contender.clients else self._apply(contender)

    # --- backlogs -----------------------------------------------------------------------------------------------------

    def _apply(self, contender: Contender) -> Figures:
        expected = tables_after(contender)
        with self._started(contender, self._new_service(contender)) as running:
            self._wait_for_backlog(running.database, contender)
            with self._stores.postgres.connect(running.database) as connection:

                def is_equal() -> bool:
                    return _tables_in(connection, expected) == expected

                # The last events of the marketplace may add no entry.
                wait_until(is_equal, f"A store of {contender} that equals a replay", _EQUAL_S)

        postgres = self._stores.postgres
        commits = postgres.sql(running.database, _COMMITS.format(_counted_in(expected)))
        _, events = commits[-1]
        figures = rate_of(commits)
        postgres.sql("postgres", f"DROP DATABASE {running.database} WITH (FORCE)")  # No vacuum disturbs later trials.
        scale = contender.backlog.events / events if isinstance(contender.backlog, MarketBacklog) else 1
        rate = figures["events_per_s"] * scale
        return figures | {"events_per_s": rate, "event_us": 1e6 / rate}

    def _wait_for_backlog(self, database: str, contender: Contender) -> None:
        expected = tables_after(contender)
        rows, counted = next(iter(expected.values())), _counted_in(expected)
        last_id = max(row[0] for row in rows)
        has_last = f"SELECT 1 FROM {counted.split()[0]} WHERE id = %s"  # noqa: S608 - the names are our own
        with self._stores.postgres.connect(database) as connection:

            def is_applied() -> bool:
                with suppress(psycopg.errors.UndefinedTable):
                    # Counting is expensive, so it starts when the last row is there.
                    if connection.execute(has_last, [last_id], prepare=False).fetchone():
                        stored: int = connection.execute(f"SELECT count(*) FROM {counted}").fetchall()[0][0]  # noqa: S608
                        return stored >= len(rows)
                return False

            wait_until(is_applied, "Applying a backlog", _BACKLOG_S, check=self._processes.check)

    def _new_service(self, contender: Contender) -> str:
        """Returns a name whose history, progress and ticks no other trial has."""
        service = f"ledger{next(_numbers)}"
        if isinstance(contender.backlog, MarketBacklog):
            create_topics(self._deployment.servers, [f"{service}.paid"])
        return service

    # --- HTTP ---------------------------------------------------------------------------------------------------------

    def _serve(self, contender: Contender) -> Figures:
        if contender not in self._servers:
            service = self._new_service(contender)
            self._servers[contender] = server = self._stack.enter_context(self._started(contender, service))
            if contender.program is not Program.ORM:
                self._wait_for_backlog(server.database, contender)
            wait_until(lambda: _is_ready(server.port), f"Starting {contender}", _START_S, check=self._processes.check)
            if contender.peer:  # It starts last, so its release leads, and the server must wait for its results.
                peer = self._started(replace(contender, clients=0), service, contender.peer)
                self._wait_for_backlog(self._stack.enter_context(peer).database, contender)
            self._post(contender, self._plan.seconds)  # It warms up the server and the broker.

        figures = self._post(contender, self._plan.seconds)
        if not figures["responses"]:
            raise Error(f"{contender} completed no request", remedy="Try an idle machine")
        self._check_server(contender)
        return {"events_per_s": figures["responses"] / figures["seconds"], "p50_ms": figures["p50_ms"]}

    def _post(self, contender: Contender, seconds: int) -> Figures:
        server = self._servers[contender]
        figures = wrk.post_transfers(
            f"http://{HOST}:{server.port}",
            self._processes.folder,
            run=next(_numbers),
            clients=contender.clients,
            seconds=seconds,
            accounts=contender.bank.accounts,
        )
        server.responses += figures["responses"]
        time.sleep(_SETTLE_S)  # The requests that wrk has abandoned would slow the next trial.
        return figures

    def _check_server(self, contender: Contender) -> None:
        """Reads one snapshot, because the requests that wrk has abandoned may still be committing."""
        server = self._servers[contender]
        with self._stores.postgres.connect(server.database) as connection:
            connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            found = _tables_in(connection, tables_after(contender))
            ids = connection.execute("SELECT id FROM payments WHERE starts_with(id, %s)", [wrk.ID_START]).fetchall()

        posted = [wrk.payment_of(payment_id) for (payment_id,) in ids]
        _check(contender, len(posted) >= server.responses)
        _check(contender, found == tables_with(contender, posted))

    # --- processes ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _started(self, contender: Contender, service: str, release: str = "1") -> Iterator[_Running]:
        """Runs a contender on a new database, under a new replica name."""
        url = self._databases.create(contender)
        name = database_of(url)
        port = free_port()
        module = f"totalorder.bench.replicas.{_module_of(contender)}"
        server = ["uvicorn", f"{module}:app", "--host", HOST, "--port", str(port), "--no-access-log"]
        events = contender.backlog.events
        is_timed = not contender.clients and not contender.peer
        environment = {
            "KAFKA_SERVERS": self._deployment.servers,
            "DOMAIN": self._deployment.domain,
            "TOPIC_PREFIX": contender.backlog.prefix,
            "DATABASE_URL": url,
            "SERVICE": service,
            "REPLICA": name,
            "RELEASE": release,
            "PROGRAM": contender.program,
            "FEATURE": contender.feature or "",
            "BATCH_LIMIT": str(min(_BATCH_SIZE, events // _MIN_COMMITS) if is_timed else _BATCH_SIZE),
        }
        command = server if contender.clients else [module]
        process = self._processes.start_program(name, sys.executable, "-P", "-m", *command, environment=environment)
        try:
            yield _Running(database=name, port=port)
        finally:
            self._processes.crash(process)


def rate_of(commits: Sequence[tuple[float, int]]) -> Figures:
    """Returns the rate from the first commit to the last, given each one's time and the events committed by then."""
    if len(commits) < 2:
        raise Error("A backlog took only one commit, so it has no rate", remedy="Use a larger size")
    first_s, first = commits[0]
    last_s, last = commits[-1]
    return {"events_per_s": (last - first) / (last_s - first_s), "seconds": last_s - first_s, "commits": len(commits)}


def _module_of(contender: Contender) -> str:
    if isinstance(contender.backlog, MarketBacklog):
        return "marketplace"
    own = "constrained_bank" if contender.backlog.has_references else "bank"
    return {Program.CONSUMER: "plain_consumer", Program.ORM: "plain_service"}.get(contender.program, own)


def _is_ready(port: int) -> bool:
    connection = HTTPConnection(HOST, port, timeout=_START_S)
    try:
        connection.request("GET", "/ready")
        return connection.getresponse().status == 200
    except ConnectionError:
        return False
    finally:
        connection.close()


def _counted_in(tables: Tables) -> str:
    """Returns the rows of which each stands for an event, as the end of a query."""
    return next(iter(tables)).partition(" FROM ")[2]


def _tables_in(connection: psycopg.Connection[Any], queries: Iterable[str]) -> Tables:
    return {query: set(connection.execute(query)) for query in queries}


def _check(contender: Contender, is_equal: bool) -> None:
    if not is_equal:
        raise Error(f"The store of {contender} differs from a replay", remedy="Please report this as a bug")

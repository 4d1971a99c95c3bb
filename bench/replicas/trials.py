"""Runs the contenders' trials, and compares what each leaves in its store with a replay."""

import inspect
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from itertools import count
from typing import Any

import psycopg

import totalorder as to
from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.outcome import Request
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.harness.usage import peak_mb
from totalorder.bench.replicas import features, quix, wrk
from totalorder.bench.replicas.backlogs import Tables
from totalorder.bench.replicas.databases import Databases
from totalorder.bench.replicas.market_backlog import MarketBacklog
from totalorder.bench.replicas.plan import Contender, Plan
from totalorder.bench.replicas.replays import BALANCES, tables_after, tables_with
from totalorder.bench.replicas.variants import Feature, Program
from totalorder.bench.services.plan import Figures
from totalorder.bench.services.stores import Stores, database_of
from totalorder.errors import Error
from totalorder.local.broker import HOST, free_port
from totalorder.local.processes import Process

_BATCH_SIZE = inspect.signature(to.Service).parameters["batch_size"].default
_WORKERS = {
    Program.SERVICE: "bank",
    Program.EARLIER: "bank",
    Program.RELATED: "related_bank",
    Program.ORM_CONSUMER: "related_bank",
    Program.CONSUMER: "plain_consumer",
}
_APPLICATIONS = {
    Program.SERVICE: "replicas.bank:app",
    Program.EARLIER: "replicas.bank:app",
    Program.HANDLER: "services.handler_bank:app",
    Program.ORM: "replicas.plain_services:orm",
    Program.SQL: "replicas.plain_services:sql",
}
_CONSTRAINED = {Program.SERVICE: "replicas.constrained_bank:app", Program.ORM: "replicas.plain_services:constrained"}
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

    process: Process
    database: str
    port: int
    responses: int = 0


class Trials:
    """The contenders' backlogs must be published. Servers start with their first trial, and end with the stack."""

    def __init__(self, stack: ExitStack, stores: Stores, deployment: Deployment, plan: Plan, request: Request) -> None:
        self._stack = stack
        self._stores = stores
        self._deployment = deployment
        self._processes = deployment.processes
        self._plan = plan
        self._beside = request.beside
        self._against = request.flags.get("against")
        self._databases = Databases(stores, plan)
        self._servers: dict[Contender, _Running] = {}

    def run(self, contender: Contender) -> Figures:
        """Runs one trial. Raises Error if its result is wrong."""
        if contender.clients:
            return self._serve(contender)
        if contender.program is Program.QUIX:
            return self._apply_with_quix(contender)
        if contender.feature in (Feature.DUE_TIMERS, Feature.COMPARISON):
            return self._watch(contender)
        return self._apply(contender)

    # --- backlogs -----------------------------------------------------------------------------------------------------

    def _apply(self, contender: Contender) -> Figures:
        expected = tables_after(contender)
        service = self._new_service(contender)
        published_s = 0.0
        with self._started(contender, service) as running:
            self._wait_for_backlog(running.database, contender)
            if contender.feature is Feature.OUTPUTS:
                outputs = contender.backlog.events
                published_s = features.published_s(self._deployment, service, outputs, self._processes.check)
            with self._stores.postgres.connect(running.database) as connection:

                def is_equal() -> bool:
                    return _tables_in(connection, expected) == expected

                # The last events of the marketplace may add no entry.
                wait_until(is_equal, f"A store of {contender} that equals a replay", _EQUAL_S)
            figures = {"peak_mb": peak_mb(running.process.pid)}

        postgres = self._stores.postgres
        *commits, (last_s, events) = postgres.sql(running.database, _COMMITS.format(_counted_in(expected)))
        figures |= rate_of([*commits, (max(last_s, published_s), events)])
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

    def _apply_with_quix(self, contender: Contender) -> Figures:
        backlog = contender.bank
        servers = self._deployment.servers
        name = f"quix_{next(_numbers)}"
        environment = self._environment(contender, name) | {"STATE_DIR": str(self._processes.folder / name)}
        process = self._processes.start_program(name, self._beside, "-I", quix.PROGRAM, environment=environment)
        try:
            commits = quix.watch_commits(servers, name, backlog, self._processes.check)
        finally:
            self._processes.crash(process)
        _check(contender, set(quix.balances(servers, name, backlog).items()) == tables_after(contender)[BALANCES])
        return rate_of(commits)

    # --- timers and comparisons ---------------------------------------------------------------------------------------

    def _watch(self, contender: Contender) -> Figures:
        """Measures a delay of replicas that have caught up."""
        service, backlog, postgres = self._new_service(contender), contender.bank, self._stores.postgres
        is_compared = contender.feature is Feature.COMPARISON
        with ExitStack() as stack:
            databases = [
                stack.enter_context(self._started(contender, service)).database for _ in range(1 + is_compared)
            ]
            for database in databases:
                features.wait_until_ready(self._deployment, postgres, database, backlog)
            if is_compared:
                figures = features.pause(self._deployment, postgres, service, databases, backlog.topics[0])
            else:
                figures = features.lateness(self._deployment, postgres, databases[0], backlog, self._plan.due_timers)

        for database in databases:
            postgres.sql("postgres", f"DROP DATABASE {database} WITH (FORCE)")
        return figures

    def _new_service(self, contender: Contender) -> str:
        """Returns a name whose history, progress and ticks no other trial has."""
        service = f"ledger{next(_numbers)}"
        if contender.feature is Feature.OUTPUTS or isinstance(contender.backlog, MarketBacklog):
            create_topics(self._deployment.servers, [f"{service}.paid"])
        return service

    # --- HTTP ---------------------------------------------------------------------------------------------------------

    def _serve(self, contender: Contender) -> Figures:
        if contender not in self._servers:
            service = self._new_service(contender)
            self._servers[contender] = server = self._stack.enter_context(self._started(contender, service))
            if contender.program not in (Program.ORM, Program.SQL):
                self._wait_for_backlog(server.database, contender)
            wait_until(lambda: _is_ready(server.port), f"Starting {contender}", _START_S, check=self._processes.check)
            if contender.peer:  # It starts last, so its release leads, and the server must wait for its results.
                peer = self._started(Contender(contender.program, contender.backlog), service, contender.peer)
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
        program = contender.program
        url = self._databases.create(contender, service)
        name = database_of(url)
        port = free_port()
        if contender.clients or program not in _WORKERS:
            application = (_CONSTRAINED if contender.bank.has_references else _APPLICATIONS)[program]
            command = [
                "uvicorn",
                f"totalorder.bench.{application}",
                "--host",
                HOST,
                "--port",
                str(port),
                "--no-access-log",
            ]
        else:
            command = [f"totalorder.bench.replicas.{_worker_of(contender)}"]

        environment = self._environment(contender, name) | {"DATABASE_URL": url}
        environment |= {"SERVICE": service, "FEATURE": contender.feature or "", "RELEASE": release, "PROGRAM": program}
        if program is Program.EARLIER:
            environment["PYTHONPATH"] = str(self._against)
        process = self._processes.start_program(name, sys.executable, "-P", "-m", *command, environment=environment)
        try:
            yield _Running(process=process, database=name, port=port)
        finally:
            self._processes.crash(process)

    def _environment(self, contender: Contender, name: str) -> dict[str, str]:
        events = contender.backlog.events
        is_unlimited = contender.clients or events < _MIN_COMMITS  # its backlog is not timed
        return {
            "KAFKA_SERVERS": self._deployment.servers,
            "DOMAIN": self._deployment.domain,
            "TOPIC_PREFIX": contender.backlog.prefix,
            "REPLICA": name,
            "SUBSCRIBER_ID": name,
            "BATCH_LIMIT": str(_BATCH_SIZE if is_unlimited else min(_BATCH_SIZE, events // _MIN_COMMITS)),
        }


def rate_of(commits: Sequence[tuple[float, int]]) -> Figures:
    """Returns the rate from the first commit to the last, given each one's time and the events committed by then."""
    if len(commits) < 2:
        raise Error("A backlog took only one commit, so it has no rate", remedy="Use a larger size")
    first_s, first = commits[0]
    last_s, last = commits[-1]
    return {"events_per_s": (last - first) / (last_s - first_s), "seconds": last_s - first_s, "commits": len(commits)}


def _worker_of(contender: Contender) -> str:
    if isinstance(contender.backlog, MarketBacklog):
        return "marketplace"
    if contender.feature is None or contender.program is Program.CONSUMER:
        return _WORKERS[contender.program]
    return "constrained_bank" if contender.backlog.has_references else "featured_bank"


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

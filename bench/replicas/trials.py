"""Runs the contenders' trials, and compares what each leaves in its store with a replay."""

import inspect
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from http.client import HTTPConnection
from itertools import chain, count

import psycopg

import totalorder as to
from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.outcome import Request
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.harness.usage import peak_mb
from totalorder.bench.replicas import features, quix, wrk
from totalorder.bench.replicas.backlogs import FUNDS, Backlog
from totalorder.bench.replicas.models import SCHEMA
from totalorder.bench.replicas.plan import Contender, Feature, Plan, Program
from totalorder.bench.services.bank import Payment, replay
from totalorder.bench.services.plan import Figures
from totalorder.bench.services.stores import Stores, database_of
from totalorder.errors import Error
from totalorder.local.broker import HOST, free_port
from totalorder.local.processes import Process

Summary = tuple[dict[str, int], dict[str, int]]
"""Each account's balance, and the number of payments with each status."""
_BATCH_SIZE = inspect.signature(to.Service).parameters["batch_size"].default
_WORKERS = {
    Program.SERVICE: "totalorder.bench.replicas.bank",
    Program.EARLIER: "totalorder.bench.replicas.bank",
    Program.RELATED: "totalorder.bench.replicas.related_bank",
    Program.ORM_CONSUMER: "totalorder.bench.replicas.related_bank",
    Program.CONSUMER: "totalorder.bench.replicas.plain_consumer",
}
_FEATURED = "totalorder.bench.replicas.featured_bank"
_APPLICATIONS = {
    Program.SERVICE: "totalorder.bench.replicas.bank:app",
    Program.EARLIER: "totalorder.bench.replicas.bank:app",
    Program.HANDLER: "totalorder.bench.services.handler_bank:app",
    Program.ORM: "totalorder.bench.replicas.plain_services:orm",
    Program.SQL: "totalorder.bench.replicas.plain_services:sql",
}
_FUND = "INSERT INTO accounts SELECT 'account' || n, {funds} FROM generate_series(0, {accounts} - 1) AS n; ANALYZE"
_COMMITS = """
SELECT time_s, sum(count(*)) OVER (ORDER BY time_s)::bigint
FROM (SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin))::float8 AS time_s FROM payments) AS times
GROUP BY time_s ORDER BY time_s
"""
_BALANCES = "SELECT name, balance FROM accounts"
_STATUSES = "SELECT status, count(*) FROM payments GROUP BY status"
_START_S, _BACKLOG_S = 600.0, 7_200.0
_WARM_UP_S, _SETTLE_S = 1, 0.5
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
        expected = _summary_after(contender.backlog)
        service = self._new_service(contender)
        published_s = 0.0
        with self._started(contender, service) as running:
            self._wait_for_backlog(running.database, contender.backlog)
            if contender.feature is Feature.OUTPUTS:
                outputs = contender.backlog.events
                published_s = features.published_s(self._deployment, service, outputs, self._processes.check)
            figures = {"peak_mb": peak_mb(running.process.pid)}

        postgres = self._stores.postgres
        with postgres.connect(running.database) as connection:
            _check(contender, _summary_in(connection) == expected)
        *commits, (last_s, payments) = postgres.sql(running.database, _COMMITS)
        figures |= rate_of([*commits, (max(last_s, published_s), payments)])
        postgres.sql("postgres", f"DROP DATABASE {running.database} WITH (FORCE)")  # No vacuum disturbs later trials.
        return figures

    def _wait_for_backlog(self, database: str, backlog: Backlog) -> None:
        payments = sum(_summary_after(backlog)[1].values())
        with self._stores.postgres.connect(database) as connection:

            def is_applied() -> bool:
                with suppress(psycopg.errors.UndefinedTable):
                    # Counting is expensive, so it starts when the last payment is there.
                    last = connection.execute("SELECT 1 FROM payments WHERE id = %s", [backlog.last_id], prepare=False)
                    if last.fetchone():
                        stored: int = connection.execute("SELECT count(*) FROM payments").fetchall()[0][0]
                        return stored >= payments
                return False

            wait_until(is_applied, "Applying a backlog", _BACKLOG_S, check=self._processes.check)

    def _apply_with_quix(self, contender: Contender) -> Figures:
        backlog = contender.backlog
        servers = self._deployment.servers
        name = f"quix_{next(_numbers)}"
        environment = self._environment(contender, name) | {"STATE_DIR": str(self._processes.folder / name)}
        process = self._processes.start_program(name, self._beside, "-I", quix.PROGRAM, environment=environment)
        try:
            commits = quix.watch_commits(servers, name, backlog, self._processes.check)
        finally:
            self._processes.crash(process)
        _check(contender, quix.balances(servers, name, backlog) == _summary_after(backlog)[0])
        return rate_of(commits)

    # --- timers and comparisons ---------------------------------------------------------------------------------------

    def _watch(self, contender: Contender) -> Figures:
        """Measures a delay of replicas that have caught up."""
        service, backlog, postgres = self._new_service(contender), contender.backlog, self._stores.postgres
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
        if contender.feature is Feature.OUTPUTS:
            create_topics(self._deployment.servers, [f"{service}.paid"])
        return service

    # --- HTTP ---------------------------------------------------------------------------------------------------------

    def _serve(self, contender: Contender) -> Figures:
        if contender not in self._servers:
            service = self._new_service(contender)
            self._servers[contender] = server = self._stack.enter_context(self._started(contender, service))
            if contender.program not in (Program.ORM, Program.SQL):
                self._wait_for_backlog(server.database, contender.backlog)
            wait_until(lambda: _is_ready(server.port), f"Starting {contender}", _START_S, check=self._processes.check)
            if contender.peer:  # It starts last, so its release leads, and the server must wait for its results.
                peer = self._started(Contender(contender.program, contender.backlog), service, contender.peer)
                self._wait_for_backlog(self._stack.enter_context(peer).database, contender.backlog)
            self._post(contender, _WARM_UP_S)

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
            accounts=contender.backlog.accounts,
        )
        server.responses += figures["responses"]
        time.sleep(_SETTLE_S)  # The requests that wrk has abandoned would slow the next trial.
        return figures

    def _check_server(self, contender: Contender) -> None:
        """Reads one snapshot, because the requests that wrk has abandoned may still be committing."""
        server = self._servers[contender]
        with self._stores.postgres.connect(server.database) as connection:
            connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            found = _summary_in(connection)
            ids = connection.execute("SELECT id FROM payments WHERE starts_with(id, %s)", [wrk.ID_START]).fetchall()

        posted = [wrk.payment_of(payment_id) for (payment_id,) in ids]
        _check(contender, len(posted) >= server.responses)
        _check(contender, found == _summary_of(chain(contender.backlog.payments(), posted)))

    # --- processes ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _started(self, contender: Contender, service: str, release: str = "1") -> Iterator[_Running]:
        """Runs a contender on a new database, under a new replica name."""
        program = contender.program
        url = self._stores.create_database(_schema_of(contender, service, self._plan))
        name = database_of(url)
        port = free_port()
        if contender.clients or program not in _WORKERS:
            command = ["uvicorn", _APPLICATIONS[program], "--host", HOST, "--port", str(port), "--no-access-log"]
        else:
            command = [_WORKERS[program] if contender.feature is None else _FEATURED]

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
        return {
            "KAFKA_SERVERS": self._deployment.servers,
            "DOMAIN": self._deployment.domain,
            "TOPIC_PREFIX": contender.backlog.prefix,
            "REPLICA": name,
            "SUBSCRIBER_ID": name,
            "BATCH_LIMIT": str(_BATCH_SIZE),  # for the baselines; both banks keep their own defaults
        }


def rate_of(commits: Sequence[tuple[float, int]]) -> Figures:
    """Returns the rate from the first commit to the last, given each one's time and the events committed by then."""
    if len(commits) < 2:
        raise Error("A backlog took only one commit, so it has no rate", remedy="Use a larger size")
    first_s, first = commits[0]
    last_s, last = commits[-1]
    return {"events_per_s": (last - first) / (last_s - first_s), "seconds": last_s - first_s, "commits": len(commits)}


def _schema_of(contender: Contender, service: str, plan: Plan) -> str:
    """The services without Kafka get the effect of their backlog's deposits. The others create their own tables."""
    if contender.program not in (Program.ORM, Program.SQL):
        idle = {Feature.IDLE_TIMERS: features.IDLE_TIMERS, Feature.COMPARISON: features.IDLE_ROWS, None: ""}
        return idle.get(contender.feature, "").format(service=service, rows=plan.idle_rows)
    deposits = ", ".join(f"('{payment['id']}', 'accepted')" for payment in contender.backlog.payments())
    accounts = _FUND.format(funds=FUNDS, accounts=contender.backlog.accounts)
    return f"{SCHEMA} INSERT INTO payments VALUES {deposits}; {accounts}"  # noqa: S608 - the values are our own


def _is_ready(port: int) -> bool:
    connection = HTTPConnection(HOST, port, timeout=_START_S)
    try:
        connection.request("GET", "/ready")
        return connection.getresponse().status == 200
    except ConnectionError:
        return False
    finally:
        connection.close()


@cache
def _summary_after(backlog: Backlog) -> Summary:
    return _summary_of(backlog.payments())


def _summary_of(payments: Iterable[Payment]) -> Summary:
    balances, statuses = replay(payments)
    return balances, dict(Counter(statuses.values()))


def _summary_in(connection: psycopg.Connection[tuple[str, int]]) -> Summary:
    return dict(connection.execute(_BALANCES).fetchall()), dict(connection.execute(_STATUSES).fetchall())


def _check(contender: Contender, is_equal: bool) -> None:
    if not is_equal:
        raise Error(f"The store of {contender} differs from a replay", remedy="Please report this as a bug")

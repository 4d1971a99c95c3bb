"""`totalorder bench replicas`: compares a bank on `Service` with other banks (docs/performance/replicas.md)."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, replace

from totalorder.bench.harness.deployment import SHORT_JOB, Deployment, deployed
from totalorder.bench.harness.outcome import Outcome, Request, progress
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.replicas import wrk
from totalorder.bench.replicas.plan import DEFAULT_PARTS, PARTS, PLANS, Contender, Plan
from totalorder.bench.replicas.trials import Trials
from totalorder.bench.services import bank
from totalorder.bench.services.command import result_of, table_of
from totalorder.bench.services.plan import Figures
from totalorder.bench.services.stores import Stores
from totalorder.demo.cdc.postgres import find_programs
from totalorder.errors import Error

_JOB = ("--trigger-ms", "auto", *SHORT_JOB)
Found = dict[Contender, list[Figures]]


def run(request: Request) -> Outcome:
    """Measures the chosen parts on one broker, job and database server."""
    plan = PLANS[request.size]
    if trials := request.flags.get("trials"):
        plan = replace(plan, trials=trials)
    parts = request.parts(PARTS) if request.flags.get("only") else DEFAULT_PARTS
    rows = [row for row in plan.rows() if row.part in parts]
    contenders = list(dict.fromkeys(contender for row in rows for contender in (row.this, row.baseline)))

    find_programs()
    bank.check_available()
    if any(contender.clients for contender in contenders):
        wrk.check_available()

    found: Found = {}
    broken: list[str] = []
    progress("Starting a broker and the job")
    with deployed(1, bank.DOMAIN) as deployment, ExitStack() as stack:
        _prepare(deployment, contenders)
        stores = Stores(stack, deployment)
        for group in _groups(contenders):
            with ExitStack() as servers:
                found |= _measure(Trials(servers, stores, deployment, plan), plan, group, broken)

    results = [
        result_of(row, {"this": found[row.this], "baseline": found[row.baseline]})
        for row in rows
        if row.this in found and row.baseline in found
    ]
    tables = [table_of("Replicas", results)] if results else []
    return Outcome(data=asdict(plan) | {"rows": results}, tables=tables, broken=broken)


def _prepare(deployment: Deployment, contenders: Sequence[Contender]) -> None:
    """Starts the job, and publishes each backlog once."""
    backlogs = {contender.backlog.prefix: contender.backlog for contender in contenders}.values()
    topics = [topic for backlog in backlogs for topic in backlog.topics]
    create_topics(deployment.servers, topics)
    job = Deployment(deployment.servers, deployment.processes, [*deployment.topics, *topics], 1, deployment.domain)
    job.start_job(*_JOB)
    for backlog in backlogs:
        progress(f"Publishing {backlog.events:,} events to {' and '.join(backlog.topics)}")
        backlog.publish(deployment)


def _groups(contenders: Sequence[Contender]) -> list[list[Contender]]:
    """Groups the contenders by their number of clients, in ascending order."""
    numbers = sorted({contender.clients for contender in contenders})
    return [[contender for contender in contenders if contender.clients == clients] for clients in numbers]


def _measure(trials: Trials, plan: Plan, contenders: Sequence[Contender], broken: list[str]) -> Found:
    """Runs one trial of each contender in every round. One that fails is left out, and noted in `broken`."""
    found: Found = {contender: [] for contender in contenders}
    for _ in range(plan.trials):
        for contender in list(found):
            try:
                figures = trials.run(contender)
            except Error as error:
                del found[contender]
                broken.append(f"{contender} failed: {error}")
                progress(broken[-1])
            else:
                found[contender].append(figures)
                progress(f"  {contender}: " + ", ".join(f"{name} {value:,.1f}" for name, value in figures.items()))
    return found

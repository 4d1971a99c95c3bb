"""Compares `run` with and without `concurrency` on one backlog, in which each event has two of 10,000 keys."""

import random
from contextlib import ExitStack
from statistics import median

from totalorder.bench.harness.batches import BatchTimes
from totalorder.bench.harness.cluster import Cluster
from totalorder.bench.harness.latency import READY_TIMEOUT_S
from totalorder.bench.harness.load import fill
from totalorder.bench.harness.outcome import Outcome, Size, Table, cell, progress
from totalorder.bench.harness.worker import Task
from totalorder.bench.subscriber.handler_trials import Trial, measure
from totalorder.bench.subscriber.readers import subscribe
from totalorder.demo.cdc.postgres import Postgres
from totalorder.errors import EnvironmentProblem
from totalorder.local.processes import Processes

TOPICS = ("h0", "h1")
_DOMAIN, _KEYS, _TIMEOUT_S = "handlers", 10_000, 600.0
_FIGURES = {
    "threads": ("10 ms, 64 threads: events/s", Trial("threads", None, 250), Trial("threads", 64, 25_000)),
    "asyncio": ("10 ms, 1,000 tasks: events/s", Trial("asyncio", None, 250), Trial("asyncio", 1_000, 150_000)),
    "postgres": ("10 ms, PostgreSQL, 16 threads: events/s", Trial("store", None, 250), Trial("store", 16, 4_000)),
    "empty": ("empty handler, 64 threads: CPU µs/event", Trial("empty", None, 200_000), Trial("empty", 64, 200_000)),
}


def run(cluster: Cluster, size: Size) -> Outcome:
    """Runs each trial in a process of its own. Without PostgreSQL, its figure is left out."""
    rounds, divisor = size.pick(smoke=(1, 50), quick=(1, 1), full=(3, 1))
    figures = dict(_FIGURES)
    with Processes() as processes, ExitStack() as stack:
        try:
            url = stack.enter_context(Postgres(processes)).url("postgres")
        except EnvironmentProblem as missing:
            progress(f"Leaving out the position store: {missing.what}")
            url, _ = "", figures.pop("postgres")
        found: dict[Trial, list[float]] = {trial: [] for figure in figures.values() for trial in figure[1:]}
        ids = {f"{trial.kind}-{trial.concurrency}-{at}": trial for at in range(rounds) for trial in found}
        query = stack.enter_context(cluster.sequencing(cluster.settings(_DOMAIN, topics=TOPICS)))
        with Task(subscribe, cluster.servers, TOPICS, _DOMAIN, list(ids)) as worker:
            worker.receive("Subscribing", READY_TIMEOUT_S)
        events, rng = max(trial.events for trial in found) // divisor, random.Random(1)
        fill(cluster.servers, TOPICS, ["{},{}".format(*rng.sample(range(_KEYS), 2)) for _ in range(events)])
        BatchTimes(query).until_read(events, _TIMEOUT_S)
        for id_, trial in ids.items():
            settings = {"id": id_, "domain": _DOMAIN, "bootstrap_servers": cluster.servers}
            with Task(measure, trial._replace(events=trial.events // divisor), TOPICS, settings, url) as worker:
                found[trial].append(worker.receive(f"Handling events ({id_})", _TIMEOUT_S))
            progress(f"{id_}: {found[trial][-1]:,.1f}")
    data, rows = {}, []
    for name, figure in figures.items():
        one, many = (median(found[trial]) for trial in figure[1:])
        data[name] = {"sequential": one, "concurrent": many, "ratio": many / one}
        rows.append((figure[0], cell(one, 1), cell(many, 1), cell(many / one, 1)))
    table = Table(title="Concurrent handlers", columns=("figure", "one handler", "concurrent", "ratio"), rows=rows)
    return Outcome(data={"handlers": data}, tables=[table])

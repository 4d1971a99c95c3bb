"""`totalorder bench services`: compares services with hand-written consumers that use the same driver.

It needs PostgreSQL's programs. One broker, one job with `--trigger-ms auto` and one PostgreSQL server serve all rows,
which `plan` lists. Events have 200 bytes, in four topics of one partition. Services have `live=True`. Each trial is a
new process, and the trials of a service and its baseline alternate. The clock starts after a warm-up, and stops after
the last commit. CPU time covers all threads, including the benchmark's record of each event on both sides.

The part `backlog` reads the same stamped backlog for a fixed time, into a new store, which must then equal a replay. On
a database with default durability, an event is a transfer with two UPDATEs among 10,000 accounts, and a baseline with
batches commits 100 events with their offsets. On Kafka, an event is one output record, and the baseline commits every
100 ms. A database's service and baseline take turns of 0.1 s within one trial, by SIGSTOP, because the machine's speed
changes within seconds: in separate trials, the ratio of `postgresql` varies from 0.61 to 0.98. This has two biases. The
service does its periodic work twice as often per event, but the broker may respond to its fetches while the baseline
runs.

The part `live` publishes at a steady rate to a new subscription. Only `commit` has a store. The warm-up lasts until the
first stamps are due, so CPU time includes confirmations and receipts. A trial that falls behind ends two seconds late,
and its latency omits the events that `unread` counts.

The part `restart` restarts a service that has been down for at least 15 s. The figure is its rate from its first event
until one is under 0.25 s old. The baseline is the arrival rate, so a ratio below 1 never catches up.

The part `bank` runs `handler_bank` with 1,000 funded accounts on PostgreSQL. In `bank-http`, each of 64 clients posts a
transfer and waits for its outcome. In `bank-burst`, transfers are published straight to Kafka.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from statistics import median
from typing import Any, Protocol

from totalorder.bench.harness.deployment import SHORT_JOB, Deployment, deployed
from totalorder.bench.harness.outcome import Outcome, Request, Table, cell, progress
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.services import bank
from totalorder.bench.services.plan import PLANS, Figures, Measured, Row
from totalorder.bench.services.trials import Trials
from totalorder.demo.cdc.postgres import find_programs
from totalorder.errors import Error

_PARTITIONS = 4
_JOB = ("--trigger-ms", "auto", *SHORT_JOB)
"""The job's JVM compiles little, so that it does not take the cores from the first trials."""


class Target(Protocol):
    """A row of this benchmark or another. It also has a name, a part, a title and a goal."""

    @property
    def figure(self) -> str: ...
    @property
    def is_cost(self) -> bool: ...
    @property
    def must(self) -> float | None: ...


def run(request: Request) -> Outcome:
    """Measures all rows on one broker, job and database server, and reports each as soon as it is done."""
    plan = PLANS[request.size].narrowed(request.flags)
    rows = plan.rows()
    if any(row.service.store == "postgresql" for row in rows):
        find_programs()
    if any(row.part == "bank" for row in rows):
        bank.check_available()

    results, broken = [], []
    progress("Starting a broker and the job")
    with deployed(_PARTITIONS, bank.DOMAIN) as deployment, ExitStack() as stack:
        trials = Trials(stack, deployment, plan)
        create_topics(deployment.servers, bank.TOPICS)
        topics = (*deployment.topics, *bank.TOPICS)
        Deployment(deployment.servers, deployment.processes, topics, 1, bank.DOMAIN).start_job(*_JOB)

        parts: dict[str, Callable[[Sequence[Row]], Iterator[Measured]]] = {
            "backlog": trials.backlog,
            "live": trials.live,
            "bank": partial(bank.measure, deployment, trials.stores, plan),
            "restart": trials.restart,
        }
        for part, own in groupby(rows, lambda row: row.part):
            try:
                for row, found in parts[part](list(own)):
                    results.append(result_of(row, found))
                    progress("{}: {} against {}, ratio {} (must {}, goal {}) {}".format(*_cells(results[-1])))
            except Error as error:  # The other parts' figures are still worth printing.
                broken.append(f"the part {part} failed: {error}")
                progress(broken[-1])

    data = {"seconds": plan.seconds, "events": plan.events, "batch_size": plan.batch_size, "rows": results}
    return Outcome(data=data, tables=[table_of("Services", results)] if results else [], broken=broken)


def result_of(row: Target, trials: Mapping[str, Sequence[Figures]]) -> dict[str, Any]:
    """Returns a row's medians. A ratio is the median of the trials' own ratios."""
    values = {role: [trial[row.figure] for trial in own] for role, own in trials.items()}

    ratio = None
    if "baseline" in values:
        ratio = median(this / other for this, other in zip(values["this"], values["baseline"], strict=True))
    holds = None
    if ratio is not None and row.must is not None:
        holds = ratio <= row.must if row.is_cost else ratio >= row.must
    return {
        **{name: getattr(row, name) for name in ("name", "part", "title", "figure", "is_cost", "must", "goal")},
        **{role: median(values[role]) if role in values else None for role in ("this", "baseline")},
        "ratio": ratio,
        "holds": holds,
        "trials": trials,
    }


def _cells(result: Mapping[str, Any]) -> list[str]:
    must = "-" if result["must"] is None else f"{'at most' if result['is_cost'] else 'at least'} {result['must']:g}"
    return [
        result["title"],
        *(cell(result[role], 1 if result["is_cost"] else 0) for role in ("this", "baseline")),
        cell(result["ratio"], 2),
        must,
        "-" if result["goal"] is None else f"{result['goal']:g}",
        {None: "", True: "holds", False: "MISSED"}[result["holds"]],
    ]


def table_of(title: str, results: Sequence[Mapping[str, Any]]) -> Table:
    """Returns the table of what `result_of` has returned."""
    columns = ("figure", "totalorder", "baseline", "ratio", "must", "goal", "")
    return Table(title=title, columns=columns, rows=[_cells(result) for result in results])

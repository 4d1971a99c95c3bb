"""`totalorder bench services`: compares services with hand-written consumers (docs/performance/services.md)."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from statistics import median
from typing import Any, Protocol

from totalorder.bench.harness.deployment import SHORT_JOB, Deployment, deployed
from totalorder.bench.harness.outcome import Outcome, Request, Table, cell, progress
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.services import bank, unchanged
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
            "releases": partial(unchanged.measure, deployment, plan),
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

    def ratio_to(role: str) -> float | None:
        if role not in values:
            return None
        return median(this / other for this, other in zip(values["this"], values[role], strict=True))

    ratio, holds = ratio_to("baseline"), None
    if ratio is not None and row.must is not None:
        holds = ratio <= row.must if row.is_cost else ratio >= row.must
    return {
        **{name: getattr(row, name) for name in ("name", "part", "title", "figure", "is_cost", "must", "goal")},
        **{role: median(values[role]) if role in values else None for role in ("this", "baseline", "other")},
        "ratio": ratio,
        "ratio_to_other": ratio_to("other"),
        "holds": holds,
        "trials": trials,
    }


def _cells(result: Mapping[str, Any]) -> list[str]:
    must = "-" if result["must"] is None else f"{'at most' if result['is_cost'] else 'at least'} {result['must']:g}"
    cells = [
        result["title"],
        *(cell(result[role], 1 if result["is_cost"] else 0) for role in ("this", "baseline")),
        cell(result["ratio"], 2),
        must,
        "-" if result["goal"] is None else f"{result['goal']:g}",
        {None: "", True: "holds", False: "MISSED"}[result["holds"]],
    ]
    if result["other"] is not None:
        cells += [cell(result["other"], 1 if result["is_cost"] else 0), cell(result["ratio_to_other"], 2)]
    return cells


def table_of(title: str, results: Sequence[Mapping[str, Any]]) -> Table:
    """Returns the table of what `result_of` has returned."""
    rows = [_cells(result) for result in results]
    columns = ("figure", "totalorder", "baseline", "ratio", "must", "goal", "", "other release", "ratio to it")
    width = max(map(len, rows))
    return Table(title=title, columns=columns[:width], rows=[row + [""] * (width - len(row)) for row in rows])

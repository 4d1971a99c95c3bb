"""`totalorder bench replication`: simulates the paper's nine protocols and `relay --replaces` on a virtual clock.

One publishing broker reaches four subscribing brokers through a faulty broker or its replica. A message costs 1 ms in a
broker and 1 ms on a link, and indexing a publication under a subscription costs the incremental protocol 10 µs. The
main table has 200 Zipf-distributed subscriptions, and 100 pending and 100 live publications. Failover protocols are not
charged for publications that are routed to the dead broker.
"""

from collections.abc import Mapping, Sequence
from math import isnan
from pathlib import Path

from totalorder.bench.harness.outcome import Outcome, Request, Table, progress, write_json
from totalorder.bench.replication import experiments, plots, published
from totalorder.bench.replication.experiments import FREE_INDEX, INCREMENTAL, PRODUCT, mean
from totalorder.bench.replication.metrics import Metrics

_MEANS = ("lost", "dropped", "resumption_ms", "ordering_degree", "last_pending_ms", "replication_ms", "finished_ms")


def run(request: Request) -> Outcome:
    """Simulate all protocols. The results depend only on the size, not on the machine."""
    progress("Table 1")
    table = experiments.table_1(request.size.pick(smoke=3, quick=20, full=100))
    found = experiments.sweeps(request.size)
    costly, free = (experiments.compare(table, found, name) for name in (INCREMENTAL, FREE_INDEX))
    comparisons = {
        what: {"published": stated, "simulated": costly[what], "free indexing": free[what]}
        for what, stated in published.VALUES.items()
    }
    data = {
        "table_1": {name: _summary(runs) for name, runs in table.items()},
        "sweeps": {
            title: {"x": sweep.x, **{name: [_summary(runs) for runs in line] for name, line in sweep.runs.items()}}
            for title, sweep in found.items()
        },
        "published": {what: {k: None if isnan(v) else v for k, v in row.items()} for what, row in comparisons.items()},
    }

    def write() -> list[Path]:
        return [
            write_json(request.out / "replication.json", data),
            plots.failover(request.out / "replication-failover.png", found),
            plots.balancing(request.out / "replication-balancing.png", found),
        ]

    beside = Table(
        title="The paper's values and the simulated ones",
        columns=("", "published", "simulated", "free indexing"),
        rows=[(what, *(f"{v:.{3 if v < 0.1 else 2}f}" for v in row.values())) for what, row in comparisons.items()],
    )
    return Outcome(data=data, tables=[_table_1(table), beside], write=write, broken=broken(table))


def broken(table: Mapping[str, Sequence[Metrics]]) -> list[str]:
    """Return the guarantees that some run violated: the relay's, and those of Table 1 except the refuted one."""
    guarantees = {**published.TABLE_1, published.REFUTED: (True, False), PRODUCT: (True, True)}
    return [
        f"{name} was not {quality} in every run"
        for name, promised in guarantees.items()
        for quality, holds in zip(("complete", "ordered"), promised, strict=True)
        if holds and not all(getattr(each, quality) for each in table[name])
    ]


def _summary(runs: Sequence[Metrics]) -> dict[str, float | None]:
    counts = {"complete": sum(each.complete for each in runs), "ordered": sum(each.ordered for each in runs)}
    return {"runs": len(runs), **counts, **{metric: mean(runs, metric) for metric in _MEANS}}


def _table_1(table: Mapping[str, Sequence[Metrics]]) -> Table:
    rows = []
    for name, runs in table.items():
        summary = _summary(runs)
        claims = [f" ({'yes' if each else 'no'})" for each in published.TABLE_1.get(name, ())] or ["", ""]
        formats = {"resumption_ms": ".0f", "ordering_degree": ".2f", "last_pending_ms": ".0f", "replication_ms": ".0f"}
        cells = ["-" if summary[key] is None else format(summary[key], spec) for key, spec in formats.items()]
        rows.append((name, f"{summary['complete']}{claims[0]}", f"{summary['ordered']}{claims[1]}", *cells))
    return Table(
        title=f"Runs of {len(table[PRODUCT])} that were complete and ordered (Table 1 in brackets); times in ms",
        columns=("protocol", "complete", "ordered", "PDRD", "degree", "LMPT", "replication"),
        rows=rows,
    )

"""Table 1, the sweeps of the paper's Figures 7 to 11, and their comparison with the published values."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from totalorder.bench.harness.outcome import Size, progress
from totalorder.bench.replication import product
from totalorder.bench.replication.metrics import Metrics, evaluate
from totalorder.bench.replication.protocols import PROTOCOLS, Mode, Protocol, Replication, simulate
from totalorder.bench.replication.workload import FailoverScenario, FailoverWorkload, generate

PRODUCT = "totalorder"
BASIC, SYNCHRONOUS, INCREMENTAL = FAILOVER = tuple(str(each) for each in PROTOCOLS if each.mode is Mode.FAILOVER)
BALANCING = tuple(str(each) for each in PROTOCOLS if each.mode is not Mode.FAILOVER)
FREE_INDEX = f"{INCREMENTAL}, free indexing"
"""The incremental protocol if indexing costs nothing. Its times depend strongly on that unpublished cost."""
UNBALANCED = str(Protocol(Replication.NONE, Mode.SCHEDULING))
TABLE_SCENARIO = FailoverScenario(subscriptions=200, neighbours=4, publishers=2, live=100)

_BY_NAME = {str(each): each for each in (*PROTOCOLS, Protocol(Replication.NONE, Mode.SCHEDULING))}


def run(name: str, workloads: Sequence[FailoverWorkload]) -> list[Metrics]:
    """Run one protocol on each workload."""
    if name == FREE_INDEX:
        return run(INCREMENTAL, [replace(each, scenario=replace(each.scenario, index_ms=0.0)) for each in workloads])
    return [
        evaluate(each, product.simulate(each) if name == PRODUCT else simulate(_BY_NAME[name], each))
        for each in workloads
    ]


def mean(runs: Sequence[Metrics], metric: str) -> float | None:
    """Return the mean of a metric over the runs in which it is defined."""
    values = [value for each in runs if (value := getattr(each, metric)) is not None]
    return fmean(values) if values else None


def table_1(seeds: int) -> dict[str, list[Metrics]]:
    """Run the nine protocols and the relay's on the same workloads."""
    workloads = [generate(TABLE_SCENARIO, seed) for seed in range(seeds)]
    return {name: run(name, workloads) for name in (*FAILOVER, *BALANCING, PRODUCT)}


@dataclass(frozen=True)
class Sweep:
    """The runs of several protocols at each value of one parameter."""

    x: Sequence[float]
    runs: Mapping[str, Sequence[Sequence[Metrics]]]

    def line(self, name: str, metric: str) -> list[float]:
        """Return a protocol's mean at each x. It is NaN where no run defines the metric."""
        return [float("nan") if (value := mean(runs, metric)) is None else value for runs in self.runs[name]]


def sweeps(size: Size) -> dict[str, Sweep]:
    """Run the experiments of Figures 7 to 11. A smoke run has a tenth of the subscriptions and publications."""
    seeds = size.pick(smoke=1, quick=2, full=5)
    shrink = size.pick(smoke=10, quick=1, full=1)
    base = FailoverScenario(subscriptions=1_000 // shrink, pending=100 // shrink, live=50 // shrink)

    def sweep(title: str, names: Sequence[str], points: Sequence[tuple[float | None, FailoverScenario]]) -> Sweep:
        progress(f"Varying {title}")
        if size is Size.SMOKE:
            points = [points[0], points[-1]]
        loads = [[generate(scenario, seed) for seed in range(seeds)] for _, scenario in points]
        xs = [x or fmean(each.mean_fanout() for each in load) for (x, _), load in zip(points, loads, strict=True)]
        return Sweep(xs, {name: [run(name, load) for load in loads] for name in names})

    def scaled(*values: int) -> list[int]:
        return [value // shrink for value in values]

    failover, neighbours = (*FAILOVER, FREE_INDEX, PRODUCT), (1, 2, 5, 10, 20)
    skews = [(False, 2.0), (False, 1.0), (False, 0.5), (False, 0.1), (True, 0.5), (True, 1.0), (True, 4.0)]
    populations = scaled(100, 300, 1_000, 3_000, 10_000)
    return {
        "subscriptions": sweep("subscriptions", failover, [(n, replace(base, subscriptions=n)) for n in populations]),
        "fanout": sweep(
            "fan-out",
            failover,
            [(None, replace(base, pending=500 // shrink, popular=popular, zipf=zipf)) for popular, zipf in skews],
        ),
        "pending": sweep(
            "pending publications", failover, [(n, replace(base, pending=n)) for n in scaled(100, 250, 500, 1_000)]
        ),
        "neighbours": sweep(
            "neighbours", (INCREMENTAL, FREE_INDEX), [(n, replace(base, neighbours=n)) for n in neighbours]
        ),
        "full_neighbours": sweep(
            "neighbours and subscriptions",
            (INCREMENTAL, FREE_INDEX),
            [(n, replace(base, neighbours=n, subscriptions=500 * n // shrink)) for n in neighbours],
        ),
        "congestion": sweep(
            "congestion",
            (*BALANCING, UNBALANCED),
            [(n, replace(base, subscriptions=100, pending=500 // shrink, congestion=n)) for n in (1, 2, 4, 8, 16)],
        ),
    }


def compare(table: Mapping[str, Sequence[Metrics]], found: Mapping[str, Sweep], incremental: str) -> dict[str, float]:
    """Return the simulated counterpart of each of `published.VALUES`.

    `incremental` is INCREMENTAL or FREE_INDEX.
    """

    def ratios(sweep: str, metric: str, first: str, second: str) -> list[float]:
        lines = (found[sweep].line(name, metric) for name in (first, second))
        return [a / b if b else float("nan") for a, b in zip(*lines, strict=True)]

    def growth(sweep: str, metric: str) -> float:
        line = found[sweep].line(incremental, metric)
        return line[-1] / line[0]

    def ordering(sweep: str, name: str = incremental) -> list[float]:
        return found[sweep].line(name, "ordering_degree")

    resumption = ("resumption_ms", incremental, SYNCHRONOUS)
    return {
        "PDRD, Increm / Synch, most subscriptions": ratios("subscriptions", *resumption)[-1],
        "PDRD, Increm / Synch, 500 pending": fmean(ratios("fanout", *resumption)),
        "Replication time, Synch / Increm": ratios("subscriptions", "replication_ms", SYNCHRONOUS, incremental)[-1],
        "Fraction dropped, Basic": fmean(each.dropped for each in table[BASIC]),
        "Ordering degree, Increm": fmean(ordering("subscriptions")),
        "Lowest degree by fan-out, Increm": min(ordering("fanout")),
        "Lowest degree, Basic-MS": min(ordering("congestion", "Basic-MS")),
        "Lowest degree, Increm-MS": min(ordering("congestion", "Increm-MS")),
        "PDRD, 20 neighbours / 1": growth("neighbours", "resumption_ms"),
        "PDRD, 20 / 1, 500 subscriptions each": growth("full_neighbours", "resumption_ms"),
        "Replication time, the same": growth("full_neighbours", "replication_ms"),
        "LMPT, Synch-MS-RO / Synch-MS": fmean(ratios("congestion", "last_pending_ms", "Synch-MS-RO", "Synch-MS")),
        "Throughput, Synch-MS / no replica": fmean(ratios("congestion", "finished_ms", UNBALANCED, "Synch-MS")),
    }

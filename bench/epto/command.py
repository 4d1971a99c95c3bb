"""`totalorder bench epto`: runs the experiments of the EpTO paper, and compares them with its text.

- EpTO is the paper's algorithms 1 to 4, except that it compares whole places (ADR 35). The edge group holds events for
  8 rounds, and its membership is not simulated.
- Rounds last 125 ticks ± 1%. Latencies are drawn independently from a gamma distribution with the mean (157) and
  deviation (119) of the paper's PlanetLab sample.
- Parameters that the paper omits are chosen here. The fanout is that of its theorem 2, not raised for loss or churn.
  The TTL is ceil(2.25 log2 n), doubled for logical clocks. Cyclon has views of 30 and instant shuffles of 5. Figure 3b
  is the union bound of 3a.
- Each scenario broadcasts at least 250 events, over 10 rounds per run, or 6 from 2,000 processes on. All processes
  relay, and 500 are measured. Under churn, a process counts for an event if it is alive from the broadcast until TTL +
  14 rounds later.
"""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from totalorder.bench.epto.figures import Curve, Figures, of, run_figures
from totalorder.bench.epto.plots import draw
from totalorder.bench.epto.scenario import ROUND_TICKS, Algorithm, any_hole_bound, hole_bound
from totalorder.bench.harness.outcome import Outcome, Request, Table, write_json

_ROUND_MS = 20
"""The length of an edge group's round."""


def run(request: Request) -> Outcome:
    """Simulates figures 3 and 6 to 10. The seeds are fixed, so every run gives the same figures."""
    figures = run_figures(request.size)
    bounds = [
        {"processes": n, "c": c, "given": hole_bound(n, c), "any": any_hole_bound(n, c)}
        for n in (100, 1000, 10_000)
        for c in (1, 2, 3)
    ]
    data = {"3": bounds, **{name: [curve.result.summary() for curve in curves] for name, curves in figures.items()}}

    def write() -> list[Path]:
        return [*draw(figures, request.out), write_json(request.out / "epto.json", data)]

    details = [_details(name, curves) for name, curves in figures.items() if name != "hold"]
    return Outcome(data=data, tables=[*details, _hold(figures["hold"]), _comparison(figures)], write=write)


def _details(name: str, curves: Sequence[Curve]) -> Table:
    rows = []
    for curve in curves:
        result, summary = curve.result, curve.result.summary()
        numbers = summary["p50"], summary["p99"], result.late, result.absent, result.pairs
        rows.append([f"{result.scenario.algorithm}, {curve.label}", *(f"{number:,.0f}" for number in numbers)])
    columns = ["", "p50", "p99", "Late", "Absent", "Pairs"]
    return Table(title=f"Figure {name} (delays in ticks)", columns=columns, rows=rows)


def _hold(curves: Sequence[Curve]) -> Table:
    rows = []
    for curve in curves:
        result = curve.result
        delays = np.percentile(result.delays, [50, 99]) * _ROUND_MS / ROUND_TICKS
        late = f"{result.late:,} of {result.pairs:,}"
        rows.append([str(result.scenario.ttl), *(f"{delay:.0f}" for delay in delays), late])
    title = f"An edge group of {curves[0].result.scenario.processes} on a LAN, 10 % loss"
    return Table(title=title, columns=["Hold (rounds)", "p50 (ms)", "p99 (ms)", "Late"], rows=rows)


def _comparison(figures: Figures) -> Table:
    theory, short, edge = figures["6"]
    unordered = float(np.median(theory.result.unordered))
    costs = [f"{curve.result.median / unordered:.1f}" for curve in (theory, edge)]
    rows = [
        ["6: ordered / unordered delay", "3 to 5", *costs],
        ["6: copies per event and process", "not stated", *(f"{curve.result.copies:.0f}" for curve in (theory, edge))],
        ["6: holes at TTL 5", "none", _holes([short]), ""],
        ["7a: delay, highest / lowest rate", "little impact", *_ratios(figures["7a"])],
        ["7b: delay, largest / smallest system", "under 2", *_ratios(figures["7b"])],
        ["10: delay, with / without loss", "limited impact", *_ratios(figures["10"])],
    ]
    for name, curves in {
        "7 and 10: holes with the TTL of the theory": [*figures["7a"], *figures["7b"], *figures["10"]],
        "8: holes under churn": figures["8"],
        "9: holes under churn, Cyclon": figures["9"],
    }.items():
        paper = [*of(curves, Algorithm.GLOBAL), *of(curves, Algorithm.LOGICAL)]
        rows.append([name, "none", _holes(paper), _holes(of(curves, Algorithm.EDGE))])
    columns = ["Figure", "Paper", "EpTO (global, logical)", "Edge group, without repair"]
    return Table(title="Comparison with the paper", columns=columns, rows=rows)


def _ratios(curves: Sequence[Curve]) -> tuple[str, str]:
    """Returns the last median divided by the first, for EpTO's clocks and for the edge group."""
    own = [of(curves, algorithm) for algorithm in Algorithm]
    *paper, edge = (f"{some[-1].result.median / some[0].result.median:.2f}" for some in own if some)
    return ", ".join(paper), edge


def _holes(curves: Sequence[Curve]) -> str:
    results = {curve.result.scenario: curve.result for curve in curves}.values()  # Some figures share a scenario.
    return f"{sum(result.late + result.absent for result in results):,} of {sum(result.pairs for result in results):,}"

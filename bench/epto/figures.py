"""The experiments of the paper's figures 6 to 10, and the choice of a hold for a LAN."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache

from totalorder.bench.epto.measure import Result, measure
from totalorder.bench.epto.scenario import Algorithm, Network, Scenario, paper_ttl
from totalorder.bench.harness.outcome import Size, progress

HOLD = 8
"""The default hold of an edge group, in rounds."""
_LARGE = 2000
"""From this size on, one round already has 100 events, and a run broadcasts for fewer rounds."""


@dataclass(frozen=True)
class Curve:
    """One result, with the value that its figure varies."""

    label: str
    result: Result


Figures = dict[str, Sequence[Curve]]
"""Maps a figure's number in the paper, or "hold", to its curves."""


def _scenario(processes: int, algorithm: Algorithm, rounds: int) -> Scenario:
    ttl = HOLD if algorithm is Algorithm.EDGE else paper_ttl(processes, algorithm)
    return Scenario(processes=processes, algorithm=algorithm, ttl=ttl, rounds=6 if processes >= _LARGE else rounds)


def experiments(size: Size) -> dict[str, list[tuple[str, Scenario]]]:
    """Returns the labelled scenarios of each figure."""
    small, medium = size.pick(smoke=(20, 24), quick=(100, 200), full=(100, 500))
    sizes = size.pick(smoke=(20, 24), quick=(100, 200, 1000), full=(100, 500, 2000, 10_000))
    rounds = size.pick(smoke=3, quick=10, full=10)
    compared = Algorithm.GLOBAL, Algorithm.EDGE
    paper, edge = (replace(_scenario(small, algorithm, rounds), count_copies=True) for algorithm in compared)
    both = [_scenario(medium, algorithm, rounds) for algorithm in compared]
    churns = size.pick(smoke=(0.05,), quick=(0.01, 0.05), full=(0.01, 0.02, 0.05))
    losses = size.pick(smoke=(0.1,), quick=(0, 0.1), full=(0, 0.05, 0.1))
    rates = size.pick(smoke=(0.05, 0.1), quick=(0.01, 0.1), full=(0.01, 0.05, 0.1))
    # One event a round is 50 events a second, because an edge group's round is 20 ms.
    lan = replace(edge, network=Network.LAN, loss=0.1, broadcast=1 / small, rounds=5 * rounds)
    return {
        "6": [(f"TTL {paper.ttl}", paper), ("TTL 5", replace(paper, ttl=5)), (f"hold {HOLD}", edge)],
        "7a": [
            (f"{rate:.0%} broadcast", replace(_scenario(medium, algorithm, rounds), broadcast=rate))
            for algorithm in Algorithm
            for rate in rates
        ],
        "7b": [(f"{n:,} processes", _scenario(n, algorithm, rounds)) for algorithm in Algorithm for n in sizes],
        "8": [(f"{churn:.0%} churn", replace(base, churn=churn)) for base in both for churn in churns],
        "9": [(f"{churn:.0%} churn", replace(base, churn=churn, cyclon=True)) for base in both for churn in churns],
        "10": [(f"{loss:.0%} loss", replace(base, loss=loss)) for base in both for loss in losses],
        "hold": [(f"hold {hold}", replace(lan, ttl=hold)) for hold in (1, 2, 4, HOLD)],
    }


def run_figures(size: Size) -> Figures:
    """Runs every scenario once, with as many seeds as it takes to broadcast enough events."""
    events = size.pick(smoke=1, quick=100, full=250)

    @cache
    def result(scenario: Scenario) -> Result:
        per_run = scenario.processes * scenario.broadcast * scenario.rounds
        return measure(scenario, range(math.ceil(events / per_run)))

    figures: Figures = {}
    for name, scenarios in experiments(size).items():
        progress(
            f"Simulating {'the hold on a LAN' if name == 'hold' else f'figure {name}'} ({len(scenarios)} scenarios)"
        )
        figures[name] = [Curve(label, result(scenario)) for label, scenario in scenarios]
    return figures


def of(curves: Sequence[Curve], algorithm: Algorithm) -> list[Curve]:
    """Returns the curves of one algorithm."""
    return [curve for curve in curves if curve.result.scenario.algorithm is algorithm]

"""Draws the figures. The paper's plots have no tabulated data, so grey marks show the values that its text states."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from totalorder.bench.epto.figures import Curve, Figures, of
from totalorder.bench.epto.scenario import Algorithm, any_hole_bound, hole_bound
from totalorder.bench.harness.plots import drawing

_COLOURS = {Algorithm.GLOBAL: "tab:blue", Algorithm.LOGICAL: "tab:orange", Algorithm.EDGE: "tab:green"}
_STYLES = ("-", "--", ":", "-.")
_PERCENTILES = np.linspace(0, 100, 1001)


def draw(figures: Figures, out: Path) -> list[Path]:
    """Writes the plots as PNG files and returns their paths."""
    paths = [out / f"epto-{name}.png" for name in ("bounds", "cost", "scale", "faults")]
    with _panels(paths[0], 2) as (one, anywhere):
        _bounds(one, "3a: a hole at a given process", hole_bound)
        _bounds(anywhere, "3b: a hole at any process", any_hole_bound)
    with _panels(paths[1], 2) as (cost, rate):
        _cost(cost, figures["6"])
        _delays(rate, "7a: broadcast rate", figures["7a"])
    with _panels(paths[2], 2) as (spread, growth):
        ends = [curve for algorithm in Algorithm for curve in _ends(of(figures["7b"], algorithm))]
        _delays(spread, "7b: system size", ends)
        _growth(growth, figures["7b"])
    with _panels(paths[3], 3) as (perfect, cyclon, loss):
        _delays(perfect, "8: churn, perfect view", figures["8"])
        _delays(cyclon, "9: churn, Cyclon", figures["9"])
        _delays(loss, "10: message loss", figures["10"])
    return paths


@contextmanager
def _panels(path: Path, count: int) -> Iterator[Any]:
    with drawing(path, 1, count, inches=(11 if count == 2 else 13, 5), dpi=90) as (_, row):
        yield row
        for axes in row:
            axes.grid(visible=True, alpha=0.3)
            axes.legend(fontsize="small", loc="upper center", bbox_to_anchor=(0.5, -0.2), frameon=False)


def _ends(curves: Sequence[Curve]) -> list[Curve]:
    return [curves[0], curves[-1]]


def _bounds(axes: Any, title: str, bound: Any) -> None:
    sizes = np.geomspace(10, 10_000, 40).round()
    for c in (1, 2, 3):
        axes.plot(sizes, [bound(int(n), c) for n in sizes], label=f"c = {c}")
    axes.set(title=f"Figure {title}", xlabel="Processes", ylabel="Upper bound on the probability")
    axes.set(xscale="log", yscale="log")


def _distribution(axes: Any, delays: NDArray[np.float64], pairs: int, **style: object) -> None:
    """Holes keep a curve from reaching 100 %."""
    axes.plot(np.percentile(delays, _PERCENTILES), _PERCENTILES * len(delays) / pairs, **style)


def _delays(axes: Any, title: str, curves: Sequence[Curve]) -> None:
    for algorithm, colour in _COLOURS.items():
        for curve, style in zip(of(curves, algorithm), _STYLES, strict=False):
            result = curve.result
            label = f"{algorithm}, {curve.label}: {result.late + result.absent:,} holes"
            _distribution(axes, result.delays, result.pairs, color=colour, linestyle=style, label=label)
    sizes = {curve.result.scenario.processes for curve in curves}
    size = f" ({sizes.pop()} processes)" if len(sizes) == 1 else ""
    axes.set(title=f"Figure {title}{size}", xlabel="Delivery delay (ticks)", ylabel="Delivered in order (%)")
    axes.set(xlim=(0, None), ylim=(0, 102))


def _cost(axes: Any, curves: Sequence[Curve]) -> None:
    result = curves[0].result
    _distribution(axes, result.unordered, result.pairs, color="black", label="Unordered dissemination")
    median = float(np.median(result.unordered))
    axes.axvspan(3 * median, 5 * median, color="0.88", label="Paper: 3 to 5 times the unordered delay at TTL 15")
    _delays(axes, "6: the cost of order", curves)
    axes.set(ylabel="Delivered (%)")


def _growth(axes: Any, curves: Sequence[Curve]) -> None:
    for (algorithm, colour), style in zip(_COLOURS.items(), ("o-", "x--", "s-"), strict=True):
        results = [curve.result for curve in of(curves, algorithm)]
        ratios = [result.median / results[0].median for result in results]
        sizes = [result.scenario.processes for result in results]
        axes.plot(sizes, ratios, style, color=colour, label=str(algorithm))
    axes.axhline(2, color="0.6", linewidth=3, label="Paper: less than 2 from 100 to 10,000 processes")
    axes.set(
        title="Figure 7b: growth of the median delay", xlabel="Processes", ylabel="Relative to the smallest system"
    )
    axes.set(xscale="log", ylim=(0, 2.2))

"""The plots of `bench replication`. Published values are black."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from totalorder.bench.harness.plots import drawing
from totalorder.bench.replication.experiments import FREE_INDEX, INCREMENTAL, PRODUCT, UNBALANCED, Sweep
from totalorder.bench.replication.published import INCREMENTAL_RESUMPTION_MS, VALUES

_LABELS = {
    "resumption_ms": "resumption delay, PDRD (ms)",
    "ordering_degree": "ordering degree",
    "replication_ms": "replication time (ms)",
    "last_pending_ms": "last message processed, LMPT (ms)",
    "finished_ms": "all delivered after (ms)",
}
_STYLES: dict[str, dict[str, Any]] = {
    "Basic": {"color": "C0", "marker": "v"},
    "Synch": {"color": "C1", "marker": "s", "markersize": 7},
    "Increm": {"color": "C3", "marker": "^"},
    "None": {"color": "C7", "marker": "x"},
    PRODUCT: {"color": "C2", "marker": "o", "markersize": 3},
}


def failover(path: Path, found: Mapping[str, Sweep]) -> Path:
    """Plot the counterparts of Figures 7, 8 and 9, one in each row."""
    with drawing(path, 3, 3, inches=(11, 8.5), dpi=90) as (figure, grid):
        rows = {"subscriptions": "subscriptions", "fanout": "mean fan-out", "pending": "pending publications"}
        for row, (sweep, label) in zip(grid, rows.items(), strict=True):
            for axes, metric in zip(row, ("resumption_ms", "ordering_degree", "replication_ms"), strict=True):
                for name in found[sweep].runs:
                    _line(axes, found[sweep], name, metric)
                _label(axes, label, metric, log_x=sweep == "subscriptions", log_y=True)
        synchronous_ms = INCREMENTAL_RESUMPTION_MS / VALUES["PDRD, Increm / Synch, most subscriptions"]
        grid[0][0].plot(10_000, INCREMENTAL_RESUMPTION_MS, "k*", markersize=9)
        _point(grid[0][0], 10_000, synchronous_ms, "Synch and Increm")
        grid[0][0].set_ylim(top=60_000)
        _level(grid[0][1], VALUES["Ordering degree, Increm"], "Increm")
        _level(grid[1][1], VALUES["Lowest degree by fan-out, Increm"], "Increm, lowest")
        _level(grid[2][1], VALUES["Ordering degree, Increm"], "Increm")
        figure.legend(*grid[0][0].get_legend_handles_labels(), loc="outside upper center", ncols=5)
    return path


def balancing(path: Path, found: Mapping[str, Sweep]) -> Path:
    """Plot the counterparts of Figure 10 in the first row, and of Figure 11 in the second."""
    with drawing(path, 2, 3, inches=(11, 6.5), dpi=90) as (figure, (neighbours, congestion)):
        panels = (
            ("neighbours", "resumption_ms", "1,000 subscriptions in all", "PDRD, 20 neighbours / 1"),
            ("full_neighbours", "resumption_ms", "500 subscriptions each", "PDRD, 20 / 1, 500 subscriptions each"),
            ("full_neighbours", "replication_ms", "500 subscriptions each", "Replication time, the same"),
        )
        for axes, (sweep, metric, label, claim) in zip(neighbours, panels, strict=True):
            for name, style in ((INCREMENTAL, "-"), (FREE_INDEX, ":")):
                line = found[sweep].line(name, metric)
                axes.plot(found[sweep].x, [y / line[0] for y in line], linestyle=style, label=name, **_STYLES["Increm"])
            _point(axes, 20, VALUES[claim], "Increm")
            axes.set(xlabel=f"neighbours, {label}", ylabel=f"{_LABELS[metric].removesuffix(' (ms)')}, relative")
            axes.set(xticks=(1, 5, 10, 15, 20), ylim=(0, None))
            axes.grid(alpha=0.3)
        neighbours[1].legend(fontsize="small")
        for axes, metric in zip(congestion, ("ordering_degree", "last_pending_ms", "finished_ms"), strict=True):
            for name in found["congestion"].runs:
                if name != UNBALANCED or metric == "finished_ms":
                    _line(axes, found["congestion"], name, metric)
            _label(axes, "slowdown of the faulty broker", metric, log_x=False, log_y=False)
        _level(congestion[0], VALUES["Lowest degree, Basic-MS"], "Basic-MS, lowest")
        _level(congestion[0], VALUES["Lowest degree, Increm-MS"], "Increm-MS, lowest")
        figure.legend(*congestion[2].get_legend_handles_labels(), loc="outside lower center", ncols=7)
    return path


def _line(axes: Any, sweep: Sweep, name: str, metric: str) -> None:
    style = {
        "markersize": 5,
        "linestyle": ":" if name.endswith("RO") or name == FREE_INDEX else "-",
        **_STYLES[name.split("-")[0]],
    }
    axes.plot(sweep.x, sweep.line(name, metric), label="no replica" if name == UNBALANCED else name, **style)


def _label(axes: Any, x: str, metric: str, *, log_x: bool, log_y: bool) -> None:
    axes.set(xlabel=x, ylabel=_LABELS[metric], xscale="log" if log_x else "linear")
    if metric == "ordering_degree":
        axes.set_ylim(0.4, 1.03)
    elif log_y:
        axes.set_yscale("log")
    axes.grid(alpha=0.3)


def _point(axes: Any, x: float, y: float, name: str) -> None:
    axes.plot(x, y, "k*", markersize=9)
    axes.annotate(f"published: {name}", (x, y), (0, 7), textcoords="offset points", ha="right", size=8)


def _level(axes: Any, y: float, name: str) -> None:
    axes.axhline(y, color="black", linestyle="--", linewidth=1)
    axes.text(0.02, y - 0.01, f"published: {name}", transform=axes.get_yaxis_transform(), va="top", size=8)

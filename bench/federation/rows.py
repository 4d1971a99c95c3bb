"""The rows that compare a region's service with its targets (docs/performance/sites.md)."""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

from totalorder.bench.harness.outcome import Table, cell

Figures = Mapping[str, float]
"""The figures of one trial."""


class Row(NamedTuple):
    """A figure, which is compared with the same figure of a baseline. `must` and `goal` are limits of the ratio."""

    name: str
    title: str
    figure: str
    must: float | None = None
    goal: float | None = None


def result_of(row: Row, this: Sequence[Figures], baseline: Sequence[Figures] = ()) -> dict[str, Any]:
    """Returns a row's medians. Its ratio is the median of the trials' own ratios, or None without a baseline."""
    ratios = [own[row.figure] / other[row.figure] for own, other in zip(this, baseline, strict=False)]
    ratio = median(ratios) if ratios else None
    return {
        **row._asdict(),
        "this": _medians(this),
        "baseline": _medians(baseline),
        "ratio": ratio,
        "holds": None if ratio is None or row.must is None else ratio <= row.must,
        "trials": {"this": this, "baseline": baseline},
    }


def _medians(trials: Sequence[Figures]) -> dict[str, float]:
    return {name: median(trial[name] for trial in trials) for name in (trials[0] if trials else ())}


def cells(result: Mapping[str, Any]) -> list[str]:
    """Formats a result. The last cell has its other figures."""
    figure, this, baseline = result["figure"], result["this"], result["baseline"]
    others = [
        f"{name} {value:,.0f}" + (f" : {baseline[name]:,.0f}" if name in baseline else "")
        for name, value in this.items()
        if name != figure
    ]
    return [
        result["title"],
        *(cell(side.get(figure), 1 if this[figure] < 100 else 0) for side in (this, baseline)),
        cell(result["ratio"], 2),
        *(cell(result[limit], 1) for limit in ("must", "goal")),
        {None: "", True: "holds", False: "MISSED"}[result["holds"]],
        ", ".join(others),
    ]


def table(results: Sequence[Mapping[str, Any]]) -> Table:
    """Returns the table of all rows."""
    columns = ("figure", "value", "baseline", "ratio", "must", "goal", "", "details")
    return Table(title="A service in a region", columns=columns, rows=[cells(result) for result in results])

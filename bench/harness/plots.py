"""Draws plots as PNG files, without a display."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Points = Sequence[tuple[float, float]]


@contextmanager
def drawing(path: Path, rows: int, columns: int, *, inches: tuple[float, float], dpi: int) -> Iterator[tuple[Any, Any]]:
    """Yields a figure and its array of axes, and then writes the figure. Creates the directory if needed."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=inches, layout="constrained")
    yield figure, figure.subplots(rows, columns)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=dpi)


@dataclass(frozen=True, kw_only=True)
class Panel:
    """One plot: lines over a logarithmic x axis, or bars over named categories."""

    title: str
    x: str
    y: str
    lines: Mapping[str, Points] = field(default_factory=dict)
    dashed: Mapping[str, Points] = field(default_factory=dict)
    """Drawn in the colours of `lines`, in the same order."""
    paper: Mapping[str, Points] = field(default_factory=dict)
    """Values from the paper's text, drawn in black as a star or a dotted line."""
    bars: Mapping[str, Sequence[float]] = field(default_factory=dict)
    categories: Sequence[str] = ()
    log_y: bool = False


def draw(path: Path, panels: Sequence[Panel]) -> Path:
    """Draws two panels per row, creates the directory if needed and returns the path."""
    rows, columns = (len(panels) + 1) // 2, min(2, len(panels))
    with drawing(path, rows, columns, inches=(5.2 * columns, 4.4 * rows), dpi=80) as (figure, _):
        for unused in figure.axes[len(panels) :]:
            unused.remove()
        for axes, panel in zip(figure.axes, panels, strict=True):
            _draw(axes, panel)
    return path


def _draw(axes: Any, panel: Panel) -> None:
    axes.set(title=panel.title, xlabel=panel.x, ylabel=panel.y)
    for lines, style in ((panel.lines, "-"), (panel.dashed, "--")):
        for number, (name, points) in enumerate(lines.items()):
            look = {"color": f"C{number}", "marker": "osD^v<"[number % 6], "markersize": 4}
            axes.plot(*zip(*points, strict=True), style, label=name, **look)
    for name, points in panel.paper.items():
        style = ":" if len(points) > 1 else "*"
        axes.plot(*zip(*points, strict=True), style, color="black", markersize=10, label=f"paper: {name}")
    if panel.bars:
        _bars(axes, panel)
    else:
        _scales(axes, panel)
    if not panel.log_y:
        axes.axhline(0, color="none")
        axes.set_ylim(bottom=0)
    axes.grid(visible=True, which="major", alpha=0.3)
    axes.legend(fontsize="small", loc="upper center", bbox_to_anchor=(0.5, -0.17), ncols=2)


def _scales(axes: Any, panel: Panel) -> None:
    from matplotlib.ticker import FuncFormatter, LogLocator, NullLocator

    axes.set_xscale("log")
    measured = sorted({x for points in panel.lines.values() for x, _ in points})
    axes.set_xticks(measured, [_short(x) for x in measured])
    axes.xaxis.set_minor_locator(NullLocator())
    if panel.log_y:
        axes.set_yscale("log", nonpositive="mask")
        axes.yaxis.set(
            major_locator=LogLocator(subs=(1, 2, 5)),
            minor_locator=NullLocator(),
            major_formatter=FuncFormatter(lambda y, _: f"{y:,g}"),
        )


def _short(number: float) -> str:
    if number >= 1_000_000:
        return f"{number / 1_000_000:g}M"
    return f"{number / 1_000:g}k" if number >= 1_000 else f"{number:g}"


def _bars(axes: Any, panel: Panel) -> None:
    width = 0.8 / len(panel.bars)
    for number, (name, heights) in enumerate(panel.bars.items()):
        at = [index + width * (number - (len(panel.bars) - 1) / 2) for index in range(len(heights))]
        axes.bar(at, heights, width, label=name)
    axes.set_xticks(range(len(panel.categories)), panel.categories)
